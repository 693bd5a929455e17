// Package db runs the control plane's SQL transactions: on an embedded SQLite file
// by default, or on PostgreSQL when several control planes share a database. The
// same SQL text serves both.
//
// All writes of a process go through one writer, which commits concurrent
// transactions together. A change and its audit entry are written in one transaction. The audit
// log is also the change feed, which other components follow: its sequence numbers have no gaps and
// follow commit order. On PostgreSQL, the writers of all replicas take turns on one lock, so that two
// of them never try to append the next audit entry at once.
package db

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
)

// A DB is an open, migrated database. It is safe for concurrent use.
type DB struct {
	engine    engine
	writePool *sql.DB // on PostgreSQL, the same pool as readPool
	readPool  *sql.DB
	writer    *groupWriter
	log       *slog.Logger

	readers         chan struct{}     // see acquireReader
	reservedReaders chan struct{}     // see WithPriority
	maxReadTime     time.Duration     // MaxReadTime, except in tests
	readStmts       sync.Map          // *Query to *sql.Stmt, prepared on readPool
	lastWriteFailed atomic.Bool       // see Ping
	newerSchema     atomic.Int64      // see Outdated
	feed, commits   *notifier         // see Changed and Committed
	changes         atomic.Uint64     // see ChangeCount
	onCommit        func(CommitStats) // see OnCommit
	jobTimeout      time.Duration     // tests shorten it

	history history

	fault func(c *sql.Conn, point string) error // see InjectFault
}

// Open opens the database at url, creating and migrating it as needed. It refuses a schema that
// this program does not know. See ParseLocation for the forms of url.
// The logger receives the details of failures that the returned errors omit. It may be nil.
func Open(ctx context.Context, url string, log *slog.Logger) (*DB, error) {
	return open(ctx, url, log, openMigrating)
}

// OpenCurrent is like Open, but returns an *OlderSchemaError instead of migrating an existing
// database. A migration would stop the replicas of older versions that still use the database.
func OpenCurrent(ctx context.Context, url string, log *slog.Logger) (*DB, error) {
	return open(ctx, url, log, openCurrent)
}

// OpenImported is like Open, but accepts a database between Import and FinishImport. Only the process
// that is restoring the database may use it.
func OpenImported(ctx context.Context, url string, log *slog.Logger) (*DB, error) {
	return open(ctx, url, log, openImporting)
}

type openMode int

const (
	openMigrating openMode = iota
	openCurrent
	openImporting
)

func open(ctx context.Context, url string, log *slog.Logger, mode openMode) (*DB, error) {
	d, err := openPools(ctx, url, log)
	if err != nil {
		return nil, fmt.Errorf("open the store: %w", err)
	}
	if err := d.checkOpenable(ctx, mode); err != nil {
		d.closePools()
		return nil, fmt.Errorf("open the store: %w", err)
	}
	if err := migrate(ctx, d.writePool, d.engine); err != nil {
		d.closePools()
		return nil, fmt.Errorf("migrate the store: %w", err)
	}
	d.writer = newGroupWriter(d)
	return d, nil
}

// openPools selects the engine for url and connects, without migrating.
func openPools(ctx context.Context, url string, log *slog.Logger) (d *DB, err error) {
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	at, err := ParseLocation(url)
	if err != nil {
		return nil, err
	}
	d = &DB{
		engine:          &sqlite{},
		log:             log,
		feed:            newNotifier(),
		commits:         newNotifier(),
		history:         history{lost: make(chan struct{})},
		jobTimeout:      jobTimeout,
		maxReadTime:     MaxReadTime,
		reservedReaders: make(chan struct{}, ReservedReaders),
	}
	readers := sqliteReaders
	if at.postgres != nil {
		d.engine = &postgres{log: log}
		readers = max(int(at.postgres.MaxConns)-1, 1) // the writer keeps a connection of the same pool
		at.postgres.MaxConns = int32(readers + 1 + ReservedReaders)
	}
	d.readers = make(chan struct{}, readers)
	d.writePool, d.readPool, err = d.engine.open(ctx, at)
	if err != nil && d.IsDiskFull() {
		err = fmt.Errorf("%w; its disk is full: delete files there until df shows available space", err)
	}
	return d, err
}

// Shared reports whether other processes may write to the same database.
func (d *DB) Shared() bool { return d.engine.isShared() }

// ChangeCount returns the number of commits by this process that changed more
// than bookkeeping, such as last-seen times and webhook deliveries.
func (d *DB) ChangeCount() uint64 { return d.changes.Load() }

// Close waits for running transactions and closes the store.
func (d *DB) Close() error {
	d.writer.close()
	return d.closePools()
}

func (d *DB) closePools() error {
	err := d.writePool.Close()
	if d.readPool != d.writePool {
		err = errors.Join(err, d.readPool.Close())
	}
	return errors.Join(err, d.engine.close())
}

// Ping checks that the database responds, and that no newer replica has migrated it to a schema that
// this program does not know. If the last write failed, Ping also checks that writing works again.
func (d *DB) Ping(ctx context.Context) error {
	err := d.Read(ctx, "ping", func(r *ReadTx) error {
		if err := d.checkSchema(r); err != nil {
			return err
		}
		_, err := r.Get(HeadSeqQuery, nil, new(int64))
		return err
	})
	if err != nil {
		return err
	}
	if !d.lastWriteFailed.Load() {
		return nil
	}
	return d.Write(ctx, "ping", time.Time{}, api.SystemCaller, func(t *Tx) error {
		_, err := t.Exec(touchHeadQuery)
		return err
	})
}

var touchHeadQuery = Define("audit/touch", `UPDATE audit_head SET seq = seq WHERE id = 1`)
