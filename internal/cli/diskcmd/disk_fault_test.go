package diskcmd_test

import (
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// attentionCommand waits for an attention item of a kind, and returns its command.
func attentionCommand(f *clitest.Fleet, kind api.AttentionKind) string {
	f.T.Helper()
	f.Eventually("status -o json", `"kind": "`+string(kind))
	var s api.FleetStatus
	if err := json.Unmarshal([]byte(f.Succeed("status -o json")), &s); err != nil {
		f.T.Fatal(err)
	}
	return strings.TrimPrefix(s.Attention[slices.IndexFunc(s.Attention, func(a api.AttentionItem) bool { return a.Kind == kind })].Command, "muster ")
}

// TestReplaceADiskHowTo follows the page's example, and then runs the commands that the status
// proposes for a missing member and a failing data disk.
func TestReplaceADiskHowTo(t *testing.T) {
	t.Parallel()
	page := clitest.ReadPage(t, "how-to/replace-a-disk.md")
	f := clitest.Start(t, 1, func(cfg *dev.Config) { cfg.Hardware = func(int) *sim.Machine { return sim.Hardware(2) } })
	f.Eventually("machine approve --dry-run SIM00002", "dry run")
	injection := regexp.MustCompile(`^\$ echo '(.*)' > muster-dev/disk-faults\n`)
	for _, block := range page.Blocks("console") {
		if m := injection.FindStringSubmatch(block); m != nil {
			f.WriteFile("dev/disk-faults", m[1])
			block = block[len(m[0]):]
		}
		for _, step := range clitest.ConsoleSteps(testbed.Page{Text: "```console\n" + block + "```\n"}) {
			if step.Command == "status" {
				f.Await(step)
			} else {
				f.Type(step)
			}
		}
	}
	f.Succeed(attentionCommand(f, api.AttentionPoolUnhealthy) + " --yes --wait --timeout 5m")
	f.Eventually("audit ls", "pool_recovered")

	f.WriteFile("dev/disk-faults", "SIM00002-5 failing")
	f.Succeed(attentionCommand(f, api.AttentionUnusedDiskFailing), "SIM00002-5 is failing", `SIM00002-5 .* pull it`)
	f.Succeed("disk adopt web2 SIM00002-5", "nothing will be placed on it")
	f.Run("", "module add "+f.ModuleFile("volume", "each_disk: true"))
	f.Eventually("rollout plan", `volume is not placed on disk SIM00002-5 .* the disk is failing`)
	f.WriteFile("dev/disk-faults", "")
	f.Eventually("module placements", `volume.* placed`)
	f.WriteFile("dev/disk-faults", "SIM00002-5 failing")
	remove := attentionCommand(f, api.AttentionDiskFailing)
	f.Succeed("module placements", `volume.* placed`)
	f.Succeed("machine show web2", `SIM00002-3 .* healthy`, `SIM00002-5 .* is failing .*; run muster disk remove`)
	f.Succeed(remove + " --yes --wait --timeout 5m")
}
