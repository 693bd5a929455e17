package fleet

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

// kernelScript is the postinst and postrm of a kernel package. Like Debian's, it builds or deletes the
// initramfs, and updates the boot loader's menu.
const kernelScript = `#!/bin/sh -e
initramfs=/boot/initrd.img-${DPKG_MAINTSCRIPT_PACKAGE#linux-image-}
if [ "$1" = configure ]; then head -c 3M /dev/urandom | gzip -1 >$initramfs; else rm -f $initramfs; fi
mkdir -p /boot/grub
ls /boot | grep -e vmlinuz -e initrd >/boot/grub/grub.cfg
`

// bootLoader makes the agent see a machine that is no container, and has booted its newest kernel.
const bootLoader = `rm -f /run/systemd/container
ls /boot | sed -n s/^vmlinuz-//p | sort -V | tail -1 >/run/release
mount --bind /run/release /proc/sys/kernel/osrelease
`

func testKernel(n int) string { return fmt.Sprintf("linux-image-6.1.0-%d-test", n) }

// offerKernel makes the security archive hold the nth kernel, and a metapackage that depends on it.
func (f *realFleet) offerKernel(n int) {
	image := testKernel(n)
	control := fmt.Sprintf("Version: %d\nArchitecture: all\nMaintainer: nobody\nDescription: a test\n", n)
	trees := f.TempDir()
	for name, text := range map[string]string{
		"meta/DEBIAN/control":   "Package: linux-image-test\nDepends: " + image + "\n" + control,
		"image/DEBIAN/control":  "Package: " + image + "\n" + control,
		"image/DEBIAN/postinst": kernelScript,
		"image/DEBIAN/postrm":   kernelScript,
		"image/boot/vmlinuz-" + strings.TrimPrefix(image, "linux-image-"): strings.Repeat("k", 1<<20),
	} {
		f.mustSucceed(nil, os.MkdirAll(filepath.Dir(filepath.Join(trees, name)), 0o755))
		f.mustSucceed(nil, os.WriteFile(filepath.Join(trees, name), []byte(text), 0o755))
	}
	hosttest.Sh(f.T, fmt.Sprintf(`rm -rf %s/fixes && mkdir %[1]s/fixes && cd %[1]s/fixes && for p in meta image; do
dpkg-deb -Znone -b %s/$p $p.deb >&2; cat %[2]s/$p/DEBIAN/control
printf 'Filename: ./%%s\nSize: %%s\nSHA256: %%s\n\n' $p.deb $(wc -c <$p.deb) $(sha256sum <$p.deb | cut -c-64); done >Packages &&
printf 'Label: Debian-Security\nDate: Thu, 01 Jan 2026 00:00:00 UTC\nSHA256:\n %%s %%s Packages\n' $(sha256sum <Packages | cut -c-64) $(wc -c <Packages) >Release`,
		f.shared, trees))
}

// Twelve kernel updates follow each other on a /boot that has room for three kernels.
func TestKernelUpdatesForReal(t *testing.T) {
	testbed.Part(t, "patching")
	debianRoot(t)
	if !inNamespace(t) {
		return
	}
	f := newRealFleet(t)
	f.offerKernel(1)
	m := f.addMachine(0)
	m.powerOff()
	boot := filepath.Join(m.root, "boot")
	f.mustSucceed(nil, unix.Mount("none", boot, "tmpfs", 0, "size=14m")) // outside the machine, so that it outlasts reboots
	t.Cleanup(func() { unix.Unmount(boot, unix.MNT_DETACH) })
	f.mustSucceed(nil, os.WriteFile(filepath.Join(m.root, "etc/boot-loader"), []byte(bootLoader), 0o644))
	m.powerOn()
	m.mustExec("sh", "-ec", `rm -f /etc/apt/sources.list.d/*; echo 'deb [trusted=yes] copy:/shared/fixes ./' >/etc/apt/sources.list
echo 'APT::Sandbox::User "root";' >/etc/apt/apt.conf.d/sandbox
printf '#!/bin/sh\ngzip -t "$1"\n' >/usr/bin/lsinitramfs; chmod +x /usr/bin/lsinitramfs
mkdir /etc/systemd/system/muster-host.service.d
printf '[Service]\nExecStartPre=/bin/sh -e /etc/boot-loader\n' >/etc/systemd/system/muster-host.service.d/boot.conf
systemctl daemon-reload; apt-get update; apt-get install -y linux-image-test`)
	m.enroll(nil)
	m.awaitState(api.NodeInService)

	patch := func(request api.PatchRequest) api.Rollout {
		t.Helper()
		r, err := f.Admin.PatchNodes(f.Context(), request)
		f.mustSucceed(nil, err)
		f.waitUntil("the patch has ended", func() bool { r = f.rollout(r.ID); return r.State != api.RolloutProgressing })
		return r
	}
	for n := 2; n <= 13; n++ {
		f.offerKernel(n)
		request := api.PatchRequest{NodeIDs: []string{m.node}}
		if n == 4 { // /boot is full, and this request names nothing to remove
			r := patch(request)
			if r.State != api.RolloutHalted || !strings.Contains(r.Reason, "/boot has") || r.Nodes[0].BootID != "" {
				t.Fatalf("got %+v, want a halt for the room in /boot before the drain", r)
			}
			f.mustSucceed(f.Admin.UndoRollout(f.Context(), r.ID, api.RolloutRequest{}))
		}

		var wantRemoved []string
		if n >= 4 {
			wantRemoved = []string{testKernel(n - 3)}
		}
		f.waitUntil(fmt.Sprintf("the preview names %q", wantRemoved), func() bool {
			requests, err := api.Record(f.Context(), func(ctx context.Context) error { _, err := f.Admin.PatchNodes(ctx, request); return err })
			f.mustSucceed(nil, err)
			preview, err := f.Admin.DryRun(f.Context(), api.DryRunRequest{Requests: requests})
			f.mustSucceed(nil, err)
			request.Remove = preview.Impact.Leftovers()
			return slices.Equal(request.Remove[m.node].Kernels, wantRemoved)
		})
		if r := patch(request); r.State != api.RolloutCompleted || r.Nodes[0].Step != api.RebootDone {
			f.logDiagnostics()
			t.Fatalf("the update to kernel %d: %+v", n, r)
		}
	}
	got := strings.Fields(m.mustExec("dpkg-query", "-W", "-f", "${Package} ", "linux-image-6*"))
	if want := []string{testKernel(11), testKernel(12), testKernel(13)}; !slices.Equal(got, want) {
		t.Errorf("got the kernels %q, want %q", got, want)
	}
}
