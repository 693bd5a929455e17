package control

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"muster.internal/internal/control/db"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/dirowner"
)

// tlsDir returns the directory with the server certificate and a copy of the CA certificate. The CA itself
// is stored in the database, so the copy shows which database the state directory belongs to.
func (c Config) tlsDir() string { return filepath.Join(c.Dir, "tls") }

// MasterKeyName is the name of the master key's file, in the state directory or among
// systemd's credentials.
const MasterKeyName = "master.key"

func (c Config) keyFile() string {
	if c.MasterKeyFile != "" {
		return c.MasterKeyFile
	}
	return filepath.Join(c.Dir, MasterKeyName)
}

// withFile calls f, which uses the given file, from within dirowner.As. Root keeps its own rights for a file outside the
// state directory, such as the source of a systemd credential.
func (c Config) withFile(path string, f func() error) error {
	dir, dirErr := filepath.Abs(c.Dir)
	file, fileErr := filepath.Abs(path)
	if err := errors.Join(dirErr, fileErr); err != nil {
		return err
	}
	if strings.HasPrefix(file, dir+"/") {
		return f()
	}
	return dirowner.AsRoot(f)
}

func (c Config) readMasterKeys() (masters [][]byte, err error) {
	err = c.withFile(c.keyFile(), func() (err error) {
		masters, err = keys.ReadMasterKeys(c.keyFile())
		return err
	})
	return masters, err
}

// expectsMasterKey reports whether the state directory has been used with a database before. That database
// has a master key, so a database without one must be the wrong database.
func (c Config) expectsMasterKey() bool {
	_, err := os.Stat(filepath.Join(c.tlsDir(), pki.CertificateFile))
	return err == nil
}

// openStore opens the database with the master key. It creates a missing key file only if
// the database has no master key yet, and cfg does not name a key file of its own.
func openStore(ctx context.Context, cfg Config, o store.Options) (*store.Store, error) {
	// Refuse a directory with an unfinished restore, unless this call is part of the restore.
	if err := checkRestored(cfg.Dir); err != nil && !o.Importing {
		return nil, err
	}
	if db.IsMissingFile(cfg.storeURL()) && cfg.expectsMasterKey() { // opening would create the file
		return nil, keys.ErrUnusedDatabase(cfg.tlsDir())
	}
	path := cfg.keyFile()
	createdKey := false
	o.URL = cfg.storeURL()
	o.LoadMasterKeys = func(databaseHasKey bool) ([][]byte, error) {
		if !databaseHasKey && cfg.expectsMasterKey() {
			return nil, keys.ErrUnusedDatabase(cfg.tlsDir())
		}
		masters, err := cfg.readMasterKeys()
		if !errors.Is(err, fs.ErrNotExist) {
			return masters, err
		}
		switch {
		case databaseHasKey:
			return nil, fmt.Errorf("%s is missing, and the database is encrypted with it; %s", path, store.MasterKeyAdvice)
		case cfg.MasterKeyFile != "":
			return nil, fmt.Errorf("%s is missing; create it with: (umask 077; openssl rand -hex 32 >%[1]s)", path)
		}
		createdKey = true
		if err := keys.CreateMasterKey(path); err != nil {
			return nil, err
		}
		return keys.ReadMasterKeys(path)
	}
	s, err := store.Open(ctx, o, selfhost.Guard{})
	if errors.Is(err, store.ErrWrongMasterKey) {
		if createdKey { // another replica registered its own new key first, so this key is useless
			os.Remove(path)
		}
		err = fmt.Errorf("%s: %w", path, err)
	}
	return s, err
}

// RotateMasterKey switches the database to the newest key in the master key file, and encrypts
// every stored value with it. It works while replicas run, and resumes an interrupted rotation.
func RotateMasterKey(ctx context.Context, cfg Config) (done store.Reencrypted, err error) {
	path := cfg.keyFile()
	err = withDatabase(ctx, cfg, func(f *Features) error {
		// The new key must not be lost in a power failure.
		if err := cfg.withFile(path, func() error { return syncFile(path) }); err != nil {
			return err
		}
		unfinished, err := f.Core.ProposeMasterKey(ctx, time.Now(), Local)
		if errors.Is(err, store.ErrNoNewMasterKey) {
			return fmt.Errorf("%w in %s, and no rotation is unfinished; to start one, add a key with: openssl rand -hex 32 >>%[2]s", err, path)
		}
		if err != nil {
			return err
		}
		if !unfinished { // an interrupted rotation has already switched keys, and needs only the re-encryption
			// Give the running replicas time to report that they lack the new key.
			if err := ctxtime.Sleep(ctx, keys.ObjectionTime); err != nil {
				return err
			}
			if err := f.Core.SwitchMasterKey(ctx, time.Now(), Local); err != nil {
				return err
			}
		}
		if done, err = f.Core.Reencrypt(ctx, time.Now, Local); err != nil {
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
	f.Sync() // the error is ignored: this fails on read-only file systems, which have nothing to flush
	return f.Close()
}
