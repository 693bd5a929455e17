package shipped

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// WireGuard's default of 1420 needs a network that carries 1500 bytes or fragments.
func TestOverlayFitsNarrowNetworks(t *testing.T) {
	dir := t.TempDir()
	for _, program := range []string{"ip", "ss", "nft", "wg", "cat", "grep", "systemd-notify"} {
		stub := "#!/bin/sh\necho " + program + ` "$@" >>` + dir + "/calls\n"
		if err := os.WriteFile(filepath.Join(dir, program), []byte(stub), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	cmd := exec.Command("/bin/sh", "wireguard/tunnel.sh", "run")
	cmd.Env = []string{"PATH=" + dir, "OVERLAY_NETWORK=10.213.0.0/16", "OVERLAY_ADDRESS=10.213.0.1", "OVERLAY_PORT=51820"}
	out, _ := cmd.CombinedOutput() // The script fails after its start, because there is no link to watch.
	calls, err := os.ReadFile(dir + "/calls")
	if err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(string(calls), "ip link set dev muster-wg mtu 1280 up\nsystemd-notify --ready") {
		t.Errorf("the link was not brought up with an MTU of 1280:\n%s%s", calls, out)
	}
}
