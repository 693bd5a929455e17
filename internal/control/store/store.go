// Package store keeps muster's state in SQL: an embedded SQLite file by default, or
// PostgreSQL when several replicas share it. The same SQL runs on both.
//
// A change and its audit entry are written in one transaction. The audit sequence is
// also the change feed: it has no gaps and follows commit order. Heartbeats and
// repeated sightings are not audited.
//
// The store does not decide which transitions are allowed. It loads a machine, applies
// the event with package lifecycle, and writes the difference as a conditional update.
// It never reads the clock, since time is an argument. It never stores a secret in the
// clear: secrets that are only verified are hashed, and those that must be read back
// are encrypted with the master key.
package store

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
)

// Options configures a store.
type Options struct {
	// URL is postgres://… (or postgresql://…), the path of a SQLite file, or
	// memory:NAME.
	URL string
	// MasterKey is 32 bytes. It encrypts stored secrets and declarations, and keys the
	// hash of claim codes. Losing it loses only those.
	MasterKey []byte
	// Dice is the source of randomness for secrets and IDs. If nil, crypto/rand is
	// used.
	Dice io.Reader
	// Log receives the error causes that are hidden from callers. If nil, they are
	// discarded.
	Log *slog.Logger

	anyMaster bool // skip verifying the master key
}

// Store is an open database. It is safe for concurrent use.
type Store struct {
	*DB
	vault vault

	dice   io.Reader
	diceMu sync.Mutex

	seen seen
	// target caches the most recent target blueprint.
	target atomic.Pointer[api.Blueprint]

	chance chance
}

// Open opens the store, creating and migrating it as needed.
func Open(ctx context.Context, o Options) (*Store, error) {
	v, err := newVault(o.MasterKey)
	if err != nil {
		return nil, err
	}
	d, err := openDB(ctx, o.URL, o.Log)
	if err != nil {
		return nil, err
	}
	s := &Store{DB: d, vault: v, dice: o.Dice}
	if s.dice == nil {
		s.dice = rand.Reader
	}
	if !o.anyMaster {
		if err := s.knowMaster(ctx, markOf(o.MasterKey)); err != nil {
			return nil, errors.Join(fmt.Errorf("open the store: %w", err), s.Close())
		}
	}
	if err := s.knowMachines(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("open the store: %w", err), s.Close())
	}
	return s, nil
}

// A tx is a write transaction with access to the machine aggregate.
type tx struct {
	*dbTx
	s *Store

	adopted []api.Node // nodes created in this transaction
}

// write runs f in a transaction and returns once it is durable. f may run more
// than once, so it must assign its results rather than accumulate them.
func (s *Store) write(ctx context.Context, name string, now time.Time, by api.Caller, f func(*tx) error) error {
	return s.DB.write(ctx, name, now, by, func(inner *dbTx) error {
		t := &tx{dbTx: inner, s: s}
		if err := f(t); err != nil {
			return err
		}
		return t.warnOfFirmware()
	})
}
