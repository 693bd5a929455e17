package planner_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/testbed/expect"
)

// keyPrefix becomes a valid SSH key with one more letter. The tests in this file name each key by that letter.
const keyPrefix = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4"

// keysModule returns an appModule that goes to staging first, with the users ann and bob. Each letter of their arguments
// is a key, "$" is the key whose letter is the value "mode", and "@" is the key z, restricted to the node's address.
func keysModule(version int, ann, bob string) string {
	user := func(name, letters string) string {
		var keys []string
		for _, letter := range letters {
			key := keyPrefix + strings.Replace(string(letter), "$", "{{ values.mode }}", 1)
			if letter == '@' {
				key = `from="{{ node.address }}" ` + keyPrefix + "z"
			}
			keys = append(keys, fmt.Sprintf("%q", key))
		}
		return fmt.Sprintf(`{"user":{"name":%q,"ssh_keys":[%s]}},`, name, strings.Join(keys, ","))
	}
	text := appModule(version, fmt.Sprint("config", version), eachNode+stagingFirst+`,"values":{"mode":"v"}`)
	return strings.Replace(text, `"resources":[`, `"resources":[`+user("ann", ann)+user("bob", bob), 1)
}

// keysFleet returns a stagedFleet with version 1 of a keysModule.
func keysFleet(t *testing.T, ann, bob string) *fleet {
	f := stagedFleet(t, "", "")
	f.want(keysModule(1, ann, bob))
	f.converge()
	return f
}

// stall makes a module the desired one while the staging node is disconnected, and lets its rollout stall.
func (f *fleet) stall(text string) {
	f.t.Helper()
	f.node("n5").Disconnected = true
	f.want(text)
	f.runFor(15 * time.Minute)
	f.expectRollout(api.RolloutStalled)
}

// undoApp rolls back the rollout of the app's version.
func (f *fleet) undoApp() {
	f.operate(lifecycle.UndoRollout, func(r api.Rollout) bool { return r.Kind == api.RolloutModule })
	f.modules = afterRollbacks(f.modules, f.target, f.versions) // as the store does
	f.runFor(2 * time.Minute)
}

// expectKeys compares the letters of the keys that a node's declaration grants to ann and bob, as in "ab/c".
func (f *fleet) expectKeys(id, want string) {
	f.t.Helper()
	expect.Equal(f.t, "the keys of ann and bob on "+id, f.keysOn(id), want)
}

// keysOn returns the keys in a node's declaration, in the form that expectKeys describes.
func (f *fleet) keysOn(id string) string {
	f.t.Helper()
	declaration := f.renderedFor(id)
	var letters []string
	for _, r := range declaration.Resources {
		if r.User == nil {
			continue
		}
		word := ""
		for _, key := range r.User.SSHKeys {
			word += key[len(key)-1:]
		}
		letters = append(letters, word)
	}
	return strings.Join(letters, "/")
}

// A node that waits for a version loses the keys that the version removes. A user who loses one gets the new keys
// at the same time, and no other user gets any.
func TestWaitingNodeGetsNewKeysWithRevocation(t *testing.T) {
	for name, tc := range map[string]struct{ before, ann, bob, value, want string }{
		"only key replaced":        {before: "a", ann: "b", want: "b/"},
		"one of two keys replaced": {before: "ac", ann: "bc", want: "bc/"},
		"only key removed":         {before: "a", want: "/"},
		"key added":                {before: "a", ann: "ab", want: "a/"},
		"another user gets a key":  {before: "a", bob: "b", want: "/"},
		"new key from a default":   {before: "a", ann: "$", want: "v/"},
		"new key from a value":     {before: "a", ann: "$", value: "w", want: "w/"},
		"old key from a value":     {before: "$", ann: "b", value: "w", want: "b/"},
		"new key is invalid":       {before: "a", ann: "$b", value: "!", want: "b/"},
		"new key has a variable":   {before: "a", ann: "@", want: "z/"},
		"old key has a variable":   {before: "@", ann: "b", want: "b/"},
	} {
		t.Run(name, func(t *testing.T) {
			f := stagedFleet(t, "", "")
			f.setValue(tc.value, "n1", "n2")
			f.want(keysModule(1, tc.before, ""))
			f.converge()
			f.node("n2").Paused = true
			f.stall(keysModule(2, tc.ann, tc.bob))
			for _, id := range []string{"n1", "n2"} {
				f.wantVersionOn("app", id, 1)
				f.expectKeys(id, tc.want)
			}
		})
	}
}

// The revoked key must not return while the rollout moves again, and the placement is an ordinary one afterward.
func TestNewKeysStayUntilTheirVersionArrives(t *testing.T) {
	f := keysFleet(t, "a", "")
	f.stall(keysModule(2, "b", ""))
	f.node("n5").Disconnected = false
	for range 40 {
		f.advance(5 * time.Second)
		f.expectKeys("n1", "b/")
	}
	f.expectRollout(api.RolloutCompleted)
	expect.Equal(t, "the replaced keys after the update", f.on("app", "n1").Keys, nil)
}

