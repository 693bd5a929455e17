package cli

import (
	"context"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/dev"
)

// TestQuirkHowTo runs the commands of docs/how-to/troubleshoot-boot.md.
func TestQuirkHowTo(t *testing.T) {
	t.Parallel()
	hardware := sim.Hardware(2) // UEFI firmware
	f := newTestFleet(t, 1, func(c *dev.Config) { c.Hardware = func(int) *sim.Machine { return hardware } })
	nic := hardware.MACs[0]
	f.vars["NIC"] = nic
	f.eventually("boot explain "+nic, "HTTP initrd")
	blocks := readPage(t, "how-to/troubleshoot-boot.md").Blocks("sh")
	wants := []string{"Recent requests", "now:  serves loader", "name=plain-offer,mac=" + nic + ",client=pxe,drop-option=60,drop-option=43", "admits"}
	if len(blocks) != len(wants) {
		t.Fatalf("the page has %d commands, want %d", len(blocks), len(wants))
	}
	for i, want := range wants {
		out := f.shell(blocks[i])
		if !strings.Contains(out, want) {
			t.Fatalf("%s: no %q in\n%s", blocks[i], want, out)
		}
		if stored := strings.Contains(f.succeed("policy show"), "plain-offer"); stored != (i == 2) {
			t.Fatalf("after %s the quirk is stored: %v", blocks[i], stored)
		}
		if i == 2 {
			f.succeed("boot replay "+nic, `quirk\s+plain-offer\s+\(drop-option=60,drop-option=43\)`)
			f.succeed("audit ls --subject boot-policy --output json", `"drop_options"`)
			dir := filepath.Join(f.dir, "export")
			f.succeed("export --dir " + dir)
			f.succeed("policy set --rm-quirk plain-offer")
			f.succeed("apply --yes -f "+filepath.Join(dir, "boot-policy.yaml"), "quirks")
		}
	}
	f.expect(exitUsage, "", "policy set --quirk name=a,drop=60", "unknown key")
	f.expect(exitUsage, "", "policy set --rm-quirk gpxe", "built in")
	for quirk, warns := range map[string]bool{"name=a,broadcast=true": true, "name=a,mac=00:25:90,broadcast=true": false, "name=gpxe": false} {
		if code, _, stderr := f.runCommand("", "policy set --quirk "+quirk); code != exitOK || strings.Contains(stderr, "applies to every machine") != warns {
			t.Errorf("%s: exit code %d: %s", quirk, code, stderr)
		}
	}
	for _, command := range []string{"policy set", "boot replay " + nic} {
		if code, _, stderr := f.runCommand("", command+" --quirk name=nak,set-option=53:hex:06"); code == exitOK || !strings.Contains(stderr, "cannot set option 53") {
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
	f := newTestFleet(t, 1, func(c *dev.Config) {
		c.Intercept = func(s api.BooterService) api.BooterService { return rejectedSurvey{s, &repeat} }
	})
	const cause = `(?s)disk\s+survey\s+failed.*made-up\s+fault`
	for _, command := range []string{"registration ls", "registration show SIM00001", "status", "explain machine SIM00001", "boot explain SIM00001"} {
		f.eventually(command, cause)
	}
	f.eventually("machine ls", "survey_failed")
	if _, _, stderr := f.runCommand("", "registration approve-setup --dry-run SIM00001"); !strings.Contains(stderr, "made-up fault") {
		t.Errorf("approve-setup does not name the cause: %s", stderr)
	}
	if err := (*repeat.Load())(); err != nil {
		t.Fatal(err)
	}
	f.succeed("boot explain SIM00001", "is awaiting setup")
}
