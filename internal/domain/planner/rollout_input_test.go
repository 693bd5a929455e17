package planner_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

const (
	clientOfDB = `"place":{"each_node":true,"where":{"role":"app"}},"after":["db"]`
	withValue  = eachNode + `,"values":{"mode":"ok"}`
)

// applied returns the declaration that a node's agent has applied.
func (f *fleet) applied(id string) (d resource.Declaration) {
	json.Unmarshal(f.hosts[id].declaration, &d) // there may be none
	return d
}

// appliedFile returns the content of a file on a node, followed by the version of the secret key if it has one.
func (f *fleet) appliedFile(id, path string) string {
	d := f.applied(id)
	r := d.Find(resource.Ref("file:" + path))
	if r == nil {
		return "-"
	}
	if version := d.SecretVersions[r.Ref()]["key"]; version > 0 {
		return strings.ReplaceAll(r.File.Template, "{{ secret_key }}", fmt.Sprint("key", version))
	}
	return r.File.Template
}

// expectFiles compares the content of a file on all nodes, which want separates with "|".
func (f *fleet) expectFiles(path, want string) {
	f.t.Helper()
	var all []string
	for _, n := range f.nodes {
		all = append(all, f.appliedFile(n.ID, path))
	}
	if got := strings.Join(all, "|"); got != want {
		f.t.Fatalf("%s is %s, want %s:\n%s", path, got, want, f.lastReport())
	}
}

// runFor plans and deploys every five seconds, and calls the given functions after each deployment.
func (f *fleet) runFor(d time.Duration, observers ...func()) {
	f.t.Helper()
	for end := f.now.Add(d); f.now.Before(end); f.now = f.now.Add(5 * time.Second) {
		f.plan()
		f.deploy()
		for _, observe := range observers {
			observe()
		}
	}
}

// crashesOn returns an observer that makes a module unhealthy wherever a file contains the given text.
func (f *fleet) crashesOn(name, path, text string) func() {
	return func() {
		for _, id := range f.where(name) {
			delete(f.hosts[id].unhealthy, f.on(name, id).ID)
			if strings.Contains(f.appliedFile(id, path), text) {
				f.hosts[id].unhealthy[f.on(name, id).ID] = "it crashed"
			}
			f.collectInventory(id)
		}
	}
}

// expectInputRollouts compares the rollouts of inputs in the target, each given as "INPUTS STATE".
func (f *fleet) expectInputRollouts(want ...string) {
	f.t.Helper()
	var got []string
	for _, r := range f.target.Rollouts {
		if r.Kind != api.RolloutInputs {
			continue
		}
		text := api.DescribeInputs(r.Inputs) + " " + string(r.State)
		if r.RollbackOf != "" {
			text = "rollback of " + text
		}
		got = append(got, text)
	}
	if diff := cmp.Diff(want, got); diff != "" {
		f.t.Fatalf("the rollouts of inputs differ (-want +got):\n%s\n%s", diff, f.lastReport())
	}
}

func isInputRollout(r api.Rollout) bool { return r.Kind == api.RolloutInputs }

func (f *fleet) setValue(value string, ids ...string) {
	for _, id := range ids {
		f.node(id).Values = map[string]string{"mode": value}
	}
}

func TestBadInputStopsAtItsCanary(t *testing.T) {
	const everything = "{{ values.mode }} {{ node.labels.role }} {{ secret_key }}"
	changes := map[string]struct {
		change         func(*fleet)
		fatal, changed string
	}{
		"value mode": {func(f *fleet) { f.setValue("bad", "n1", "n2", "n3") }, "bad", "bad app key1"},
		"label role": {func(f *fleet) {
			for i := range f.nodes {
				f.nodes[i].Labels = labelsOf("role=bad")
			}
		}, "bad", "ok bad key1"},
		"secret key": {func(f *fleet) { f.secrets = map[string]int64{"key": 2} }, "key2", "ok app key2"},
	}
	for name, c := range changes {
		for _, trigger := range []string{"restart_on", "reload_on", "nothing"} {
			t.Run(name+"/"+trigger, func(t *testing.T) {
				f := appFleet(t, 3, "", eachNode)
				f.secrets = map[string]int64{"key": 1}
				text := strings.Replace(appModule(2, everything, withValue+noRollback), "restart_on", trigger, 1)
				f.want(strings.Replace(text, `,"nothing":["file:/etc/app"]`, "", 1))
				f.converge()
				crashes := f.crashesOn("app", "/etc/app", c.fatal)

				c.change(f)
				f.runFor(12*time.Minute, crashes)
				f.expectInputRollouts(name + " halted")
				f.expectFiles("/etc/app", c.changed+"|ok app key1|ok app key1")

				f.operate(lifecycle.UndoRollout, isInputRollout)
				f.runFor(2*time.Minute, crashes)
				f.expectInputRollouts("rollback of " + name + " completed")
				f.expectFiles("/etc/app", "ok app key1|ok app key1|ok app key1")

				f.target.Rollouts[1].ResumedAt = f.now
				f.runFor(2 * time.Minute)
				f.expectInputRollouts(name + " completed")
				f.expectFiles("/etc/app", c.changed+"|"+c.changed+"|"+c.changed)
			})
		}
	}
}

