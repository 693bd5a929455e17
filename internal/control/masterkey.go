package control

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/atomicfile"
)

// MasterKeyName is the name of the master key's file, in the state directory or among
// systemd's credentials.
const MasterKeyName = "master.key"

func (c Config) masterKeyFile() string {
	if c.MasterKeyFile != "" {
		return c.MasterKeyFile
	}
	return filepath.Join(c.Dir, MasterKeyName)
}

// openFleet opens the database with the master key, which it also returns. It creates a key
// only in the state directory, and only for a database that has none.
func openFleet(ctx context.Context, cfg Config, o store.Options) (f *fleet.Fleet, master []byte, err error) {
	path, created := cfg.masterKeyFile(), false
	o.URL = cfg.storeURL()
	o.LoadMasterKey = func(databaseHasKey bool) (_ []byte, err error) {
		if _, err := os.Stat(filepath.Join(cfg.tlsDir(), pki.CertificateFile)); err == nil && !databaseHasKey {
			if _, err := os.Stat(filepath.Join(cfg.tlsDir(), pki.KeyFile)); err != nil { // the oldest databases do not record their key
				return nil, errUnusedDatabase(cfg.tlsDir())
			}
		}
		switch master, err = readMasterKey(path); {
		case !errors.Is(err, fs.ErrNotExist):
		case databaseHasKey:
			err = fmt.Errorf("%s is missing, and the database is encrypted with it; %s", path, store.MasterKeyAdvice)
		case cfg.MasterKeyFile != "":
			err = fmt.Errorf("%s is missing; create it with: (umask 077; openssl rand -hex 32 >%[1]s)", path)
		default:
			created = true
			master, err = loadMasterKey(path)
		}
		return master, err
	}
	f, err = fleet.Open(ctx, o)
	if errors.Is(err, store.ErrWrongMasterKey) {
		if created { // another replica was first
			os.Remove(path)
		}
		err = fmt.Errorf("%s: %w", path, err)
	}
	return f, master, err
}

// loadMasterKey reads the master key at path, after creating it if it is missing.
func loadMasterKey(path string) ([]byte, error) {
	if key, err := readMasterKey(path); !errors.Is(err, fs.ErrNotExist) {
		return key, err
	}
	key := make([]byte, 32)
	rand.Read(key)
	// If several processes create a key at once, the first to hard-link its file
	// into place wins.
	fresh := path + "." + rand.Text()
	defer os.Remove(fresh)
	if err := atomicfile.Replace(fresh, []byte(hex.EncodeToString(key)+"\n"), 0o600); err != nil {
		return nil, err
	}
	if err := os.Link(fresh, path); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}
	if err := atomicfile.SyncDir(filepath.Dir(path)); err != nil {
		return nil, err
	}
	return readMasterKey(path)
}

func readMasterKey(path string) ([]byte, error) {
	b, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	key, err := hex.DecodeString(strings.TrimSpace(string(b)))
	if err != nil || len(key) != 32 {
		return nil, fmt.Errorf("%s does not contain a master key of 64 hex digits; restore it from your backup", path)
	}
	return key, nil
}
