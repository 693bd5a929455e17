package explain

import (
	"fmt"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
)

func TestSignedChain(t *testing.T) {
	shim, grub := step(590, "TFTP", "shimx64.efi", "loader", "done"), step(580, "TFTP", "grubx64.efi", "loader", "done")
	config, script := step(570, "TFTP", "grub.cfg", "start", "done"), step(560, "HTTP", "script.grub", "script", "done")
	kernel, initrd := step(550, "HTTP", "kernel", "file", "done"), step(540, "HTTP", "initrd", "file", "done")
	size := step(550, "HTTP", "kernel", "file", "aborted")
	paused := step(500, "DHCP", "DISCOVER", "loader", "")
	paused.Serve, paused.Reason = false, boot.Looping.String()
	for name, c := range map[string]struct {
		steps         []api.BootStep
		cause, advice string
	}{
		"iPXE is rejected":         {[]api.BootStep{step(590, "TFTP", "snponly.efi", "loader", "done")}, "loader_silent", "muster-booter loaders"},
		"the same after HTTP boot": {[]api.BootStep{step(590, "HTTP", "snponly.efi", "loader", "done")}, "loader_silent", "muster-booter loaders"},
		"shim is rejected":         {[]api.BootStep{shim}, "loader_silent", "Microsoft's UEFI CA"},
		"GRUB is rejected":         {[]api.BootStep{shim, grub}, "loader_silent", "shim has revoked this GRUB"},
		"HTTP is blocked":          {[]api.BootStep{shim, grub, config}, "script_unasked", "TCP port 80"},
		"the script stops":         {[]api.BootStep{shim, grub, config, script}, "script_silent", "The GRUB screen"},
		"the kernel is rejected":   {[]api.BootStep{shim, grub, config, script, size, kernel, script, size, kernel}, "kernel_rejected", "bad shim signature"},
		"the booter then pauses":   {[]api.BootStep{shim, grub, config, script, kernel, script, kernel, paused}, "kernel_rejected", "bad shim signature"},
		"the size is asked first":  {[]api.BootStep{shim, grub, config, script, size, kernel}, "no_announce", ""},
		"a slow download":          {[]api.BootStep{config, script, kernel, step(540, "HTTP", "initrd", "file", "")}, "", "Follow its progress"},
		"a retry succeeds":         {[]api.BootStep{config, script, kernel, script, kernel, initrd}, "no_announce", ""},
	} {
		policy := api.DefaultBootPolicy()
		policy.AutoEnroll = true
		x := Boot(Evidence{Now: noon, Record: api.BootRecord{MAC: "52:54:00:77:00:01", State: api.Enrolling}, Policy: policy,
			Traces: []api.BootTrace{{Booter: "b1", Steps: c.steps}}, Image: func(string) *api.Image { return nil }})
		if advice := fmt.Sprint(x.Advice); x.Cause != c.cause || !strings.Contains(advice, c.advice) {
			t.Errorf("%s: cause %s, want %s and advice with %q: %s", name, x.Cause, c.cause, c.advice, advice)
		}
	}
	x := Boot(Evidence{Now: noon, Record: api.BootRecord{MAC: "52:54:00:77:00:01", State: api.Enrolling},
		Traces: []api.BootTrace{{Booter: "b1", Steps: []api.BootStep{shim, grub, config, script, script, paused}}}})
	if advice := fmt.Sprint(x.Advice); x.Verdict != api.BootLoop || strings.Contains(advice, "revoked") {
		t.Errorf("a loop in a GRUB that runs: %s, %s", x.Verdict, advice)
	}
}