// A further version follows the same rule as the one that has stalled, and may declare the first key again.
func TestFurtherVersionReplacesNewKeys(t *testing.T) {
	for declared, want := range map[string]string{"c": "c/", "a": "a/", "bc": "b/", "": "/"} {
		t.Run("version 3 with "+declared, func(t *testing.T) {
			f := keysFleet(t, "a", "")
			f.stall(keysModule(2, "b", ""))
			f.stall(keysModule(3, declared, ""))
			f.expectKeys("n1", want)

			f.undoApp()
			f.expectKeys("n1", want)
		})
	}
}

// After a rollback, a user whose key was replaced keeps the new key on every node: where the version has run, where it has not, on
// a paused node, and on one that joins later. A key that the version has only added is gone.
func TestRollbackKeepsNewKeys(t *testing.T) {
	f := keysFleet(t, "a", "c")
	f.node("n2").Paused = true
	f.want(keysModule(2, "$", "cd"))
	f.setValue("w", "n1")
	f.runFor(untilRolloutFails, f.crashesOn("app", "/etc/app", "config2"))
	f.add("n6", 0, "")
	f.converge()
	f.expectVersions("111111")
	f.expectKeys("n1", "w/c")
	for _, id := range []string{"n2", "n3", "n5", "n6"} {
		f.expectKeys(id, "v/c")
	}

	// The value can still revoke the key that it has supplied.
	f.setValue("x", "n1")
	f.converge()
	f.expectKeys("n1", "x/c")
}

func TestRestoredBlueprintKeepsNewKeys(t *testing.T) {
	f := keysFleet(t, "a", "c")
	old := f.target
	f.want(keysModule(2, "b", "cd"))
	f.converge()

	restored, _ := blueprint.Restore(old, f.target, "restored", f.now, "a test", nil)
	f.target = &restored
	f.wantVersionOn("app", "n1", 1)
	f.expectKeys("n1", "b/c")
}

// The value supplies a key and also restarts the app, so it cannot be rolled out to a paused node.
func TestValueReplacesKeyOnPausedNode(t *testing.T) {
	f := stagedFleet(t, "", "")
	f.want(strings.Replace(keysModule(1, "$", ""), "config1", "{{ values.mode }}", 1))
	f.converge()
	f.node("n1").Paused = true
	for _, value := range []string{"w", "x", "v"} {
		f.setValue(value, "n1")
		f.converge()
		f.expectKeys("n1", value+"/")
		expect.Equal(t, "the app's file", f.appliedFile("n1", "/etc/app"), "v")
		expect.Empty(t, "the revocations that would outlast the value", f.renderedFor("n1").Revocations)
	}
}

// rolledBackFleet returns a fleet on version 1 of a keysModule, whose version 2 was rolled back. The arguments are
// the keys of ann in those versions.
func rolledBackFleet(t *testing.T, first, second string) *fleet {
	f := keysFleet(t, first, "")
	f.want(keysModule(2, second, ""))
	f.runFor(untilRolloutFails, f.crashesOn("app", "/etc/app", "config2"))
	f.converge()
	f.expectVersions("11111")
	return f
}

// expectKeysByVersion runs the fleet for some minutes. After each plan, every node must have the keys that want
// lists for its version.
func (f *fleet) expectKeysByVersion(want map[int64]string) {
	f.t.Helper()
	f.runFor(5*time.Minute, func() {
		for _, id := range f.where("app") {
			version := f.on("app", id).Version
			if got := f.keysOn(id); got != want[version] {
				f.t.Fatalf("the keys on %s with version %d: got %q, want %q", id, version, got, want[version])
			}
		}
	})
}

// A version that follows a rollback brings its keys to each node in that node's turn.
func TestKeysOfMovingRolloutWaitForUpdate(t *testing.T) {
	for _, third := range []string{"a", "c"} {
		t.Run("version 3 with "+third, func(t *testing.T) {
			f := rolledBackFleet(t, "a", "b")
			f.want(keysModule(3, third, ""))
			f.expectKeysByVersion(map[int64]string{1: "b/", 3: third + "/"})
			f.expectVersions("33333")
		})
	}
}

// An agent of 0.1.0 withholds a key that version 2 has revoked for as long as its placement has version 1. So that
// key cannot take the place of another one ahead of the update.
func TestKeyThatRollbackRevokedWaitsForUpdate(t *testing.T) {
	for third, want := range map[string]string{"a": "b/", "c": "c/", "": "/"} {
		t.Run("version 3 with "+third, func(t *testing.T) {
			f := rolledBackFleet(t, "a", "b")
			f.stall(keysModule(3, third, ""))
			f.expectKeys("n1", want)

			f.node("n5").Disconnected = false
			f.expectKeysByVersion(map[int64]string{1: want, 3: third + "/"})
			f.expectVersions("33333")
		})
	}
}

