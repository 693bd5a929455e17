package cli_test

import (
	"testing"

	"muster.internal/internal/cli/clitest"
)

// The disruption budget also limits nodes that run no module. With a budget of one, the drain of web2 waits until web1 is back.
func TestBudgetCountsWithoutModules(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 2)
	f.Succeed("rollout budget set --max-unavailable 1")
	f.Succeed("machine drain web1 --yes" + clitest.Wait)
	f.Succeed("machine drain web2 --yes")
	f.Eventually("rollout plan", "the disruption budget allows 1 unavailable node, and is in use by web1")
	f.Succeed("machine ls", `web2 .* draining`)
	f.Succeed("machine uncordon web1 --yes")
	f.Eventually("machine ls", `web2 .* drained`)
}

// Only the planner can give a drain its share of the disruption budget, so even an empty node waits while planning is paused.
func TestDrainOfEmptyNodeWaitsForPlanning(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 2)
	f.Succeed("rollout budget set --max-unavailable 1")
	f.Succeed("machine drain web1 --yes" + clitest.Wait)
	f.Succeed("admin blueprint disable --reason test")
	f.Succeed("machine drain web2 --yes")

	// The task that returns web1 to service has also considered the earlier drain of web2.
	f.Succeed("machine uncordon web1 --yes")
	f.Eventually("machine ls", `web1 .* in_service`)
	f.Succeed("machine ls", `web2 .* draining`)

	f.Succeed("admin blueprint enable")
	f.Eventually("machine ls", `web2 .* drained`)
}

// The previews of an expunge and of a factory reset say what happens to the machine's power, and whether its firewall service stops.
func TestPreviewsTellOfPowerAndServices(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 1)
	const firewall = "module: firewall\nplace: {each_node: true}\nresources:\n- service: {name: nftables}\n"
	const stops = `web1: stops the host configuration of firewall \(service:nftables`
	const expunge, reset = "machine expunge web1 --dry-run", "machine factory-reset web1 --dry-run"
	f.Succeed("module add " + f.WriteFile("firewall.yaml", firewall) + clitest.Wait)

	// A shared machine keeps its power.
	f.Succeed("machine set web1 --ownership shared --yes")
	f.Succeed(expunge, stops, "web1: stays on, because it is shared")

	// A machine of the fleet without a BMC is powered off by its agent.
	f.Succeed("machine set web1 --ownership fleet")
	f.Succeed(expunge, stops, "its agent powers it off")

	// Once a BMC is confirmed, it is used instead.
	_, address := f.Dev.BMC(1)
	f.Succeed("machine bmc confirm web1 --username admin --yes --address " + address + " --password-file " + f.Dev.BMCPasswordFile())
	f.Succeed(expunge, stops, "web1: its BMC cuts the power, without a shutdown")
	f.Succeed(reset+" --restart", stops, "web1: its BMC cuts the power, without a shutdown")
	f.Succeed(reset, "web1: leaves running, unmanaged, the host configuration of firewall")
}
