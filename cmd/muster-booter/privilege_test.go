package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestDirectoryOfAnotherUser(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "booter")
	if err := os.MkdirAll(filepath.Join(dir, "blobs"), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := makeDir(dir, identity{name: "booter", uid: os.Geteuid()}); err != nil {
		t.Errorf("its own directory: %v", err)
	}
	err := makeDir(dir, identity{name: "booter", uid: os.Geteuid() + 1})
	if err == nil {
		t.Fatal("another user's private directory was accepted")
	}
	if want := "chown -R booter: " + dir; !strings.Contains(err.Error(), want) {
		t.Errorf("got %q, want the remedy %q", err, want)
	}
}
