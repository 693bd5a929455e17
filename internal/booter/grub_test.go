package booter

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/internal/domain/boot"
)

func TestSignedChain(t *testing.T) {
	b, cfg := startServing(t)
	for _, name := range boot.SignedLoaders() {
		if err := os.WriteFile(filepath.Join(cfg.IPXE, name), []byte(name), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if b.loaders.refresh(); !b.status().SignedLoaders {
		t.Error("the status does not report the signed loaders")
	}
	root := fmt.Sprintf("http://127.0.0.1:%d", b.Ports().HTTP)
	if got := httpGet(t, root+"/boot/52-54-00-77-00-01//grubx64.efi", http.StatusOK); got != "grubx64.efi" {
		t.Errorf("GRUB = %q", got)
	}
	config, err := tftpGet(t, b, boot.GRUBConfigPath, 1024, 0)
	if err != nil || string(config) != httpGet(t, root+boot.GRUBConfigPath, http.StatusOK) || strings.Contains(string(config), cfg.BusPassword) {
		t.Errorf("grub.cfg by TFTP: %v\n%s", err, config)
	}
	if got := httpGet(t, root+"/boot/52:54:00:77:00:01/script.grub?uuid=&cpu=x86_64&serial=", http.StatusOK); !strings.Contains(got, "'muster.mode=node'") {
		t.Errorf("a node's script:\n%s", got)
	}
	// GRUB runs even the body of an error.
	got := httpGet(t, root+"/boot/52:54:00:77:00:03/script.grub", http.StatusNotFound)
	if !strings.HasPrefix(got, "echo 'muster: ") || !strings.HasSuffix(got, "'\n") || !strings.Contains(got, "decommissioned") {
		t.Errorf("a refusal is not a script that prints the reason: %s", got)
	}
}

// After HTTP boot, GRUB asks for the size of every file first. That is not a download.
func TestHEADIsTracedAsSizeProbe(t *testing.T) {
	t.Parallel()
	s := newSegment(t, nil)
	s.request(ownAddress, "HEAD", boot.GRUBConfigPath)
	s.expectStep(mac(1), "HTTP grub.cfg served aborted", "")
}
