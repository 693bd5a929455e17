package controlplane_test

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/statedir"
)

// A second control plane on the same directory or SQLite file fails with an error that
// names the first, and can start once the first has stopped.
func TestStateDirectoryIsLocked(t *testing.T) {
	dir, db := t.TempDir(), filepath.Join(MigratedDir(t), "muster.db")
	open := func(dir, store string) (*control.Control, error) {
		return control.Open(t.Context(), control.Config{Dir: dir, Store: store, Listen: "127.0.0.1:0"})
	}
	first, err := open(dir, db)
	if err != nil {
		t.Fatal(err)
	}
	if c, err := open(dir, ""); err == nil || !strings.Contains(err.Error(), "another musterd (process ") {
		t.Errorf("the same directory: %v %v", c, err)
	}
	if c, err := open(t.TempDir(), "sqlite:"+db); err == nil || !strings.Contains(err.Error(), db) {
		t.Errorf("the same file: %v %v", c, err)
	}
	link := filepath.Join(t.TempDir(), "link.db")
	if err := os.Symlink(db, link); err != nil {
		t.Fatal(err)
	}
	if c, err := open(t.TempDir(), link); err == nil || !strings.Contains(err.Error(), "another musterd (process ") {
		t.Errorf("the same file by another name: %v %v", c, err)
	}
	if err := first.Close(); err != nil {
		t.Fatal(err)
	}
	second, err := open(dir, db)
	if err != nil {
		t.Fatalf("after the first was closed: %v", err)
	}
	second.Close()
}

// Of several concurrent first starts, exactly one succeeds.
func TestConcurrentFirstStart(t *testing.T) {
	dir := t.TempDir()
	var wg sync.WaitGroup
	var mu sync.Mutex
	var open []*control.Control
	for range 4 {
		wg.Go(func() {
			c, err := control.Open(context.Background(), control.Config{Dir: dir, Listen: "127.0.0.1:0"})
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				open = append(open, c)
			}
		})
	}
	wg.Wait()
	if len(open) != 1 {
		t.Fatalf("%d control planes are open, want 1", len(open))
	}
	first, err := statedir.ReadFirstLogin(dir)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := open[0].As(api.Caller{}).Login(t.Context(), api.Login{Name: first.Operator, Password: first.Password}); err != nil {
		t.Errorf("the first-login password does not work: %v", err)
	}
	for _, c := range open {
		c.Close()
	}
}

// musterd and its offline commands may create the master key concurrently.
func TestConcurrentMasterKeyCreation(t *testing.T) {
	path := filepath.Join(t.TempDir(), "master.key")
	keys := make([]string, 16)
	var wg sync.WaitGroup
	for i := range keys {
		wg.Go(func() {
			k, err := LoadMasterKey(path)
			if err != nil {
				t.Error(err)
			}
			keys[i] = string(k)
		})
	}
	wg.Wait()
	for _, k := range keys {
		if len(k) != 32 || k != keys[0] {
			t.Fatal("concurrent calls returned different keys")
		}
	}
}

func TestMasterKey(t *testing.T) {
	path := filepath.Join(t.TempDir(), "master.key")
	a, err := LoadMasterKey(path)
	if err != nil {
		t.Fatal(err)
	}
	b, err := LoadMasterKey(path)
	if err != nil || string(a) != string(b) || len(a) != 32 {
		t.Errorf("%x %x %v", a, b, err)
	}
	if err := os.WriteFile(path, []byte("cut sh"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := LoadMasterKey(path); err == nil {
		t.Error("a damaged master key was accepted")
	}
}
