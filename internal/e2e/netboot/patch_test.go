package netboot

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/lab"
	"muster.internal/internal/testbed"
)

// TestKernelPatchInVM updates the kernel of a cloud image from Debian's security archive. GRUB starts
// the old kernel once more, which must halt the rollout.
func TestKernelPatchInVM(t *testing.T) {
	testbed.Part(t, "vm-patch-kernel")
	l := newCloudLabWith(t, lab.BIOS, "trixie", "outdated")
	startRouter(t, l.ctx, l.Segment)
	policy := must[api.BootPolicy](t)(l.Operator.BootPolicy(l.ctx))
	policy.Networks[0].Gateway = routerIP
	must[api.BootPolicy](t)(l.Operator.SetBootPolicy(l.ctx, policy))
	l.run("rollout", "budget", "set", "--min-healthy", "0s")
	id := l.install("cloud1", "--disks", l.m.DiskSerial(0))
	l.expect("echo nameserver "+routerIP+" | sudo tee /etc/resolv.conf && sudo grub-editenv - set 'next_entry=1>1'", ``)
	old := strings.TrimSpace(l.expect("uname -r", `deb13`))

	var s api.NodeSoftware
	await := func(what string, isSo func() bool) {
		t.Helper()
		if err := l.Until(l.ctx, what, func() (_ bool, err error) {
			s, err = l.Operator.NodeSoftware(l.ctx, id)
			return err == nil && (isSo() || s.RefreshError != ""), err
		}); err != nil || !isSo() {
			t.Fatalf("while waiting until %s: %v: %+v", what, err, s.SoftwareSummary)
		}
		l.run("machine", "software", id)
	}
	l.run("machine", "config", "report", id, "--now")
	await("the lists are refreshed", func() bool { return !s.RefreshedAt.IsZero() && s.UpdatesChecked })
	find := func(isIt func(api.PackageUpdate) bool) string {
		i := slices.IndexFunc(s.Updates, func(u api.PackageUpdate) bool { return strings.HasPrefix(u.Name, "linux-image-") && isIt(u) })
		if i < 0 || s.NeedsReboot() || s.Kernel != old {
			t.Fatalf("want kernel %s with a security update, and no need for a reboot", old)
		}
		return strings.TrimPrefix(s.Updates[i].Name, "linux-image-")
	}
	find(func(u api.PackageUpdate) bool { return u.Installed != "" && u.Security })
	updated := find(func(u api.PackageUpdate) bool { return u.Installed == "" })

	out, err := l.CLI(l.ctx, "machine", "patch", id, "--yes", "--wait", "--timeout", "1h")
	if t.Log(out, err); !strings.Contains(fmt.Sprint(err), "returned with kernel "+old+" instead of "+updated) {
		t.Fatalf("the old kernel did not halt the rollout%s", l.m.Tail())
	}
	onlyKernel := []string{"kernel " + updated + " is installed"}
	await("it needs a reboot for its kernel alone", func() bool { return s.Kernel == old && slices.Equal(s.RebootReasons, onlyKernel) })
	rollout := regexp.MustCompile(`rollout (\S+) will`).FindStringSubmatch(out)[1]
	l.run("rollout", "resume", rollout, "--wait", "--timeout", "1h")
	l.run("rollout", "status", rollout)
	l.expect("uname -r", `^`+regexp.QuoteMeta(updated)+`\n`)
	await("it is up to date", func() bool { return s.Kernel == updated && s.Property("security_updates") == "no" && !s.NeedsReboot() })

	l.run("machine", "patch", id, "--yes", "--wait", "--timeout", "1h")
	l.expect("cat /proc/sys/kernel/random/boot_id", `^`+s.BootID+`\n`)
}
