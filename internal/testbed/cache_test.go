package testbed

import (
	"errors"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
)

func TestCachedBuildsOnce(t *testing.T) {
	t.Setenv("MUSTER_LAB_CACHE", t.TempDir())
	_, err := Cached("a", nil, func(dir string) error { return errors.Join(os.Mkdir(dir, 0o755), errors.New("broken")) })
	if err == nil {
		t.Error("a failed build was not reported")
	}
	var builds atomic.Int32
	var callers sync.WaitGroup
	for range 8 {
		callers.Go(func() {
			_, err := Cached("a", nil, func(dir string) error {
				builds.Add(1)
				return os.Mkdir(dir, 0o755)
			})
			if err != nil {
				t.Error(err)
			}
		})
	}
	callers.Wait()
	if builds.Load() != 1 {
		t.Errorf("it was built %d times after the failure, want once", builds.Load())
	}
}

func TestDebianRootFollowsItsInputs(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("MUSTER_LAB_CACHE", dir)
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	write := func(name, text string) {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	write("mmdebstrap", "#!/bin/sh\nfor last; do :; done\nmkdir \"$last\"\n")
	seen := map[string]bool{}
	expect := func(isNew bool, release, packages string, options ...string) {
		t.Helper()
		root, err := DebianRoot(release, packages, options...)
		if err != nil {
			t.Fatal(err)
		}
		if seen[root] == isNew {
			t.Errorf("got %s, want a new root: %t", root, isNew)
		}
		seen[root] = true
	}
	expect(true, "bookworm", "a,b")
	expect(false, "bookworm", "b,a,b")
	expect(true, "bookworm", "a,b,c")
	expect(true, "trixie", "a,b")
	hook := "--customize-hook=" + filepath.Join(dir, "hook")
	write("hook", "first")
	expect(true, "trixie", "a,b", hook)
	expect(false, "trixie", "a,b", hook)
	write("hook", "second")
	expect(true, "trixie", "a,b", hook)
}
