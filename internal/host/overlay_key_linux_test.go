package host

import (
	"os"
	"path/filepath"
	"testing"
)

func TestOverlayKeyLastsAsLongAsTheCredential(t *testing.T) {
	dir := t.TempDir()
	load := func(apiKey string) string {
		t.Helper()
		key, err := loadOverlayKey(dir, "n1", apiKey)
		if err != nil {
			t.Fatal(err)
		}
		return key.Public
	}
	first := load("a")
	if load("a") != first || load("b") == first {
		t.Error("want the same key for the same credential, and a new one for another")
	}
	if info, err := os.Stat(filepath.Join(dir, overlayKeyFile)); err != nil || info.Mode() != 0o600 {
		t.Errorf("the key's file: %v, %v", info, err)
	}
}
