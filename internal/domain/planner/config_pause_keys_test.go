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
	expect.Equal(f.t, "the keys of ann and bob on "+id, strings.Join(letters, "/"), want)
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
