package cli_test

import (
	"context"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/dev"
)

// TestQuirkHowTo runs the commands of docs/how-to/troubleshoot-boot.md.
func TestQuirkHowTo(t *testing.T) {
	t.Parallel()
	hardware := sim.Hardware(2) // UEFI firmware
	f := clitest.Start(t, 1, func(c *dev.Config) { c.Hardware = func(int) *sim.Machine { return hardware } })
	nic := hardware.MACs[0]
	f.Vars["NIC"] = nic
	f.Eventually("boot explain "+nic, "HTTP initrd")
	blocks := clitest.ReadPage(t, "how-to/troubleshoot-boot.md").Blocks("sh")
	wants := []string{"Recent requests", "now:  serves loader", "name=plain-offer,mac=" + nic + ",client=pxe,drop-option=60,drop-option=43", "admits"}
	if len(blocks) != len(wants) {
		t.Fatalf("the page has %d commands, want %d", len(blocks), len(wants))
	}
	for i, want := range wants {
		out := f.Shell(blocks[i])
		if !strings.Contains(out, want) {
			t.Fatalf("%s: no %q in\n%s", blocks[i], want, out)
		}
		if stored := strings.Contains(f.Succeed("boot policy show"), "plain-offer"); stored != (i == 2) {
			t.Fatalf("after %s the quirk is stored: %v", blocks[i], stored)
		}
		if i == 2 {
			f.Succeed("boot replay "+nic, `quirk\s+plain-offer\s+\(drop-option=60,drop-option=43\)`)
			f.Succeed("audit ls --subject boot-policy --output json", `"drop_options"`)
			dir := filepath.Join(f.Dir, "export")
			f.Succeed("export --dir " + dir)
			f.Succeed("boot policy set --rm-quirk plain-offer")
			f.Succeed("apply --yes -f "+filepath.Join(dir, "boot-policy.yaml"), "quirks")
		}
	}
	f.Expect(cmdutil.ExitUsage, "", "boot policy set --quirk name=a,drop=60", "unknown key")
	f.Expect(cmdutil.ExitUsage, "", "boot policy set --rm-quirk gpxe", "built in")
	for quirk, warns := range map[string]bool{"name=a,broadcast=true": true, "name=a,mac=00:25:90,broadcast=true": false, "name=gpxe": false} {
		if code, _, stderr := f.Run("", "boot policy set --quirk "+quirk); code != cmdutil.ExitOK || strings.Contains(stderr, "applies to every machine") != warns {
			t.Errorf("%s: exit code %d: %s", quirk, code, stderr)
		}
	}
	for _, command := range []string{"boot policy set", "boot replay " + nic} {
		if code, _, stderr := f.Run("", command+" --quirk name=nak,set-option=53:hex:06"); code == cmdutil.ExitOK || !strings.Contains(stderr, "cannot set option 53") {
			t.Errorf("%s: exit code %d: %s", command, code, stderr)
		}
	}
}

// A rejectedSurvey makes the control plane reject surveys that found disks.
type rejectedSurvey struct {
	api.BooterService
	repeat *atomic.Pointer[func() error] // repeats the rejected survey
}

func (r rejectedSurvey) Survey(ctx context.Context, uuid string, s api.Survey) error {
	if s.Error != "" {
		return r.BooterService.Survey(ctx, uuid, s)
	}
	r.repeat.Store(new(func() error { return r.BooterService.Survey(ctx, uuid, s) }))
	return api.Invalid("disks", "a made-up fault")
}

func TestFailedSurveyIsShown(t *testing.T) {
	t.Parallel()
	var repeat atomic.Pointer[func() error]
	f := clitest.Start(t, 1, func(c *dev.Config) {
		c.Intercept = func(s api.BooterService) api.BooterService { return rejectedSurvey{s, &repeat} }
	})
	const cause = `(?s)disk\s+survey\s+failed.*made-up\s+fault`
	for _, command := range []string{"machine show SIM00001", "status", "machine explain SIM00001", "boot explain SIM00001"} {
		f.Eventually(command, cause)
	}
	f.Eventually("machine ls", `failed \(disk survey failed\)`)
	if _, _, stderr := f.Run("", "machine approve --dry-run SIM00001"); !strings.Contains(stderr, "made-up fault") {
		t.Errorf("approve-setup does not name the cause: %s", stderr)
	}
	if err := (*repeat.Load())(); err != nil {
		t.Fatal(err)
	}
	f.Succeed("boot explain SIM00001", "is awaiting setup")
}
