package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/internal/testbed"
)

// TestSmartOSHowTo runs the page's muster commands on a simulated machine. The commands for the
// machine itself need SmartOS.
func TestSmartOSHowTo(t *testing.T) {
	t.Parallel()
	blocks := testbed.Page{Text: readText(t, "../../docs/how-to/set-up-smartos.md")}.Blocks("sh")
	f := newTestFleet(t, 1)
	for _, dir := range []string{"platform/i86pc/kernel/amd64", "platform/i86pc/amd64"} {
		if err := os.MkdirAll(filepath.Join(f.dir, dir), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	f.writeFile("platform/i86pc/kernel/amd64/unix", "\x7fELF 1")
	f.writeFile("platform/i86pc/amd64/boot_archive", "archive")
	local := strings.NewReplacer("muster ", "", "platform.tgz", filepath.Join(f.dir, "platform"), "./smartos", filepath.Join(f.dir, "smartos"), "8CX2P53", "SIM00001")
	follow := func(block string) {
		for line := range strings.Lines(block) {
			f.expect(exitOK, "SIM00001\n", local.Replace(strings.TrimSpace(line)))
		}
	}
	follow(blocks[0])
	f.eventually("registration ls", "SIM00001")
	_, address := f.dev.BMC(1)
	f.succeed("bmc confirm SIM00001 --yes --username admin --address " + address + " --password-file " + f.dev.BMCPasswordFile())
	f.succeed("power cycle SIM00001 --yes")
	f.eventually("registration approve-setup --dry-run SIM00001", `(?s)c1t0d0`)
	follow(blocks[1])
	f.eventually("boot explain SIM00001", "SmartOS has no muster-host")
}
