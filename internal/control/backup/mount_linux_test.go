package backup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestMountedFileSystemIsRecordedOnce(t *testing.T) {
	state := t.TempDir()
	for _, dir := range []string{"/proc", "/proc/self", "/"} {
		if err := RecordMount(state, dir); err != nil {
			t.Fatal(err)
		}
		if err := CheckMounted(state, dir); err != nil {
			t.Error(err)
		}
	}
	if text, _ := os.ReadFile(filepath.Join(state, mountsFile)); string(text) != "/proc\n" {
		t.Errorf("recorded %q", text)
	}
}

func TestUnmountedDestinationIsRefused(t *testing.T) {
	state, share := t.TempDir(), t.TempDir()
	if err := os.WriteFile(filepath.Join(state, mountsFile), []byte(share+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for dir, wantRefusal := range map[string]bool{share: true, share + "/daily": true, share + "2": false} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			t.Fatal(err)
		}
		err := CheckMounted(state, dir)
		if refused := err != nil && strings.Contains(err.Error(), "not mounted"); refused != wantRefusal {
			t.Errorf("%s: %v", dir, err)
		}
	}
}