func TestValueThatWasRolledBackStaysOut(t *testing.T) {
	f := appFleet(t, 3, "{{ values.mode }}", withValue)
	crashes := f.crashesOn("app", "/etc/app", "bad")
	f.setValue("bad", "n1")
	f.runFor(12*time.Minute, crashes)
	f.expectFiles("/etc/app", "ok|ok|ok")

	// The same value is withheld from another node, and another value is not.
	f.setValue("bad", "n2")
	f.setValue("fast", "n3")
	f.runFor(time.Minute, crashes)
	f.expectFiles("/etc/app", "ok|ok|fast")
	f.expectInputRollouts("rollback of value mode completed", "value mode completed")

	f.setValue("", "n1", "n2")
	f.runFor(time.Minute, crashes)
	f.expectInputRollouts("value mode completed")
}

func TestInputsPassAHaltedVersion(t *testing.T) {
	const inputs = " {{ values.mode }} {{ secret_key }}"
	f := appFleet(t, 3, "", eachNode)
	f.secrets = map[string]int64{"key": 1}
	f.want(appModule(2, "good"+inputs, withValue+noRollback))
	f.converge()
	crashes := f.crashesOn("app", "/etc/app", "bad")
	f.want(appModule(3, "bad"+inputs, withValue+noRollback))
	f.runFor(12*time.Minute, crashes)
	f.expectRollout(api.RolloutHalted)

	f.setValue("fast", "n2")
	f.secrets = map[string]int64{"key": 2}
	f.runFor(15*time.Minute, crashes)
	f.expectRollout(api.RolloutHalted)
	f.expectInputRollouts("secret key completed", "value mode completed")
	f.expectFiles("/etc/app", "bad ok key2|good fast key2|good ok key2")
}

func TestValueSharesTheFateOfItsVersion(t *testing.T) {
	f := appFleet(t, 3, "one {{ values.mode }}", withValue)
	crashes := f.crashesOn("app", "/etc/app", "two")
	neverMixed := func() {
		for _, n := range f.nodes {
			if got := f.appliedFile(n.ID, "/etc/app"); strings.HasPrefix(got, "one") != strings.HasSuffix(got, "ok") {
				t.Fatalf("%s has %q, want the new value only with a new version", n.ID, got)
			}
		}
	}
	f.want(appModule(2, "two {{ values.mode }}", withValue))
	f.setValue("new", "n1", "n2", "n3")
	f.runFor(12*time.Minute, crashes, neverMixed)
	f.expectFiles("/etc/app", "one ok|one ok|one ok")

	f.want(appModule(3, "three {{ values.mode }}", withValue))
	f.runFor(2*time.Minute, crashes, neverMixed)
	f.expectFiles("/etc/app", "three new|three new|three new")
	f.expectInputRollouts()
}

func TestScalingLeavesARolledBackValueInView(t *testing.T) {
	const fields = `"place":{"replicas":%d},"values":{"mode":"ok"}`
	f := appFleet(t, 2, "one {{ values.mode }}", fmt.Sprintf(fields, 1))
	f.want(appModule(2, "two {{ values.mode }}", fmt.Sprintf(fields, 1)))
	f.setValue("bad", "n1")
	f.runFor(12*time.Minute, f.crashesOn("app", "/etc/app", "bad"))

	f.want(appModule(3, "one {{ values.mode }}", fmt.Sprintf(fields, 2)))
	f.runFor(2 * time.Minute)
	f.expectFiles("/etc/app", "one ok|one ok")
	f.expectInputRollouts("rollback of value mode completed")
}

