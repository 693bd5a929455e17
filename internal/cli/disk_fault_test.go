package cli

import (
	"encoding/json"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// attentionCommand waits for an attention item of a kind, and returns its command.
func (f *testFleet) attentionCommand(kind api.AttentionKind) string {
	f.t.Helper()
	f.eventually("status -o json", `"kind": "`+string(kind))
	var s api.FleetStatus
	if err := json.Unmarshal([]byte(f.succeed("status -o json")), &s); err != nil {
		f.t.Fatal(err)
	}
	return strings.TrimPrefix(s.Attention[slices.IndexFunc(s.Attention, func(a api.AttentionItem) bool { return a.Kind == kind })].Command, "muster ")
}

// TestReplaceADiskHowTo follows the page's example, and then runs the commands that the status
// proposes for a missing member and a failing data disk.
func TestReplaceADiskHowTo(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../docs/how-to/replace-a-disk.md")
	if err != nil {
		t.Fatal(err)
	}
	f := newTestFleet(t, 1, func(cfg *dev.Config) { cfg.Hardware = func(int) *sim.Machine { return sim.Hardware(2) } })
	f.eventually("registration approve-setup --dry-run SIM00002", "dry run")
	injection := regexp.MustCompile(`^\$ echo '(.*)' > muster-dev/disk-faults\n`)
	for _, block := range (testbed.Page{Text: string(text)}).Blocks("console") {
		if m := injection.FindStringSubmatch(block); m != nil {
			f.writeFile("dev/disk-faults", m[1])
			block = block[len(m[0]):]
		}
		for _, step := range consoleSteps(testbed.Page{Text: "```console\n" + block + "```\n"}) {
			if len(step.patterns) == 0 {
				f.succeed(strings.Replace(step.command, "--wait", "--wait --timeout 2m", 1))
			}
			for _, p := range step.patterns {
				f.eventually(step.command, p)
			}
		}
	}
	f.succeed(f.attentionCommand(api.AttentionPoolUnhealthy) + " --yes --wait --timeout 2m")
	f.eventually("audit ls", "pool_recovered")

	f.writeFile("dev/disk-faults", "SIM00002-5 failing")
	f.succeed(f.attentionCommand(api.AttentionUnusedDiskFailing), "SIM00002-5 is failing")
	f.succeed("disk adopt web2 SIM00002-5", "nothing will be placed on it")
	f.runCommand("", "module add "+f.moduleFile("volume", "each_disk: true"))
	f.eventually("plan", `volume is not placed on disk SIM00002-5 .* the disk is failing`)
	f.writeFile("dev/disk-faults", "")
	f.eventually("placement ls", `volume.* placed`)
	f.writeFile("dev/disk-faults", "SIM00002-5 failing")
	remove := f.attentionCommand(api.AttentionDiskFailing)
	f.succeed("placement ls", `volume.* placed`)
	f.succeed("node show web2", `SIM00002-3 .* healthy`, `SIM00002-5 .* is failing .*; run muster disk graceful-remove`)
	f.succeed(remove + " --yes --wait --timeout 2m")
}
