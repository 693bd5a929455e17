package cli_test

import (
	"testing"

	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/dev"
)

// startOnVLAN starts a fleet with one UEFI machine, SIM00002, whose firmware boots on VLAN 100.
func startOnVLAN(t *testing.T) *clitest.Fleet {
	return clitest.Start(t, 1, func(c *dev.Config) {
		c.Hardware = func(int) *sim.Machine {
			m := sim.Hardware(2)
			m.VLAN = 100
			return m
		}
	})
}

// The guide's commands print what it shows, and its network module rolls out to a simulated node. TestTaggedVLANInVM does the same with
// real firmware.
func TestTaggedVLANHowTo(t *testing.T) {
	t.Parallel()
	page, f := clitest.ReadPage(t, "how-to/boot-on-a-tagged-vlan.md"), startOnVLAN(t)
	steps := clitest.ConsoleSteps(page)
	nameTag, list, preview, explain := steps[0], steps[1], steps[2], steps[3]

	// The page's last section describes the state before the network names the tag.
	f.Await(explain)

	f.Type(nameTag)
	f.Await(list)
	f.Await(preview) // the machine is listed before it has reported its disks

	f.AddNode("SIM00002", "web1")
	f.Succeed("rollout budget set --min-healthy 0s")
	f.Succeed("machine label web1 network=trunk")
	f.Succeed("module add " + f.WriteFile("network.yaml", page.Blocks("yaml")[0]) + " --wait --timeout 5m")
}

func TestPlanWarnsOfSecureBootOnAVLAN(t *testing.T) {
	t.Parallel()
	f := clitest.Start(t, 2, func(c *dev.Config) { c.SecureBoot = true })
	const preview = "machine approve SIM00002 --dry-run"
	f.Eventually(preview, "dry run")

	f.Type(clitest.ConsoleSteps(clitest.ReadPage(t, "how-to/boot-on-a-tagged-vlan.md"))[0]) // names the tag
	f.Succeed(preview, "Secure Boot is on, but on VLAN 100")
}

func TestBadVLANTagIsRefused(t *testing.T) {
	t.Parallel()
	f := clitest.Start(t, 0)
	const set = "boot policy set --network name=a,prefix=10.0.0.0/24,range=10.0.0.5-10.0.0.9,vlan="
	f.Expect(cmdutil.ExitUsage, "", set+"ten", "vlan=ten is not a VLAN tag")
	f.Expect(cmdutil.ExitUsage, "", set+"4095", "4095 is not a VLAN tag from 1 to 4094")
}
