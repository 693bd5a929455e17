package main

import (
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

func TestCommandsOfRootLeaveFilesToTheService(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	t.Parallel()
	const service = 4321
	newServiceDir := func() string {
		dir := t.TempDir()
		check(t, os.Chown(dir, service, service))
		return dir
	}
	wantOwners := func(command, dir string) {
		check(t, filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
			check(t, err)
			want := uint32(service)
			if info.Name() == "private" {
				want = 0
			}
			if got := info.Sys().(*syscall.Stat_t).Uid; got != want {
				t.Errorf("after %s, %s belongs to user %d, want %d", command, path, got, want)
			}
			return nil
		}))
	}
	recipient, identity := newBackupKey(t)
	archive, dir := filepath.Join(t.TempDir(), "archive"), newServiceDir()
	wantRun(t, 0, "Wrote", "backup", "--dir", newStateDir(t), "--recipient", recipient, archive)
	wantRun(t, 0, "Restored", "restore", "--dir", dir, "--identity", identity, archive)
	wantOwners("restore", dir)

	check(t, os.WriteFile(filepath.Join(dir, "private"), nil, 0o600))
	check(t, os.Remove(filepath.Join(dir, "master.key")))
	wantRun(t, 0, "", "adopt-master-key", "--dir", dir)
	wantOwners("adopt-master-key", dir)

	dir = newServiceDir()
	wantRun(t, 0, "", "key", "create", "--scope", "metrics", "--dir", dir)
	wantOwners("key create", dir)
}
