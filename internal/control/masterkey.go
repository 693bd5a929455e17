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
	"time"

	"github.com/coreos/go-systemd/v22/daemon"

	"muster.internal/internal/control/db"
	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/store"
	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/ctxtime"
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

// expectsMasterKey reports whether the state directory belongs to a database that has recorded
// its master key.
func (c Config) expectsMasterKey() bool {
	_, err := os.Stat(filepath.Join(c.tlsDir(), pki.CertificateFile))
	return err == nil
}

// openFleet opens the database with the master key. It creates a key only in the state
// directory, and only for a database that has none.
func openFleet(ctx context.Context, cfg Config, o store.Options) (f *fleet.Fleet, err error) {
	if err := checkRestored(cfg.Dir); err != nil && !o.Importing {
		return nil, err
	}
	if db.IsMissingFile(cfg.storeURL()) && cfg.expectsMasterKey() { // opening would create the file
		return nil, errUnusedDatabase(cfg.tlsDir())
	}
	path, created := cfg.masterKeyFile(), false
	o.URL = cfg.storeURL()
	o.LoadMasterKeys = func(databaseHasKey bool) ([][]byte, error) {
		if !databaseHasKey && cfg.expectsMasterKey() {
			return nil, errUnusedDatabase(cfg.tlsDir())
		}
		switch keys, err := readMasterKeys(path); {
		case !errors.Is(err, fs.ErrNotExist):
			return keys, err
		case databaseHasKey:
			return nil, fmt.Errorf("%s is missing, and the database is encrypted with it; %s", path, store.MasterKeyAdvice)
		case cfg.MasterKeyFile != "":
			return nil, fmt.Errorf("%s is missing; create it with: (umask 077; openssl rand -hex 32 >%[1]s)", path)
		}
		created = true
		if err := createMasterKey(path); err != nil {
			return nil, err
		}
		return readMasterKeys(path)
	}
	f, err = fleet.Open(ctx, o)
	if errors.Is(err, store.ErrWrongMasterKey) {
		if created { // another replica was first
			os.Remove(path)
		}
		err = fmt.Errorf("%s: %w", path, err)
	}
	return f, err
}

// createMasterKey creates a master key at path, unless there is one.
func createMasterKey(path string) error {
	key := make([]byte, 32)
	rand.Read(key)
	// If several processes create a key at once, the first to hard-link its file
	// into place wins.
	fresh := path + "." + rand.Text()
	defer os.Remove(fresh)
	if err := atomicfile.Replace(fresh, []byte(hex.EncodeToString(key)+"\n"), 0o600); err != nil {
		return err
	}
	if err := os.Link(fresh, path); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(path))
}

// readMasterKeys returns the keys in a file, which has one on each line. There is more than one
// only around a rotation.
func readMasterKeys(path string) (keys [][]byte, err error) {
	b, err := textfile.From(os.ReadFile(path))
	if err != nil {
		return nil, err
	}
	for i, line := range strings.Split(strings.TrimSpace(string(b)), "\n") {
		key, err := hex.DecodeString(strings.TrimSpace(line))
		if err != nil || len(key) != 32 {
			return nil, fmt.Errorf("line %d of %s is not a master key of 64 hex digits; correct it, or restore the file from your backup", i+1, path)
		}
		keys = append(keys, key)
	}
	return keys, nil
}

// objectionTime is how long running replicas have to report that they lack a proposed key.
const objectionTime = 3 * tickInterval

// RotateMasterKey switches the database to the newest key in the master key file, and encrypts
// every stored value with it. It works while replicas run, and resumes an interrupted rotation.
func RotateMasterKey(ctx context.Context, cfg Config) (done store.Reencrypted, err error) {
	path := cfg.masterKeyFile()
	if err := syncFile(path); err != nil { // the new key must not be lost in a power failure
		return done, err
	}
	err = withDatabase(ctx, cfg, func(s *fleet.Fleet) error {
		unfinished, err := s.ProposeMasterKey(ctx, time.Now(), Local)
		if errors.Is(err, store.ErrNoNewMasterKey) {
			return fmt.Errorf("%w in %s, and no rotation is unfinished; to start one, add a key with: openssl rand -hex 32 >>%[2]s", err, path)
		}
		if err == nil && !unfinished {
			if err = ctxtime.Sleep(ctx, objectionTime); err == nil {
				err = s.SwitchMasterKey(ctx, time.Now(), Local)
			}
		}
		if err != nil {
			return err
		}
		if done, err = s.Reencrypt(ctx, time.Now, Local); err != nil {
			return fmt.Errorf("the rotation is unfinished: %w; keep both keys, and run this command again", err)
		}
		return nil
	})
	return done, err
}

func syncFile(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	f.Sync() // fails on read-only file systems, which have nothing to write
	return f.Close()
}

// RefreshKeys follows rotations that other processes perform. A running control plane calls it
// every second.
func (c *Control) RefreshKeys(ctx context.Context) error {
	host, _ := os.Hostname()
	if err := c.store.RefreshKeyring(ctx, c.now(), fmt.Sprintf("on %s (%s)", host, c.cfg.Listen)); err != nil {
		return err
	}
	return c.refreshAuthority(ctx)
}

// watchKeys calls RefreshKeys until ctx ends. It logs a problem once, not at every attempt.
func (c *Control) watchKeys(ctx context.Context) {
	var logged string
	c.runEveryTick(ctx, func(ctx context.Context) error {
		if err := c.RefreshKeys(ctx); err == nil {
			logged = ""
			// A watchdog restarts a replica that has lost its database or lacks the key. The
			// module's unit then fetches both again.
			_, _ = daemon.SdNotify(false, daemon.SdNotifyWatchdog)
		} else if err.Error() != logged {
			logged = err.Error()
			return err
		}
		return nil
	}, "cannot refresh the master key and the CA; will retry")
}
