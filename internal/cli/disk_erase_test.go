package cli

import (
	"os"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
)

// newErasureFleet returns a fleet whose node web1 has a mirror, and two more disks with old data.
func newErasureFleet(t *testing.T) *testFleet {
	f := newTestFleet(t, 1, func(cfg *dev.Config) {
		cfg.Hardware = func(n int) *sim.Machine {
			m := sim.Hardware(n)
			m.AddDisks(2, 960e9, true)
			m.Disks[2].Contents = []api.Content{{Kind: "ext4", Name: "old-data"}}
			m.Disks[3].Contents = []api.Content{{Kind: "xfs"}}
			return m
		}
	})
	f.eventually("registration approve-setup --dry-run SIM00001", "dry run")
	f.succeed("registration approve-setup SIM00001 --hostname web1 --disks SIM00001-1,SIM00001-2 --yes --serial SIM00001 --wait --timeout 2m")
	f.eventually("disk erase web1 SIM00001-3 --dry-run", "dry run")
	return f
}

func TestEraseADiskHowTo(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../docs/how-to/erase-a-disk.md")
	if err != nil {
		t.Fatal(err)
	}
	f := newErasureFleet(t)
	const erase = "disk erase web1 SIM00001-3"
	f.expect(exitFailed, "SIM00001-4\n", erase, "nothing was changed", "is not the serial number")
	f.expect(exitFailed, "", erase+" --yes --serial SIM00001", "nothing was changed")
	f.expect(exitUsage, "", erase+" --yes", "requires --serial")
	f.expect(exitFailed, "", erase+" --method nvme_format --yes --serial SIM00001-3 --wait", "is not erased", "the disk was not touched")
	f.expect(exitConflict, "", "erasure certificate SIM00001-3", "has no certificate")
	f.eventually("status", "disk SIM00001-3.*is not erased")

	var certificate string
	for _, step := range consoleSteps(testbed.Page{Text: string(text)}) {
		command, file, redirected := strings.Cut(step.command, " > ")
		command = strings.NewReplacer("SIM00001-3.json", f.dir+"/SIM00001-3.json", "ca.pem", f.vars["MUSTER_CA"], "--wait", "--wait --timeout 2m").Replace(command)
		if step.code != exitOK {
			step.code = exitConflict
		}
		if out := f.expect(step.code, "", command, step.patterns...); redirected {
			certificate = f.writeFile(file, out)
			f.writeFile("forged.json", strings.ReplaceAll(out, "SIM00001-3", "SIM00001-4"))
		}
	}
	f.succeed("disk ls --unadopted", "SIM00001-4.*contains xfs")

	// A member of the pool leaves it first, and the last one cannot.
	f.succeed("blueprint disable --reason test")
	f.succeed("disk graceful-remove SIM00001-1 --erase --yes --serial SIM00001-1", "once it is decommissioned")
	f.succeed("erasure cancel SIM00001-1", "canceled by operator", "was not touched")
	f.succeed("blueprint enable")
	f.succeed("disk expunge SIM00001-1 --erase --reason worn --yes --serial SIM00001-1 --wait --timeout 2m", "done")
	f.succeed("erasure show SIM00001-1 --wait", "erased: overwrite", "worn")
	f.expect(exitConflict, "", "disk expunge SIM00001-2 --erase --reason worn --yes --serial SIM00001-2")
	c, err := (&app{env: f.newEnv("")}).connect(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if metrics, err := c.Metrics(t.Context()); err != nil || !strings.Contains(string(metrics), `muster_erasures{state="erased"} 3`) {
		t.Errorf("the metrics do not count three erased disks: %v", err)
	}

	ca := f.vars["MUSTER_CA"]
	f.vars, f.dial = nil, nil
	f.succeed("erasure verify "+certificate+" --ca "+ca, "is valid")
	f.expect(exitFailed, "", "erasure verify "+f.dir+"/forged.json --ca "+ca, "was altered")
	f.expect(exitUsage, "", "erasure verify "+certificate, "--ca is required")
}
