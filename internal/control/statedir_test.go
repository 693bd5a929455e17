package control

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/keys"
)

// A second control plane on the same directory or SQLite file fails with an error that
// names the first, and can start once the first has stopped.
func TestStateDirectoryIsLocked(t *testing.T) {
	dir, db := t.TempDir(), filepath.Join(migratedDir(t), "muster.db")
	open := func(dir, store string) (*Control, error) {
		return Open(t.Context(), Config{Dir: dir, Store: store, Listen: "127.0.0.1:0"})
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
	var open []*Control
	for range 4 {
		wg.Go(func() {
			c, err := Open(context.Background(), Config{Dir: dir, Listen: "127.0.0.1:0"})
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
	first, err := ReadFirstLogin(dir)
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

// loadMasterKey returns the first master key at path, after creating it if it is missing.
func loadMasterKey(path string) ([]byte, error) {
	if err := keys.CreateMasterKey(path); err != nil {
		return nil, err
	}
	keys, err := keys.ReadMasterKeys(path)
	if err != nil {
		return nil, err
	}
	return keys[0], nil
}

// musterd and its offline commands may create the master key concurrently.
func TestConcurrentMasterKeyCreation(t *testing.T) {
	path := filepath.Join(t.TempDir(), "master.key")
	keys := make([]string, 16)
	var wg sync.WaitGroup
	for i := range keys {
		wg.Go(func() {
			k, err := loadMasterKey(path)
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
	a, err := loadMasterKey(path)
	if err != nil {
		t.Fatal(err)
	}
	b, err := loadMasterKey(path)
	if err != nil || string(a) != string(b) || len(a) != 32 {
		t.Errorf("%x %x %v", a, b, err)
	}
	if err := os.WriteFile(path, []byte("cut sh"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := loadMasterKey(path); err == nil {
		t.Error("a damaged master key was accepted")
	}
}

func TestServiceAccountDefaultsToPackagedDirectory(t *testing.T) {
	packaged, owner := t.TempDir(), os.Geteuid()
	if owner == 0 {
		owner = 999
		if err := os.Chown(packaged, owner, -1); err != nil {
			t.Fatal(err)
		}
	}
	for uid, want := range map[int]bool{0: true, owner: true, owner + 1: false} {
		if got := defaultDir(packaged, uid); (got == packaged) != want {
			t.Errorf("user %d: got %s", uid, got)
		}
	}
}
