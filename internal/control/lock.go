package control

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"muster.internal/internal/sys/flock"
	"muster.internal/internal/sys/regularfile"
)

// takeLock locks the file at path. It fails if another process, or another Control in this process,
// holds the lock. That error quotes lockedName, which names the directory or file that the lock
// protects.
func takeLock(path, lockedName string) (*flock.Lock, error) {
	f, err := regularfile.Open(path, os.O_CREATE|os.O_RDWR)
	if err != nil {
		return nil, err
	}
	l, err := flock.Take(f)
	if errors.Is(err, flock.ErrHeld) {
		pid, _ := regularfile.Read(path) // the PID is only informational
		return nil, fmt.Errorf("another musterd (process %.32s) is using %s; stop it first. "+
			"To run several replicas, use a shared PostgreSQL store and a separate directory for each", strings.TrimSpace(string(pid)), lockedName)
	} else if err != nil {
		return nil, err
	}
	// The PID is only informational, so a full disk does not prevent startup.
	if f.Truncate(0) == nil {
		_, _ = fmt.Fprintln(f, os.Getpid())
	}
	return l, nil
}

// lockAll locks the state directory and the SQLite file, if there is one, against a second musterd.
// Commands that open the database without starting a server do not take these locks, because SQLite's
// own locking suffices for their single transaction.
func (c *Control) lockAll() error {
	l, err := takeLock(filepath.Join(c.cfg.Dir, "lock"), c.cfg.Dir)
	if err != nil {
		return err
	}
	c.locks = append(c.locks, l)
	file := c.cfg.storeLocation().File
	if file == "" {
		return nil
	}
	if real, err := filepath.EvalSymlinks(file); err == nil {
		file = real // use one lock for all symlinks to the file
	}
	if l, err = takeLock(file+".lock", file); err != nil {
		return err
	}
	c.locks = append(c.locks, l)
	return nil
}