func TestUndoReachesTheCanaryOfASecretFromBeforeAnUpgrade(t *testing.T) {
	f := appFleet(t, 2, "", eachNode)
	f.secrets = map[string]int64{"key": 1}
	f.want(appModule(2, "{{ secret_key }}", eachNode))
	f.converge()
	crashes := f.crashesOn("app", "/etc/app", "key2")
	f.secrets = map[string]int64{"key": 2}
	f.runFor(12*time.Minute, crashes)

	// Version 0.1.0 kept the change in the rollout of the module.
	f.target.Rollouts = []api.Rollout{{
		ID: "old", Kind: api.RolloutModule, Module: "app", State: api.RolloutHalted,
		From: api.Revision{Version: 2, Secrets: map[string]int64{"key": 1}}, To: api.Revision{Version: 2, Secrets: f.secrets},
	}}
	f.on("app", "n1").Changes, f.on("app", "n2").Changes, f.on("app", "n1").Unverified.Rollouts = nil, nil, nil
	f.runFor(time.Minute, crashes)
	f.expectFiles("/etc/app", "key2|key1")

	f.operate(lifecycle.UndoRollout, isInputRollout)
	f.runFor(2*time.Minute, crashes)
	f.expectFiles("/etc/app", "key1|key1")
	f.expectRollout(api.RolloutCompleted)
}

// listFleet returns a fleet with one replica of db on n1, and app on the other nodes, which lists db.
func listFleet(t *testing.T, nodes int, trigger string) *fleet {
	f := appFleet(t, nodes, "", eachNode)
	f.node("n1").Labels = labelsOf("role=db,db=yes")
	f.node("n2").Labels = labelsOf("role=db,db=yes")
	f.want(dbReplicas(1, 1))
	f.converge()
	text := appModule(2, "{{ module.db.addresses }}", clientOfDB)
	f.want(strings.Replace(strings.Replace(text, "restart_on", trigger, 1), `,"nothing":["file:/etc/app"]`, "", 1))
	f.converge()
	return f
}

func dbReplicas(version, replicas int) string {
	return fmt.Sprintf(`{module: db, version: %d, place: {replicas: %d, where: {role: db}}, moves: surge, resources: [{service: {name: db}}]}`,
		version, replicas)
}

func TestChangingListStarvesNeitherPlacementsNorAVersion(t *testing.T) {
	f := listFleet(t, 7, "restart_on")
	f.want(appModule(3, "new {{ module.db.addresses }}", clientOfDB))
	lists := map[string][]string{} // the different contents that each node has had
	for i := range 40 {
		f.node(f.where("db")[0]).Address = fmt.Sprint("10.1.0.", i+1)
		f.runFor(20 * time.Second)
		for _, id := range f.where("app") {
			lists[id] = slices.Compact(append(lists[id], f.appliedFile(id, "/etc/app")))
		}
	}
	f.expectRollout(api.RolloutCompleted)
	for id, all := range lists {
		if len(all) < 5 {
			t.Errorf("%s has had only %q, want at least 5 contents", id, all)
		}
	}
}

func TestListOfAFailedNodeNeedsNobody(t *testing.T) {
	f := listFleet(t, 6, "restart_on")
	f.node("n1").Policy, f.hosts["n1"].dead = api.PolicyExpunged, true
	f.plan()
	f.node("n3").Disconnected, f.hosts["n3"].dead = true, true // the canary fails too
	f.breakApp("n4")
	f.collectInventory("n4")
	f.runFor(15 * time.Minute)
	f.expectFiles("/etc/app", "-|-|10.0.0.1|10.0.0.2|10.0.0.2|10.0.0.2")

	f.node("n3").Disconnected, f.hosts["n3"].dead = false, false
	f.runFor(time.Minute)
	f.expectInputRollouts()
	f.expectFiles("/etc/app", "-|-|10.0.0.2|10.0.0.2|10.0.0.2|10.0.0.2")
}

func TestHaltedListContinuesWhenItsCanaryRecovers(t *testing.T) {
	f := listFleet(t, 5, "reload_on")
	f.want(dbReplicas(2, 2))
	f.runFor(12*time.Minute, f.crashesOn("app", "/etc/app", "10.0.0.2"))
	f.expectInputRollouts("list db halted")
	f.expectFiles("/etc/app", "-|-|10.0.0.1,10.0.0.2|10.0.0.1|10.0.0.1")

	clear(f.hosts["n3"].unhealthy)
	f.runFor(2 * time.Minute)
	f.expectInputRollouts()
}

func TestClusterAtItsMinimumReloadsItsPeers(t *testing.T) {
	f := appFleet(t, 4, "", threeReplicas)
	f.want(strings.Replace(appModule(2, "{{ peers.addresses }}", threeReplicas), "restart_on", "reload_on", 1))
	f.converge()
	f.node("n1").Policy, f.hosts["n1"].dead = api.PolicyExpunged, true
	f.plan()
	f.breakApp("n4") // the replacement is not up until its peers admit it
	f.runFor(time.Minute)
	if got, want := f.appliedFile("n2", "/etc/app"), "10.0.0.3,10.0.0.4"; got != want {
		t.Errorf("the peers of n2 are %s, want %s:\n%s", got, want, f.lastReport())
	}
}

