package cli_test

import (
	"slices"
	"testing"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed/expect"
)

// newInputFleet starts three nodes with the module app, which is unhealthy while its value or label is "bad".
// rollout is the module's field of that name.
func newInputFleet(t *testing.T, rollout string) *clitest.Fleet {
	f := clitest.StartNodes(t, 3, func(cfg *dev.Config) {
		cfg.Probe = func(target agent.Target) agent.Probe {
			if slices.Contains(target.Command, "bad") {
				return agent.Probe{Reason: "bad argument"}
			}
			return agent.Probe{Healthy: true, CaughtUp: true}
		}
	})
	f.Expect(cmdutil.ExitOK, "one", "secret set key")
	f.Succeed("module add " + f.WriteFile("app.yaml", `
module: app
place: {each_node: true}
values: {mode: ok}
rollout: `+rollout+`
health: {command: [check, "{{ values.mode }}", '{{ node.labels.zone | default "a" }}']}
resources:
- file: {path: /etc/app, secret: true, template: "{{ secret_key }}"}
- service: {name: app, restart_on: ["file:/etc/app"]}
`) + clitest.Wait)
	return f
}

func TestBadValueIsRolledBackUntilItIsChanged(t *testing.T) {
	t.Parallel()
	f := newInputFleet(t, "{deadline: 5s}")
	set := func(value string) string {
		return "machine config set web1 " + f.WriteFile("own.yaml", "values: {mode: "+value+"}") + clitest.Wait
	}

	// The bad value fails again when it is repeated or resumed.
	f.Expect(cmdutil.ExitFailed, "", set("bad"), "value mode was rolled back")
	f.Eventually("rollout ls app", `back to the earlier value mode +completed`)
	f.Succeed("status", "the change of value mode was rolled back: app on web1")
	f.Expect(cmdutil.ExitFailed, "", set("bad"), "value mode was rolled back")
	f.Expect(cmdutil.ExitFailed, "", "rollout resume app"+clitest.Wait, "value mode was rolled back")

	// Another value ends the matter.
	f.Succeed(set("fast"), "done")
	f.Succeed("rollout status app"+clitest.Wait, "change +value mode", "started .* by admin")
	f.Eventually("status", "Nothing needs attention")
}

// A label that makes the module app unhealthy is set on three nodes. Its rollout halts at the first, and can be undone; a good value then
// rolls out.
func TestBadLabelHaltsAtItsCanary(t *testing.T) {
	t.Parallel()
	f := newInputFleet(t, "{deadline: 5s, auto_rollback: false}")
	f.Expect(cmdutil.ExitFailed, "", "machine label web1 web2 web3 zone=bad"+clitest.Wait, "label zone to app (has|is) halted")
	f.Succeed("rollout ls", `label zone +halted +0/3 +1 `)
	f.Succeed("rollout undo app --dry-run", "would undo the rollout of label zone to app")
	f.Succeed("rollout undo app"+clitest.Wait, "done")
	f.Succeed("machine label web1 web2 web3 zone=b"+clitest.Wait, "done")
	f.Eventually("status", "Nothing needs attention")
}

// A new value of a secret is a rollout like any other: --wait follows it, and rollout undo returns to the earlier value.
func TestSecretCanBeFollowedAndUndone(t *testing.T) {
	t.Parallel()
	f := newInputFleet(t, "{}")
	f.Expect(cmdutil.ExitOK, "two", "secret set key"+clitest.Wait, "done")
	f.Succeed("rollout ls app", `secret key +completed +3/3`)
	f.Succeed("rollout undo app"+clitest.Wait, "done")
	f.Succeed("rollout ls app", `back to the earlier secret key +completed +3/3`)
	f.Eventually("status", "the change of secret key was rolled back: undone by")
}

// A node's own resources get a new secret without a rollout. The operator revokes the old value once --wait
// has succeeded, so it must not succeed while such a node has the old value.
func TestWaitForASecretCoversOwnResources(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 1)
	f.Expect(cmdutil.ExitOK, "one", "secret set key")
	own := f.WriteFile("own.yaml", `resources: [{file: {path: /etc/app, secret: true, template: "{{ secret_key }}"}}]`)
	f.Succeed("machine config set web1 " + own + clitest.Wait)

	f.Succeed("machine config pause web1 --for 1h --reason test" + clitest.Wait)
	f.Expect(cmdutil.ExitFailed, "two", "secret set key"+clitest.Wait, "node web1 does not match its declaration")

	f.Succeed("machine config resume web1")
	f.Expect(cmdutil.ExitOK, "three", "secret set key"+clitest.Wait, "done")
}

