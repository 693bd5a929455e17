// Package store keeps muster's state in SQL: an embedded SQLite file by
// default, PostgreSQL when several control planes share it. One text of SQL
// serves both.
//
// Exported methods own their transaction; lower-case functions take the open
// one. A change, its audit entry and its position in the change feed are one
// transaction, and the audit's sequence is the feed's: gapless, in commit
// order. Heartbeats and sightings of what is known stay out of it.
//
// The store never decides what may happen to a machine: it loads what package
// lifecycle looks at, applies the event, and writes the difference as a
// conditional update. It never reads the clock (time is an argument) and never
// keeps a secret in the clear: what can be asked for again is hashed, what
// must be read again is encrypted with the master key.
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

// Options say where the store is and what it works with.
type Options struct {
	// URL is postgres://… (or postgresql://…), the path of a SQLite file, or
	// memory:NAME.
	URL string
	// MasterKey (32 bytes) encrypts ticket keys and keys the hash of claim
	// codes. Losing it loses those, and nothing else.
	MasterKey []byte
	// Dice is where secrets and ids come from; nil means crypto/rand.
	Dice io.Reader
	// Log hears the causes that callers are not told; nil discards them.
	Log *slog.Logger

	anyMaster bool // do not compare the master key
}

// A Store is open until Close. Its methods may be called from any goroutine.
type Store struct {
	*DB
	vault vault

	dice   io.Reader
	diceMu sync.Mutex

	seen seen
	// target is the blueprint that was the target last, decoded.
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
