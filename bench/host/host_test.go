//go:build linux

package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	"muster.internal/api/resource"
)

// The baseline list and the declaration describe the same state, and the baseline
// repairs drift.
func TestFloorAndDeclaration(t *testing.T) {
	w := workload{dir: t.TempDir(), files: 20, directories: 3}
	list := filepath.Join(w.dir, "list")
	if err := os.WriteFile(list, []byte(w.floorList()), 0o600); err != nil {
		t.Fatal(err)
	}
	root := w.toolDir("floor")
	for _, content := range []string{"", "drift"} {
		if content != "" {
			if err := os.WriteFile(w.filePath(root, 3), []byte(content), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if err := runFloor(list); err != nil && !os.IsNotExist(err) { // not every machine has dpkg
			t.Fatal(err)
		}
		if err := w.checkFiles(root); err != nil {
			t.Error(err)
		}
	}
	d, err := resource.Parse("declaration", []byte(w.declaration()))
	if err != nil || !json.Valid([]byte(w.declaration())) {
		t.Fatal(err)
	}
	if n := len(d.Resources); n != 1+3+20+len(packages) {
		t.Errorf("%d resources", n)
	}
}
