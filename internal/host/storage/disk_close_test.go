package storage

import (
	"log/slog"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/hardware"
	"muster.internal/internal/testbed"
)

// The disks are in use. File systems in memory stand in for them, so there is no volume to close.
func TestCloseEncryptedDisks(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("mounts file systems, which needs root")
	}
	m, encrypted, plain := &DataDisks{System: hardware.Local(slog.New(slog.DiscardHandler))}, t.TempDir(), t.TempDir()
	for _, dir := range []string{encrypted, plain} {
		if err := unix.Mount("tmpfs", dir, "tmpfs", 0, ""); err != nil {
			testbed.Missing(t, "cannot mount: %v", err)
		}
		defer unix.Unmount(dir, unix.MNT_DETACH)
		f, err := os.Create(dir + "/data")
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()
	}
	owned := []resource.Owned{
		{Ref: resource.NewRef(resource.KindDisk, encrypted), Applied: resource.State{resource.FieldEncrypted: resource.Yes, resource.FieldID: "1"}},
		{Ref: resource.NewRef(resource.KindDisk, plain), Applied: resource.State{resource.FieldID: "2"}},
	}
	for range 2 {
		if err := m.CloseEncryptedDisks(owned); err != nil {
			t.Fatal(err)
		}
	}
	for dir, want := range map[string]bool{encrypted: false, plain: true} {
		if _, err := os.Stat(dir + "/data"); (err == nil) != want {
			t.Errorf("%s: %v", dir, err)
		}
	}
}
