package flock

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"
)

// newHeldLock returns a held lock and a function that reopens its file.
func newHeldLock(t *testing.T) (*Lock, func() *os.File) {
	path := filepath.Join(t.TempDir(), "lock")
	open := func() *os.File {
		f, err := os.Create(path)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { f.Close() })
		return f
	}
	l, err := Take(open())
	if err != nil {
		t.Fatal(err)
	}
	return l, open
}

func TestLockIsExclusive(t *testing.T) {
	l, open := newHeldLock(t)
	f := open()
	if _, err := Take(f); !errors.Is(err, ErrHeld) || !errors.Is(f.Close(), os.ErrClosed) {
		t.Fatalf("second Take: %v, or its file was left open", err)
	}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := Wait(ended, open()); !errors.Is(err, ErrHeld) {
		t.Fatalf("Wait with a canceled context: %v", err)
	}
	time.AfterFunc(10*time.Millisecond, func() { l.Close() })
	next, err := Wait(t.Context(), open())
	if err != nil {
		t.Fatal(err)
	}
	next.Close()
	if _, err := Wait(ended, open()); err != nil {
		t.Fatalf("Wait on a free lock: %v", err)
	}
}

func TestCloseUnlocksInheritedDescriptor(t *testing.T) {
	l, open := newHeldLock(t)
	inherited, err := syscall.Dup(int(l.Fd()))
	if err != nil {
		t.Fatal(err)
	}
	defer syscall.Close(inherited)
	l.Close()
	if _, err := Take(open()); err != nil {
		t.Fatal(err)
	}
}

func TestRemoved(t *testing.T) {
	l, _ := newHeldLock(t)
	before := l.Removed()
	if os.Remove(l.Name()); before || !l.Removed() {
		t.Errorf("before %v, after %v", before, l.Removed())
	}
}
