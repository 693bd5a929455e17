// Package store reads and writes a machine's related rows as one unit (the type Machine), and the other
// rows that several feature packages change in one transaction. SQL that only one feature uses is in
// that feature's package. A function that takes a Tx or a db.Querier works inside the caller's
// transaction.
//
// The store does not decide what may happen to a machine. Tx.LoadMachine reads the
// state that package lifecycle needs, Machine.Transition applies an event, and
// Tx.SaveMachine writes the difference as conditional updates.
//
// The store never reads the clock; time is an argument. It never saves a secret in
// plain text: secrets that only need verifying are hashed, and those that must be
// read again are encrypted with the master key.
package store

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/proto/checkpoint"
)

// Options configures a store.
type Options struct {
	// URL names the database; see db.ParseLocation.
	URL string
	// MasterKey is 32 bytes. It encrypts stored secrets, declarations and the CA's key, and
	// keys the hash of approval codes.
	MasterKey []byte
	// LoadMasterKeys, if set, replaces MasterKey. It returns one or more keys, oldest first. It
	// is called once the database is open, and again whenever the database needs a key that has not
	// been loaded.
	LoadMasterKeys func(databaseHasKey bool) ([][]byte, error)
	// Rand is the source of randomness for secrets and IDs. If nil, crypto/rand is
	// used.
	Rand io.Reader
	// Log receives the error causes that are hidden from callers. If nil, they are
	// discarded.
	Log *slog.Logger
	// InitialBudget is the disruption budget until an operator sets one.
	InitialBudget api.Budget

	// AuditLimiter limits the audit entries of machines, maintainers and anonymous clients. It may be nil.
	AuditLimiter *ratelimit.AuditLimiter

	// Self identifies the musterd replica that opens the store. It is zero for other users of the store.
	Self Self

	Importing          bool // the caller is restoring the database; see db.Import
	KeepSchema         bool // refuse an older schema instead of migrating it; see db.OpenCurrent
	SkipMasterKeyCheck bool // skip verifying the master key
}

// Store is an open database. It is safe for concurrent use.
type Store struct {
	*db.DB
	Vault *Vault
	// Signer signs checkpoints of the audit log. It is nil with Options.SkipMasterKeyCheck.
	Signer *checkpoint.Signer
	// QuorumKey signs each new configuration (epoch) of a trust quorum, a group of nodes that together
	// unlock their encrypted disks. It is nil with Options.SkipMasterKeyCheck.
	QuorumKey ed25519.PrivateKey

	InitialBudget api.Budget // see Options
	Self          Self
	ControlPlane  ControlPlaneGuard
	// ReadPlannerInput returns the planner's input as it is in t, with the given target blueprint. Package planning sets it.
	ReadPlannerInput func(t *Tx, target *api.Blueprint) (planner.Input, error)

	auditLimiter *ratelimit.AuditLimiter

	rand   io.Reader
	randMu sync.Mutex

	passed atomic.Pointer[passedTime] // a time that is known to have passed, in case the clock jumps back; see CredentialTime

	Seen LastSeenBuffer
	// CachedTarget caches the most recent target blueprint.
	CachedTarget   atomic.Pointer[api.Blueprint]
	decodingTarget sync.Mutex
}

// Open opens the store, creating and migrating it as needed.
func Open(ctx context.Context, o Options, guard ControlPlaneGuard) (*Store, error) {
	open := db.Open
	if o.Importing {
		open = db.OpenImported
	} else if o.KeepSchema {
		open = db.OpenCurrent
	}
	d, err := open(ctx, o.URL, o.Log)
	if err != nil {
		return nil, err
	}
	s := &Store{DB: d, rand: o.Rand, InitialBudget: o.InitialBudget, Self: o.Self, ControlPlane: guard, auditLimiter: o.AuditLimiter}
	if s.rand == nil {
		s.rand = rand.Reader
	}
	if err := s.openVault(ctx, o); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

// A Tx is a write transaction that can also load and save a Machine.
type Tx struct {
	*db.Tx
	Store *Store
	// Booter is the booter on whose behalf the transaction runs, or nil.
	Booter *Booter

	ring     *keyring   // the master keys, cached by the method keyring
	newNodes []api.Node // nodes created in this transaction
	loaded   *Machine   // the last result of LoadMachine, or nil

	auditLimit auditLimit

	collectDiff func(api.ObjectChange) // nil outside a dry run; see ShowChange
}

// Write runs f in a transaction and returns once it is durable. f may run more
// than once, so it must assign its results rather than accumulate them. The transaction
// also records the request's idempotency key; see IdempotencyKey.Bind.
func (s *Store) Write(ctx context.Context, name string, now time.Time, by api.Caller, f func(*Tx) error) error {
	var t *Tx
	err := s.DB.Write(ctx, name, now, by, func(inner *db.Tx) error {
		t = &Tx{Tx: inner, Store: s}
		t.collectDiff, _ = ctx.Value(diffKey{}).(func(api.ObjectChange))
		if by.IsMachine() || by.Role == api.Maintainer {
			t.LimitAudit()
		}
		// If the caller is a booter, check inside the transaction that it still exists. Otherwise a
		// request that was authenticated before the booter's removal could undo that removal.
		booter, err := FindCallingBooter(t, by)
		if err != nil {
			return err
		}
		t.Booter = booter
		changeErr := t.writeOnce(ctx, withRequestAudit(name, guarded(ctx, f)))
		// A missing master key may be the cause of changeErr, so it is reported first.
		if err := t.checkUnreadableIsLost(); err != nil {
			return err
		}
		if changeErr != nil {
			return changeErr
		}
		if err := t.auditFirmwareWarnings(); err != nil {
			return err
		}
		if err := t.restateDiskConditions(); err != nil {
			return err
		}
		return t.checkAuditBudget()
	})
	if err != nil {
		return err
	}
	t.spendAuditBudget()
	return nil
}

type guardContextKey struct{}

// WithGuard returns a context in which Store.Write fails if the function guard returns an error. guard
// runs in the same transaction and sees the state before the change. It is for checks that compare the
// database with something that the caller has learned outside the transaction.
func WithGuard(ctx context.Context, guard func(*Tx) error) context.Context {
	return context.WithValue(ctx, guardContextKey{}, guard)
}

// guarded wraps f with the guard that WithGuard has put in ctx, if any.
func guarded(ctx context.Context, f func(*Tx) error) func(*Tx) error {
	guard, _ := ctx.Value(guardContextKey{}).(func(*Tx) error)
	if guard == nil {
		return f
	}
	return func(t *Tx) error {
		refusal := guard(t)
		// f's own error takes precedence, because the write would still fail if the guard were satisfied.
		if err := f(t); err != nil {
			return err
		}
		return refusal
	}
}
