package host

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"muster.internal/internal/host/hardware"
	"muster.internal/internal/testbed"
)

func TestHotPluggedDiskIsNoticed(t *testing.T) {
	t.Parallel()
	sys := t.TempDir()
	block, outside := filepath.Join(sys, "block"), filepath.Join(sys, "sdb")
	if err := errors.Join(os.Mkdir(block, 0o755), os.MkdirAll(outside+"/device", 0o755), os.WriteFile(outside+"/size", []byte("2048"), 0o644)); err != nil {
		t.Fatal(err)
	}
	var w diskWatcher
	woken := make(chan struct{}, 1)
	w.start(t.Context(), &hardware.System{Sys: os.DirFS(sys), Proc: os.DirFS(sys), Root: sys, Dev: sys}, func() { notify(woken) }, func() {}, block)
	for _, move := range [][2]string{{outside, block + "/sdb"}, {block + "/sdb", outside}} {
		if err := os.Rename(move[0], move[1]); err != nil {
			t.Fatal(err)
		}
		for timeout := time.After(testbed.Patience); !w.changed.Swap(false); {
			select {
			case <-woken: // possibly by a verdict
			case <-timeout:
				t.Fatalf("the move to %s was not noticed", move[1])
			}
		}
	}
}

func TestPollNoticesChangeWithoutAnEvent(t *testing.T) {
	t.Parallel()
	sys := t.TempDir()
	var w diskWatcher
	woken := make(chan struct{}, 1)
	w.start(t.Context(), &hardware.System{Sys: os.DirFS(sys), Proc: os.DirFS(sys), Root: sys, Dev: sys}, func() { notify(woken) }, func() {})
	if err := errors.Join(os.MkdirAll(sys+"/block/sdb/device", 0o755), os.WriteFile(sys+"/block/sdb/size", []byte("2048"), 0o644)); err != nil {
		t.Fatal(err)
	}
	w.pollIfDue(minStoragePollInterval)
	for timeout := time.After(testbed.Patience); !w.changed.Load(); {
		select {
		case <-woken:
		case <-timeout:
			t.Fatal("the new disk was not noticed")
		}
	}
}
