package machinecmd_test

import (
	"testing"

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
	f.WriteFile("sudo.yaml", "module: sudo\nplace: {each_node: true}\nrollout: {min_healthy: 0s}\nresources:\n- package: {name: sudo, version: 1.9.16p2-2}\n")
	f.Succeed("module add sudo.yaml" + clitest.Wait)

	f.Eventually("machine patch web1 --package openssl --dry-run", `web1 +libssl3t64.* openssl\n`)
	patch("web1 --package tzdata", `web1 +done +1 update\n`)
	f.Succeed("machine cordon web1")
	id := patch("web1", `web1 +done +2 updates; reboot: .*sudo \(declared at 1.9.16p2-2\)`)
	f.Succeed("machine ls", `web1 .*cordoned`)
	f.Succeed("machine history web1", `package updates installed \(2\)`, "rebooted")
	f.Expect(cmdutil.ExitConflict, "", "rollout undo "+id+" --yes", "updates are never uninstalled")
	patch("web1 --all-updates", `web1 +unchanged +0 updates`)
	patch("web2 --image simulated-2", `web2 +done +image simulated-2`)
}
