package machinecmd_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/sim/dev"
)

func TestPatch(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 2, func(c *dev.Config) { c.SecurityUpdates = true })
	patch := func(args string, want ...string) (id string) {
		t.Helper()
		f.Succeed("machine patch " + args + " --yes" + clitest.Wait)
		id = f.LatestRollout().ID
		f.Succeed("rollout status "+id, want...)
		return id
	}
	f.Expect(cmdutil.ExitUsage, "", "machine patch web1 --package=-o", "not the name of a package")
	module := f.WriteFile("sudo.yaml", "module: sudo\nplace: {each_node: true}\nrollout: {min_healthy: 0s}\nresources:\n- package: {name: sudo, version: 1.9.16p2-2}\n")
	f.Succeed("module add " + module + clitest.Wait)

	f.Eventually("machine patch web1 --package openssl --dry-run", `web1 +libssl3t64.* openssl\n`)
	patch("web1 --package tzdata", `web1 \(\w+\) +done +1 update\n`)
	f.Succeed("machine cordon web1")
	id := patch("web1", `web1 \(\w+\) +done +2 updates; reboot: .*sudo \(declared at 1.9.16p2-2\)`)
	f.Succeed("machine ls", `web1 .*cordoned`)
	f.Succeed("machine history web1", `package updates installed \(2\)`, "rebooted")
	f.Expect(cmdutil.ExitConflict, "", "rollout undo "+id+" --yes", "updates are never uninstalled")
	patch("web1 --all-updates", `web1 \(\w+\) +unchanged +0 updates`)
	patch("web2 --image simulated-2", `web2 \(\w+\) +done +image simulated-2`)
}

// TestRecurringPatchHowTo types the page's command, with a window that is open.
func TestRecurringPatchHowTo(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 2, func(c *dev.Config) { c.SecurityUpdates = true })
	command := strings.TrimSpace(clitest.ReadPage(t, "how-to/set-maintenance-windows.md").Blocks("sh")[3])
	command = strings.TrimPrefix(command, "muster ")
	f.Expect(cmdutil.ExitUsage, "", command, "needs a maintenance window")
	f.Succeed(fmt.Sprintf(`rollout budget set --window "%s 24h UTC"`, time.Now().UTC().Add(-time.Hour).Format("Mon 15:04")))
	f.Expect(cmdutil.ExitUsage, "", "rollout budget set --patch stage=test", "stage")
	f.Succeed("machine label web1 patch=auto")
	f.Succeed(command)
	f.Eventually("rollout ls --all", "completed")
	f.Succeed("rollout status "+f.LatestRollout().ID, `web1 \(\w+\) +done`)
	f.Eventually("machine software -l security_updates=yes", `^[^\n]*\nweb2 [^\n]*\n$`)
}