func TestRevocationPassesAHalt(t *testing.T) {
	const key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f"
	accounts := func(version int, config, keys string) string {
		user := fmt.Sprintf(`"resources":[{"user":{"name":"ann","groups":["{{ values.mode }}"],"ssh_keys":[%s]}},`, keys)
		return strings.Replace(appModule(version, config, withValue+noRollback), `"resources":[`, user, 1)
	}
	f := appFleet(t, 3, "", eachNode)
	f.want(accounts(2, "good", `"`+key+`"`))
	f.converge()
	f.want(accounts(3, "bad", ""))
	f.runFor(12*time.Minute, f.crashesOn("app", "/etc/app", "bad"))
	f.expectRollout(api.RolloutHalted)
	f.setValue("guests", "n2", "n3")
	f.runFor(5 * time.Second)

	for _, id := range []string{"n2", "n3"} {
		d := f.applied(id)
		inEffect, _ := d.WithoutRevoked(d.Revocations)
		user := inEffect.Find("user:ann").User
		if len(user.SSHKeys) > 0 || !slices.Equal(user.Groups, []string{"guests"}) {
			t.Errorf("%s has the keys %v and the groups %v, want no key and the group guests", id, user.SSHKeys, user.Groups)
		}
	}
}

func groupModule(version int, config string) string {
	const user = `"resources":[{"user":{"name":"ann","groups":["{{ values.mode }}"]}},`
	return strings.Replace(appModule(version, config+" {{ values.mode }}", withValue), `"resources":[`, user, 1)
}

// failedRevocationFleet returns a fleet in which a value that takes the group "ok" from ann has crashed app on n1.
func failedRevocationFleet(t *testing.T) (f *fleet, crashes func()) {
	f = appFleet(t, 3, "", eachNode)
	f.want(groupModule(2, "one"))
	f.converge()
	crashes = f.crashesOn("app", "/etc/app", "one bad")
	f.setValue("bad", "n1", "n2", "n3")
	f.runFor(12*time.Minute, crashes)
	f.expectFiles("/etc/app", "one bad|one ok|one ok")
	return f, crashes
}

func TestStalledRevocationTakesEffectWithoutARestart(t *testing.T) {
	f, crashes := failedRevocationFleet(t)
	expectGroups := func(want ...string) {
		t.Helper()
		d := f.applied("n3")
		if got := d.Find("user:ann").User.Groups; !slices.Equal(got, want) {
			t.Fatalf("ann has the groups %v on n3, want %v", got, want)
		}
	}
	expectGroups()

	f.setValue("", "n1", "n2", "n3")
	f.runFor(2*time.Minute, crashes)
	expectGroups("ok")
}

func TestVersionRepairsAFailedRevocation(t *testing.T) {
	f, crashes := failedRevocationFleet(t)
	f.want(groupModule(3, "two"))
	f.runFor(5*time.Minute, crashes)
	f.expectFiles("/etc/app", "two bad|two bad|two bad")
}

func TestListPassesTheFailingCanaryOfAVersion(t *testing.T) {
	f := listFleet(t, 5, "reload_on")
	crashes := f.crashesOn("app", "/etc/app", "bad")
	f.want(strings.Replace(appModule(3, "bad {{ module.db.addresses }}", clientOfDB+noRollback), "restart_on", "reload_on", 1))
	f.runFor(time.Minute, crashes)
	f.want(dbReplicas(2, 2))
	f.runFor(12*time.Minute, crashes)
	f.expectRollout(api.RolloutHalted)
	f.expectInputRollouts()
	f.expectFiles("/etc/app", "-|-|bad 10.0.0.1,10.0.0.2|10.0.0.1,10.0.0.2|10.0.0.1,10.0.0.2")
}

func TestRollbackRestoresAValueThatTheFailedVersionDropped(t *testing.T) {
	f := appFleet(t, 3, "one {{ values.mode }}", withValue)
	f.want(appModule(2, "bad", eachNode))
	f.setValue("new", "n1", "n2", "n3")
	f.runFor(12*time.Minute, f.crashesOn("app", "/etc/app", "bad"))
	f.expectFiles("/etc/app", "one ok|one ok|one ok")

	f.want(appModule(3, "three", eachNode))
	f.runFor(2 * time.Minute)
	f.expectRollout(api.RolloutCompleted)
	f.expectFiles("/etc/app", "three|three|three")
}