// When a module goes back step by step, a user keeps the keys of the step before, and none that a step has removed.
func TestRepeatedRollbackReturnsNoKey(t *testing.T) {
	for name, tc := range map[string]struct {
		declared []string // the keys of ann in each version, from version 1
		steps    []int    // the versions that an operator selects after the last one
		want     []string // the keys of ann after each step
	}{
		"key added":               {[]string{"a", "b", "bc"}, []int{2, 1}, []string{"b", "b"}},
		"first key added again":   {[]string{"a", "b", "ba"}, []int{2, 1}, []string{"b", "b"}},
		"key replaced twice":      {[]string{"a", "b", "c"}, []int{2, 1}, []string{"c", "c"}},
		"key added after none":    {[]string{"a", "", "c"}, []int{2, 1}, []string{"", ""}},
		"three steps":             {[]string{"a", "b", "c", "cd"}, []int{3, 2, 1}, []string{"c", "c", "c"}},
		"newer version has a key": {[]string{"a", "", "c", "c"}, []int{2, 1, 3}, []string{"", "", "c"}},
	} {
		t.Run(name, func(t *testing.T) {
			f := stagedFleet(t, "", "")
			use := func(version int) {
				f.want(keysModule(version, tc.declared[version-1], ""))
				f.converge()
			}
			for i := range tc.declared {
				use(i + 1)
			}
			for i, version := range tc.steps {
				use(version)
				f.expectKeys("n1", tc.want[i]+"/")
			}
		})
	}
}

// keyValueModule returns a keysModule in which the value "mode" supplies the key of ann, and also restarts the app.
// It is rolled out to one node at a time.
func keyValueModule(version int) string {
	config := fmt.Sprint("config", version)
	return strings.NewReplacer(config, config+" mode={{ values.mode }}", `"100%"`, `"1"`).Replace(keysModule(version, "$", ""))
}

// keyValueFleet returns a stagedFleet with version 1 of a keyValueModule.
func keyValueFleet(t *testing.T) *fleet {
	f := stagedFleet(t, "", "")
	f.want(keyValueModule(1))
	f.converge()
	return f
}

// A value that supplies a key keeps the pace of its rollout and obeys a pause, whatever has become of the version's rollout.
func TestKeyFromValueFollowsItsRollout(t *testing.T) {
	for name, prepare := range map[string]func(*fleet){
		"version rolled back": func(f *fleet) {
			f.want(keyValueModule(2))
			f.runFor(untilRolloutFails, f.crashesOn("app", "/etc/app", "config2"))
			f.converge()
		},
		"version stalled": func(f *fleet) { f.stall(keyValueModule(2)) },
	} {
		t.Run(name, func(t *testing.T) {
			f := keyValueFleet(t)
			prepare(f)
			f.setValue("w", "n1", "n2", "n3")
			f.plan()
			f.expectKeys("n3", "v/")

			f.operate(lifecycle.PauseRollout, isInputRollout)
			f.runFor(15 * time.Minute)
			f.expectKeys("n3", "v/")

			f.operate(lifecycle.ResumeRollout, isInputRollout)
			f.runFor(15 * time.Minute)
			f.expectKeys("n3", "w/")
		})
	}
}

// A key that a stalled change of a value has revoked must not return while that change, or the next one, is under way.
func TestKeyFromValueStaysRevoked(t *testing.T) {
	f := keyValueFleet(t)
	f.setValue("w", "n1", "n2", "n3")
	f.runFor(25*time.Minute, f.crashesOn("app", "/etc/app", "mode=w"))
	f.expectInputRollouts("value mode stalled")
	expect.Equal(t, "the app's file on n3", f.appliedFile("n3", "/etc/app"), "config1 mode=v")
	f.expectKeys("n3", "w/")

	f.operate(lifecycle.PauseRollout, isInputRollout)
	f.runFor(time.Minute)
	f.expectKeys("n3", "w/")

	f.setValue("x", "n1", "n2", "n3")
	f.plan()
	f.expectKeys("n3", "w/")

	f.runFor(15*time.Minute, f.crashesOn("app", "/etc/app", "mode=w"))
	f.expectKeys("n3", "x/")
}

func TestPausedNodeThatMatchesAgainGrantsAccess(t *testing.T) {
	f := appFleet(t, 3, "a", eachNode)
	f.want(`{module: ssh, version: 1, place: {each_node: true, where: {role: app}}, resources: [{user: {name: ops}}]}`)
	f.converge()
	labels := f.node("n1").Labels
	f.node("n1").Paused, f.node("n1").Labels = true, nil
	f.converge()
	expect.Len(t, "the revocations while the node does not match", f.renderedFor("n1").Revocations, 1)

	f.node("n1").Labels = labels
	f.converge()
	declaration := f.renderedFor("n1")
	expect.Empty(t, "the revocations when the node matches again", declaration.Revocations)
	reselected := declaration.AccessVersions[f.on("ssh", "n1").ID].Reselected
	expect.Equal(t, "the generation that ends the agent's own records", reselected, declaration.Generation)
}
