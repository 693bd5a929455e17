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

func TestUserFromDirectoryService(t *testing.T) {
	dir := t.TempDir()
	getent := "#!/bin/sh\n[ \"$3\" = in-ldap ] && echo in-ldap:x:20002:20000::/:/bin/false\n"
	if err := os.WriteFile(filepath.Join(dir, "getent"), []byte(getent), 0o755); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir)
	got, err := lookupUser("in-ldap")
	if err != nil {
		t.Fatal(err)
	}
	if want := (identity{"in-ldap", 20002, 20000}); got != want {
		t.Errorf("got %v, want %v", got, want)
	}
	if _, err := lookupUser("nowhere"); err == nil {
		t.Error("found a user that does not exist")
	}
}
