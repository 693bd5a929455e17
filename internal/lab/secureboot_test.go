package lab

import (
	"errors"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/image"
)

// TestSecureBootInVM takes a machine with Microsoft's keys from empty disks to a connected
// node, through shim and GRUB. Run it with scripts/slow SecureBootInVM.
func TestSecureBootInVM(t *testing.T) {
	unsignedZFS := sync.OnceValues(openZFSImage(t, image.Options{}))
	for _, f := range []Firmware{SecureBoot, SecureBootHTTP} {
		t.Run(string(f), func(t *testing.T) {
			ctx, s := newLabWith(t, 30*time.Minute, f, unsignedZFS)
			m := s.addMachine(t, ctx, 1, f)
			m.CPU, m.MemoryMB = quickCPU, 1024
			cli := func(args ...string) string {
				t.Helper()
				out := must[string](t)(s.CLI(ctx, args...))
				t.Logf("[%.0f s] muster %s\n%s", m.Since().Seconds(), strings.Join(args, " "), out)
				return out
			}
			if err := m.PowerOn(); err != nil {
				t.Fatal(err)
			}
			must[api.Registration](t)(s.Surveyed(ctx, m))
			if out := cli("node", "inventory", m.UUID); !regexp.MustCompile(`secure boot:? +on\n`).MatchString(out) {
				t.Error("the inventory does not show that Secure Boot is on")
			}
			out := cli("boot", "explain", m.MAC)
			for _, want := range []string{"shimx64.efi", "grubx64.efi", "grub.cfg", "script.grub", "is awaiting setup"} {
				if !strings.Contains(out, want) {
					t.Errorf("boot explain does not mention %q", want)
				}
			}
			if strings.Contains(out, "no_such_file") {
				t.Error("boot explain reports a file that shim or GRUB does not need")
			}
			_, err := s.CLI(ctx, "registration", "approve-setup", m.Serial, "--pool", "zfs", "--yes", "--serial", m.Serial)
			if t.Log(err); err == nil || !strings.Contains(err.Error(), "Secure Boot on") {
				t.Fatal("the approval of an OpenZFS pool was not refused because of Secure Boot")
			}
			// Unquoted, GRUB would expand the variable and end the command.
			const arg = "probe=$root;reboot&{a}*"
			cli("boot", "set", m.MAC, "--kernel-arg", arg)
			cli("registration", "approve-setup", m.Serial, "--yes", "--serial", m.Serial, "--compression", "off")
			n := &zfsNode{t: t, ctx: ctx, site: s, machine: m, id: s.linked(t, ctx, m, time.Time{})}
			t.Logf("connected %.0f s after power-on", m.Since().Seconds())
			n.run("lockdown", `
				grep -F '[integrity]' /sys/kernel/security/lockdown
				grep -F ' `+arg+` ' /proc/cmdline
				test ! -e /sys/module/zfs
				systemctl is-system-running --wait || { systemctl --failed; exit 1; }
				modprobe bonding
				if dmesg | grep 'Lockdown: .* is restricted' | grep -v -e hibernation -e 'unsigned module'; then exit 1; fi`)
			cli("node", "inventory", m.UUID)
		})
	}
}

// TestSecureBootWithSiteDHCP boots through a proxy booter, with the address that another
// server assigns. An allowlist makes the booter refuse GRUB's first request, which reports
// the serial number.
func TestSecureBootWithSiteDHCP(t *testing.T) {
	ctx, s := newLabWith(t, 20*time.Minute, SecureBoot, func() (string, error) {
		return image.Build(t.Context(), image.Options{Name: "lab", InitrdOnly: true, Out: t.TempDir(), Cache: labCache(), Args: quickKernelArgs,
			Host: filepath.Join(must[string](t)(builtPrograms()), "muster-host")})
	})
	s.startSiteDHCP(t, ctx, "10.77.0.66")
	if err := s.Booter.Stop(); err != nil {
		t.Fatal(err)
	}
	s.Booter = s.newBooter(s.namespace, "muster-booter", s.Bridge, "--proxy")
	m := s.addMachine(t, ctx, 1, SecureBoot)
	m.CPU, m.Serial = quickCPU, "LAB 1&$x"
	policy := must[api.BootPolicy](t)(s.Operator.BootPolicy(ctx))
	policy.Allow = []api.AllowEntry{{ServiceTag: m.Serial}}
	must[api.BootPolicy](t)(s.Operator.SetBootPolicy(ctx, policy))
	if err := errors.Join(s.Serve(ctx, s.Booter), m.PowerOn()); err != nil {
		t.Fatal(err)
	}
	must[Line](t)(m.WaitFor(ctx, 0, regexp.MustCompile(`nothing to boot yet`)))
	must[api.Registration](t)(s.Surveyed(ctx, m))
	must[Line](t)(m.WaitFor(ctx, 0, regexp.MustCompile(`network up: 10\.77\.0\.2\d\d/24`)))
}
