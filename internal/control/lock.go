package control

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"muster.internal/internal/control/db"
	"muster.internal/internal/sys/flock"
)

// takeLock refuses when another process, or another control plane in this one,
// has the file.
func takeLock(path, what string) (*flock.Lock, error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	l, err := flock.Take(f)
	if errors.Is(err, flock.ErrHeld) {
		by, _ := os.ReadFile(path) // who has it is only a hint
		return nil, fmt.Errorf("another musterd (process %.32s) works with %s: stop it first; "+
			"several control planes share a PostgreSQL store, each with a directory of its own", strings.TrimSpace(string(by)), what)
	} else if err != nil {
		return nil, err
	}
	// The number is only a hint: a full disk is no reason not to start.
	if f.Truncate(0) == nil {
		_, _ = fmt.Fprintln(f, os.Getpid())
	}
	return l, nil
}

// lockAll locks the directory, and the SQLite file when there is one. The
// offline commands do not: SQLite's own locks suffice for one transaction.
func (c *Control) lockAll() error {
	l, err := takeLock(filepath.Join(c.cfg.Dir, "lock"), c.cfg.Dir)
	if err != nil {
		return err
	}
	c.locks = append(c.locks, l)
	url := c.cfg.storeURL()
	if strings.Contains(url, "://") || strings.HasPrefix(url, db.Memory) {
		return nil
	}
	file := strings.TrimPrefix(url, "sqlite:")
	if real, err := filepath.EvalSymlinks(file); err == nil {
		file = real // by whatever name it is opened
	}
	if l, err = takeLock(file+".lock", file); err != nil {
		return err
	}
	c.locks = append(c.locks, l)
	return nil
}
