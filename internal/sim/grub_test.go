package sim

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"
)

func TestSecureBoot(t *testing.T) {
	f := newFirmware(UEFI)
	f.SecureBoot, f.Serial = true, "8CX 2P $(x)\r\nHost: y"
	if _, err := f.Run(t.Context(), newEnrollingSegment()); err == nil || !strings.Contains(err.Error(), "Secure Boot rejects") {
		t.Errorf("booting iPXE: %v", err)
	}

	const arg = "a=$root;reboot;{b}#"
	s := newEnrollingSegment()
	s.signed, s.rec.KernelArgs = true, []string{arg}
	b, err := f.Run(t.Context(), s)
	if err != nil || string(b.Kernel) != "KERNEL" || string(b.Initrd) != "INITRD" || !slices.Contains(b.Args, arg) || !slices.Contains(b.Args, "muster.ip=10.77.0.101/24") {
		t.Fatalf("booted %+v, %v\n%s", b, err, strings.Join(s.console, "\n"))
	}
	if all := strings.Join(s.requests, "\n"); !strings.Contains(all, "script.grub?uuid="+f.UUID+"&cpu=x86_64&serial=8CX%202P%20$(x)\n") || s.slept != 3*time.Second {
		t.Errorf("slept %v and requested:\n%s", s.slept, all)
	}

	s.image.Variants[0].Args, s.slept = []string{"destroy_zpools"}, 0 // no script can be rendered
	if _, err := f.Run(t.Context(), s); !errors.Is(err, errReboot) || s.slept != time.Minute {
		t.Errorf("without a script: %v after %v, want a reboot after a minute", err, s.slept)
	}
}
