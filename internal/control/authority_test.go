package control_test

import (
	"bytes"
	"database/sql"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/control"
	"muster.internal/internal/control/pki"
)

// openAndClose starts a control plane without serving, and returns its CA's fingerprint.
func (p *testServer) openAndClose(cfg control.Config) (string, error) {
	cfg.Now = p.clock
	c, err := control.Open(p.Context(), cfg)
	if err != nil {
		return "", err
	}
	return c.Fingerprint(), c.Close()
}

// keyFiles returns the names and contents of the keys and certificates in a state directory.
func (p *testServer) keyFiles(dir string) (files []string) {
	p.ok(filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		if strings.HasSuffix(path, ".key") || strings.HasSuffix(path, ".pem") {
			b, _ := os.ReadFile(path)
			files = append(files, path, string(b))
		}
		return err
	}))
	return files
}

// wantRefusal checks that start-up fails with the given text and changes no key.
func (p *testServer) wantRefusal(cfg control.Config, text string) {
	p.Helper()
	before := p.keyFiles(cfg.Dir)
	if _, err := p.openAndClose(cfg); err == nil || !strings.Contains(err.Error(), text) {
		p.Errorf("start-up: %v, want an error with %q", err, text)
	}
	if !slices.Equal(before, p.keyFiles(cfg.Dir)) {
		p.Errorf("the start-up that should fail with %q changed a key file", text)
	}
}

// writeOtherCA replaces dir's CA certificate with that of another installation.
func (p *testServer) writeOtherCA(dir string) {
	p.Helper()
	ca, err := pki.NewCA(1, p.clock())
	p.ok(err)
	p.ok(os.WriteFile(filepath.Join(dir, "tls", "ca.pem"), ca.PEM(), 0o644))
}

// stopped closes the control plane and returns the configuration that opens it again.
func (p *testServer) stopped() control.Config {
	p.ok(p.c.Close())
	if p.store == "" {
		return control.Config{Dir: p.dir, Store: filepath.Join(p.dir, "muster.db")}
	}
	return control.Config{Dir: p.dir, Store: p.store}
}

func (p *testServer) execSQL(store, text string) {
	p.Helper()
	driver := "sqlite"
	if p.store != "" {
		driver = "pgx"
	}
	db, err := sql.Open(driver, store)
	p.ok(err)
	defer db.Close()
	_, err = db.Exec(text)
	p.ok(err)
}

func TestReplicaNeedsOnlyTheMasterKey(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		want, ca := p.c.Fingerprint(), p.c.CA()
		cfg := p.stopped()
		cfg.Dir = p.TempDir()
		p.wantRefusal(cfg, "master.key is missing")
		if _, err := control.CreateKey(p.Context(), cfg, api.CreateKeyRequest{Scope: api.ScopeFull}); err == nil || len(p.keyFiles(cfg.Dir)) > 0 {
			p.Errorf("an offline command without the master key: %v", err)
		}
		p.ok(os.WriteFile(filepath.Join(cfg.Dir, "master.key"), bytes.Repeat([]byte("a"), 64), 0o600))
		p.wantRefusal(cfg, "another master key")

		cfg.MasterKeyFile = filepath.Join(p.dir, "master.key")
		if got, err := p.openAndClose(cfg); err != nil || got != want {
			p.Errorf("CA %s, want %s: %v", got, want, err)
		}
		if exported, _, err := control.ReadCA(cfg.Dir); !bytes.Equal(exported, ca) {
			p.Errorf("the exported CA differs: %v", err)
		}

		p.writeOtherCA(cfg.Dir)
		p.wantRefusal(cfg, "but this database's CA is sha256:"+want)
	})
}

func TestDirectoryOfAnInstallationRefusesEmptyDatabase(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	cfg := p.stopped()
	empty, err := migratedSQLite()
	p.ok(err)
	p.ok(os.WriteFile(cfg.Store, empty, 0o600))
	p.wantRefusal(cfg, "the database is empty")
}

func TestReplicasThatStartTogetherAgreeOnOneCA(t *testing.T) {
	t.Parallel()
	p := &testServer{TB: t, store: postgresURL(t), now: time.Now()}
	key := filepath.Join(t.TempDir(), "key")
	p.ok(os.WriteFile(key, bytes.Repeat([]byte("a"), 64), 0o600))
	got := make([]string, 4)
	var wg sync.WaitGroup
	for i := range got {
		wg.Go(func() {
			var err error
			if got[i], err = p.openAndClose(control.Config{Dir: t.TempDir(), Store: p.store, MasterKeyFile: key}); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	if len(slices.Compact(got)) != 1 {
		t.Errorf("CAs: %q", got)
	}
}

// After the master key is lost, clients that trust only the old CA still verify the server.
func TestAdoptedMasterKeyKeepsServerCertificate(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	old := p.c.CA()
	cfg := p.stopped()
	p.ok(os.Remove(filepath.Join(p.dir, "master.key")))
	for _, want := range []bool{true, false} {
		if newCA, err := control.AdoptMasterKey(p.Context(), cfg); err != nil || newCA != want {
			t.Fatalf("new CA: %v, want %v: %v", newCA, want, err)
		}
	}
	p.start()
	c, err := client.New(p.c.URL(), "", client.Trust{CA: old})
	p.ok(err)
	defer c.Close()
	if v := must(p, c.Version); !strings.HasPrefix(v.CA, string(old)) || strings.Count(v.CA, "BEGIN") != 2 {
		t.Errorf("want the old and a new CA:\n%s", v.CA)
	}
}
