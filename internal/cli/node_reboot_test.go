package cli

import (
	"context"
	"encoding/json"
	"math"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// newRebootFleet returns a fleet with the nodes web1 and web2.
func newRebootFleet(t *testing.T) *testFleet {
	t.Parallel()
	f := newTestFleet(t, 2)
	f.addNode("SIM00001", "web1")
	f.addNode("SIM00002", "web2")
	return f
}

func (f *testFleet) latestRollout() api.Rollout {
	f.t.Helper()
	var all []api.Rollout
	if err := json.Unmarshal([]byte(f.succeed("rollout ls --all -o json")), &all); err != nil || len(all) == 0 {
		f.t.Fatalf("rollouts: %v, %v", all, err)
	}
	return all[0]
}

// TestUpgradeImagesHowTo runs the page's commands, with a shorter deadline.
func TestUpgradeImagesHowTo(t *testing.T) {
	f := newRebootFleet(t)
	f.succeed("module add " + f.moduleFile("app", "each_node: true, minimum: 1") + " --wait --timeout 2m")
	text, err := os.ReadFile("../../docs/how-to/upgrade-node-images.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, block := range (testbed.Page{Text: string(text)}).Blocks("sh") {
		for line := range strings.Lines(block) {
			command, fails := strings.CutSuffix(strings.TrimSpace(strings.TrimPrefix(line, "muster ")), "# fails")
			command, _, _ = strings.Cut(command, `"`)
			if strings.HasSuffix(command, "--reason ") { // commands are split at spaces
				command += "emergency --wait"
			}
			command = strings.NewReplacer("--wait", "--wait --timeout 2m", "10s", "2s", "$ID", f.latestRollout().ID).Replace(command)
			switch {
			case fails:
				f.expect(exitFailed, "", command, `has halted: node web\d .* (did not return within 2s|returned with image simulated-2).*its next boot uses simulated-2 again`)
				if r := f.latestRollout(); r.Updated != 1 {
					t.Errorf("the broken image reached %d nodes, want 1", r.Updated)
				}
			case strings.HasPrefix(command, "rollout undo"): // the rollback inherits the short deadline, so wait for the node first
				f.eventually("node ls", `(?s)(in_service +in_service [^\n]* simulated-2.*){2}`)
				f.succeed(command)
			case command == "node ls":
				f.succeed(command, `web1 .* simulated-2`, `web2 .* simulated-2`)
			default:
				f.succeed(command)
			}
		}
	}
	f.succeed("node ls", `web1 .* in_service +in_service .* simulated-2`, `web2 .* in_service +in_service .* simulated-2`)
	f.succeed("audit ls", `(?s)override_budget.*override_budget`)
}

func TestUndoImageUpgrade(t *testing.T) {
	f := newRebootFleet(t)
	const wait = " --wait --timeout 2m"
	f.expect(exitUsage, "", "node reboot web1 --image missing", "there is no image missing")
	f.succeed("node cordon web1")
	f.succeed("node drain web2" + wait)

	// A rollout keeps its nodes until a corrected image supersedes it.
	f.succeed("blueprint disable --reason test")
	f.succeed("node reboot web1 web2 --image simulated-broken")
	f.succeed("node show web2", "pending command.*once it is drained")
	f.expect(exitConflict, "", "node reboot web2 --image simulated-2", "it is part of the rollout of image simulated-broken")
	f.expect(exitConflict, "", "image rm simulated-broken --yes", "is used by the rollout of image simulated-broken")
	broken := f.latestRollout().ID
	f.succeed("rollout pause " + broken)
	f.succeed("blueprint enable")
	f.succeed("node reboot web1 web2 --image simulated-2" + wait)
	f.expect(exitFailed, "", "rollout status "+broken, "superseded")
	f.succeed("node ls", `web1 .* no_provision +in_service .* simulated-2`, `web2 .* quiesce +quiesced .* simulated-2`)

	upgrade := f.latestRollout().ID
	f.succeed("rollout status "+upgrade, `web1 \S+ +done +simulated-2 +simulated-1`)
	f.succeed("rollout undo " + upgrade + wait)
	f.succeed("node ls", `web1 .* no_provision +in_service .* simulated-1`, `web2 .* quiesce +quiesced .* simulated-1`)
}

func TestUpgradeWaitsForBooters(t *testing.T) {
	f := newRebootFleet(t)
	admin, err := (&app{env: f.newEnv("")}).connect(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	key, err := admin.CreateKey(t.Context(), api.CreateKeyRequest{Scope: api.ScopeBooter, Comment: "slow booter"})
	if err != nil {
		t.Fatal(err)
	}
	booter := admin.(*client.Client).WithToken(key.Secret)
	report := func(staged ...string) {
		t.Helper()
		if err := booter.ReportBooter(t.Context(), api.BooterStatus{Booter: "slow", Seq: math.MaxInt64, Staged: staged}); err != nil {
			t.Fatal(err)
		}
	}
	report()
	f.succeed("node reboot web1 --image simulated-2")
	r := f.latestRollout()
	f.succeed("plan", "web1.* cannot reboot yet: booter .* has not staged image simulated-2")
	f.succeed("node ls", `web1 .* in_service +in_service .* simulated-1`)
	report(r.Image.Digest)
	f.succeed("rollout status " + r.ID + " --wait --timeout 2m")
	f.succeed("node ls", `web1 .* simulated-2`)
}

// A delayedFeed withholds the boot records that assign an image until release is closed.
type delayedFeed struct {
	api.BooterService
	image   string
	release <-chan struct{}
}

func (d delayedFeed) Feed(ctx context.Context, booter string, after int64, wait time.Duration) (api.BooterFeed, error) {
	f, err := d.BooterService.Feed(ctx, booter, after, wait)
	if slices.ContainsFunc(f.Records, func(r api.BootRecord) bool { return r.AssignedImage != nil && r.AssignedImage.Name == d.image }) {
		select {
		case <-d.release:
		case <-ctx.Done():
			return api.BooterFeed{}, ctx.Err()
		}
	}
	return f, err
}

func TestRebootWaitsForBootRecord(t *testing.T) {
	t.Parallel()
	release := make(chan struct{})
	f := newTestFleet(t, 1, func(c *dev.Config) {
		c.Intercept = func(b api.BooterService) api.BooterService { return delayedFeed{b, "simulated-2", release} }
	})
	f.addNode("SIM00001", "web1")
	const wait = " --wait --timeout 2m"
	f.succeed("node drain web1" + wait) // so that the reboot is due as soon as the image is assigned
	f.succeed("node reboot web1 --image simulated-2")
	status := "rollout status " + f.latestRollout().ID
	f.eventually(status, `web1 \S+ +(draining|rebooting|failed)`)

	// The agent would receive the reboot no later than this command.
	f.succeed("node report web1 --now")
	var node api.NodeDetail
	if err := json.Unmarshal([]byte(f.succeed("node show web1 -o json")), &node); err != nil {
		t.Fatal(err)
	}
	if len(node.Commands) != 1 || node.Commands[0].DeliveredAt != nil {
		t.Fatalf("commands = %+v, want an undelivered reboot while the booter has the old boot record", node.Commands)
	}
	f.eventually(status, "booter dev has not applied its boot record")

	close(release)
	f.succeed(status + wait)
	f.succeed("node ls", `web1 .* simulated-2`)
}

func TestEmergencyOverrides(t *testing.T) {
	f := newRebootFleet(t)
	const wait = " --wait --timeout 2m"
	const workload = "module: app\nplace: {each_node: true, minimum: 2}\non_drain: stop\nresources:\n- service: {name: app}\n"
	f.succeed("module add " + f.writeFile("app.yaml", workload) + wait)
	const oneDown = `app would have 1 of 2 placements interrupted at once, .*\(1 left available, minimum 2\)`
	const bothDown = `app would have 2 of 2 placements interrupted at once, .*\(0 left available, minimum 2\)`
	f.succeed("node reboot web1 --now --dry-run", oneDown)
	f.expect(exitFailed, "n\n", "node reboot web1 --now", oneDown, "nothing was changed", "use --yes")

	// The plain command waits for the budget too.
	client, err := (&app{env: f.newEnv("")}).connect(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	web2, err := findNode(t.Context(), client, "web2")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := client.SendCommand(t.Context(), web2.ID, api.CommandReboot); !api.IsCode(err, api.CodeConflict) {
		t.Fatalf("unconfirmed reboot command: %v, want a conflict", err)
	}
	if _, err := client.SendCommand(t.Context(), web2.ID, api.CommandRebootDrained); err != nil {
		t.Fatal(err)
	}
	reboot := f.latestRollout().ID
	f.eventually("rollout status "+reboot, "cannot reboot yet: app has 2 available and needs at least 2")
	f.succeed("rollout undo " + reboot + wait)

	f.succeed("node reboot web1 web2")
	reboot = f.latestRollout().ID
	f.eventually("rollout status "+reboot, "cannot reboot yet")
	f.expect(exitFailed, "n\n", "rollout resume "+reboot+" --force --reason storm", bothDown, "nothing was changed")
	if out := f.succeed("audit ls"); strings.Contains(out, "override_budget") || f.latestRollout().Forced {
		t.Errorf("an override took effect without confirmation:\n%s", out)
	}
	f.expect(0, "y\n", "rollout resume "+reboot+" --force --reason storm"+wait, bothDown, `progressing \(forced\)`, "done")
	f.succeed("rollout status "+reboot, `web1 \S+ +done`, `web2 \S+ +done`)

	f.succeed("node drain web1")
	f.eventually("status", `node web1: .* cannot be stopped yet: app has 2 available and needs at least 2`)
	f.succeed("node drain web1 --force --reason fire --dry-run", oneDown)
	f.expect(exitFailed, "n\n", "node drain web1 --force --reason fire", oneDown, "nothing was changed", "use --yes")
	f.expect(exitFailed, "n\n", "node graceful-remove web1 --force --reason fire", oneDown, "nothing was changed")
	if out := f.succeed("audit ls -o json"); strings.Contains(out, "fire") {
		t.Errorf("a forced drain took effect without confirmation:\n%s", out)
	}
	f.expect(0, "y\n", "node drain web1 --force --reason fire"+wait, oneDown)
	f.succeed("placement ls", `web1 .*stopped`)
	f.succeed("node show web1", "ignores the disruption budget until its policy changes: fire", `app +per_node +reserved +stopped`)
	f.succeed("node uncordon web1" + wait)
	if out := f.succeed("node show web1 -o json"); strings.Contains(out, "force_reason") {
		t.Errorf("the override outlived the drain:\n%s", out)
	}
	f.succeed("node reboot web1 web2 --now --reason flood --yes"+wait, bothDown)
	f.succeed("node graceful-remove web1 --force --reason theft --yes" + wait)
	f.succeed("audit ls -o json", "storm", "fire", "flood", "theft", bothDown)
}