func TestPreviewShowsWhatAValueRestarts(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 2)
	f.Succeed("module add " + f.WriteFile("app.yaml", `
module: app
place: {each_node: true}
values: {mode: ok}
resources:
- file: {path: /etc/app, template: "{{ values.mode }}"}
- service: {name: app, restart_on: ["file:/etc/app"]}
`) + clitest.Wait)
	file := f.WriteFile("own.yaml", "values: {mode: fast}")
	f.Succeed("machine config set web1 --dry-run "+file, `RESTARTS.*\n +app +web1 `)
	f.Succeed("machine config set web1 --dry-run -o json "+file, `"restarts": \[\s*"web1"\s*\]`)
	f.Succeed("machine config set --selector registration=approved --dry-run "+file, `RESTARTS.*\n +app +web1, web2 `)
	f.Succeed("machine config set web1 "+file+clitest.Wait, `RESTARTS.*\n +app +web1 `)
}

// After a label is deleted, --wait succeeds only once the deletion has reached the node's placements. Otherwise it fails, and says what
// holds it up.
func TestWaitFollowsADeletedLabel(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 3)
	f.Succeed("machine label web1 web2 web3 role=web zone=a")
	f.Succeed("module add " + f.WriteFile("app.yaml", `
module: app
place: {each_node: true, where: {role: web}, minimum: 2}
on_drain: stop
resources:
- file: {path: /etc/app, template: "{{ node.labels.role }} {{ node.labels.zone }}"}
- service: {name: app}
`) + clitest.Wait)

	// A label that a template uses keeps its last value.
	f.Expect(cmdutil.ExitFailed, "", "machine label web1 zone-"+clitest.Wait, `app on web1 .* keeps the last value of label zone`)
	f.Succeed("machine label web1 zone=a"+clitest.Wait, "done")

	// A label that selects the node takes the placement away.
	f.Succeed("machine label web1 role-"+clitest.Wait, "done")
	expect.NotContains(t, "the declaration of web1 after the wait", f.Succeed("machine config show web1 --all"), "/etc/app")

	// The minimum keeps the next placement from leaving.
	f.Expect(cmdutil.ExitFailed, "", "machine label web2 role- --wait --timeout 3s", `timed out .*app has yet to leave web2`)
}

func TestResumeIsRefusedDuringTheRollbackOfAValue(t *testing.T) {
	t.Parallel()
	f := newInputFleet(t, "{}")
	f.Succeed("machine config set web1 "+f.WriteFile("own.yaml", "values: {mode: fast}")+clitest.Wait, "done")
	// The long verification keeps the rollback in progress.
	f.Succeed("rollout budget set --min-healthy 1h")
	f.Succeed("rollout undo app")
	f.Eventually("rollout ls app", `back to the earlier value mode +progressing`)
	f.Expect(cmdutil.ExitConflict, "", "rollout resume app", "it is still in progress")
}

// A label makes a node match the module db. --wait lasts until the new placement is healthy, and fails if that placement does, as the
// value "bad" makes it.
func TestWaitFollowsThePlacementThatALabelBrings(t *testing.T) {
	t.Parallel()
	f := newInputFleet(t, "{}")
	f.Succeed("machine label web1 role=db tier=ok")
	f.Succeed("module add " + f.WriteFile("db.yaml", `
module: db
place: {each_node: true, where: {role: db}}
rollout: {deadline: 5s}
health: {command: [check, "{{ node.labels.tier }}"]}
resources:
- service: {name: db}
`) + clitest.Wait)

	f.Succeed("machine label web2 role=db tier=ok"+clitest.Wait, "done")
	f.Succeed("module placements db", `web2 +healthy`)
	f.Expect(cmdutil.ExitFailed, "", "machine label web3 role=db tier=bad"+clitest.Wait, `db on web3 .* failed: .*bad argument`)
}

// A node's value keeps a container from starting, and nothing rolls it back. The wait for the change that removes the value must succeed,
// and not report the earlier failure.
func TestRepairOfAValueThatFailsAResourceSucceeds(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 1)
	f.Succeed("module add " + f.WriteFile("cache.yaml", `
module: cache
place: {each_node: true}
values: {memory: "64"}
rollout: {deadline: 5s, auto_rollback: false}
resources:
- container: {name: cache, image: "cache:1", environment: {MEMORY_MIB: "{{ values.memory }}"}}
`) + clitest.Wait)
	tooMuch := f.WriteFile("too-much.yaml", `values: {memory: "99999999"}`)
	f.Expect(cmdutil.ExitFailed, "", "machine config set web1 "+tooMuch+clitest.Wait, "cannot allocate")

	f.Succeed("machine config set web1 "+f.WriteFile("none.yaml", "values: {}")+" --yes"+clitest.Wait, "done")
}