func TestValueIsJudgedWhereAHaltedVersionWorks(t *testing.T) {
	f := appFleet(t, 3, "", eachNode)
	f.want(appModule(2, "old {{ values.mode }}", withValue))
	f.converge()
	f.want(appModule(3, "new {{ values.mode }}", withValue))
	for f.on("app", "n2").Version != 3 {
		f.runFor(5 * time.Second)
	}
	f.operate(lifecycle.HaltRollout, func(r api.Rollout) bool { return r.Module == "app" })
	f.runFor(time.Minute)

	f.setValue("bad", "n1")
	f.runFor(12*time.Minute, f.crashesOn("app", "/etc/app", "bad"))
	if got, want := f.appliedFile("n1", "/etc/app"), "new ok"; got != want {
		t.Errorf("n1 has %q, want %q:\n%s", got, want, f.lastReport())
	}
}

func TestUndoStopsAtAnUnverifiedRevocation(t *testing.T) {
	f := appFleet(t, 1, "", eachNode)
	f.want(`{module: app, version: 2, place: {each_node: true}, values: {mode: admins}, resources: [
		{user: {name: ann, groups: [users, "{{ values.mode }}"]}}, {file: {path: /etc/app, template: "{{ values.mode }}"}}]}`)
	f.converge()
	f.setValue("users", "n1")
	f.runFor(5 * time.Second)
	f.setValue("guests", "n1")
	f.runFor(time.Minute)

	f.operate(lifecycle.UndoRollout, isInputRollout)
	f.runFor(time.Minute)
	f.expectFiles("/etc/app", "users")
}

func TestLostLabelPassesAHaltedVersion(t *testing.T) {
	f := appFleet(t, 3, "good", `"place":{"each_node":true,"where":{"role":"app"}}`)
	crashes := f.crashesOn("app", "/etc/app", "bad")
	f.want(appModule(2, "bad", `"place":{"each_node":true,"where":{"role":"app"}}`+noRollback))
	f.runFor(12*time.Minute, crashes)
	f.node("n3").Labels = nil
	f.runFor(time.Minute, crashes)
	f.expectRollout(api.RolloutHalted)
	f.expectFiles("/etc/app", "bad|good|-")
}

func TestRevocationReachesANodeThatReturnsWithoutRoomForARestart(t *testing.T) {
	f := appFleet(t, 3, "", eachNode)
	f.want(strings.Replace(groupModule(2, "one"), eachNode, `"place":{"each_node":true,"minimum":1}`, 1))
	f.converge()
	f.node("n3").Disconnected, f.hosts["n3"].dead = true, true
	f.setValue("guests", "n1", "n2", "n3")
	f.runFor(2 * time.Minute)
	f.expectInputRollouts("value mode completed")

	f.breakApp("n1")
	f.breakApp("n2")
	f.deploy()
	f.node("n3").Disconnected, f.hosts["n3"].dead = false, false
	f.runFor(time.Minute)
	f.expectFiles("/etc/app", "one guests|one guests|one ok")
	d := f.applied("n3")
	if got := d.Find("user:ann").User.Groups; len(got) > 0 {
		t.Errorf("ann has the groups %v on n3, want none", got)
	}
}

func TestUndoOfASecretReachesANewerPlacement(t *testing.T) {
	f := appFleet(t, 1, "", eachNode)
	f.secrets = map[string]int64{"key": 1}
	f.want(appModule(2, "{{ secret_key }}", eachNode))
	f.converge()
	f.secrets = map[string]int64{"key": 2}
	f.converge()
	f.add("n2", 0, "")
	f.converge()

	f.operate(lifecycle.UndoRollout, isInputRollout)
	f.runFor(2 * time.Minute)
	f.expectInputRollouts("rollback of secret key completed")
	f.expectFiles("/etc/app", "key1|key1")

	f.target.Rollouts[1].ResumedAt = f.now
	f.runFor(2 * time.Minute)
	f.expectFiles("/etc/app", "key2|key2")
}

func TestUndoOfAnOlderRolloutThatANodeHasMissed(t *testing.T) {
	f := appFleet(t, 2, "{{ values.mode }} {{ node.labels.role }}", withValue)
	f.node("n2").Disconnected, f.hosts["n2"].dead = true, true
	f.setValue("new", "n1", "n2")
	f.runFor(time.Minute)
	f.node("n1").Labels = labelsOf("role=web")
	f.runFor(time.Minute)

	f.operate(lifecycle.UndoRollout, func(r api.Rollout) bool { return slices.Contains(r.Inputs, "values.mode") })
	f.runFor(time.Minute)
	f.expectFiles("/etc/app", "ok web|ok app")
}
