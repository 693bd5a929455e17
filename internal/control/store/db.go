package store

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
)

// A DB is an open, migrated database. It is safe for concurrent use.
type DB struct {
	engine engine
	writer *sql.DB // on PostgreSQL, the same pool as reader
	reader *sql.DB
	lane   *lane
	log    *slog.Logger

	reads   sync.Map    // *Query to *sql.Stmt, prepared on reader
	sick    atomic.Bool // the last write failed
	feed    *ring
	changes atomic.Uint64 // see ChangeCount

	fault func(c *sql.Conn, point string) error // see InjectFault
}

// openDB opens the database at url, creating and migrating it as needed. The url
// is postgres://… (or postgresql://…), the path of a SQLite file, or memory:NAME.
// log receives the causes that errors do not reveal to callers; it may be nil.
func openDB(ctx context.Context, url string, log *slog.Logger) (*DB, error) {
	d, err := openPools(ctx, url)
	if err != nil {
		return nil, fmt.Errorf("open the store: %w", err)
	}
	if log != nil {
		d.log = log
	}
	if err := migrate(ctx, d.writer, d.engine); err != nil {
		d.closePools()
		return nil, fmt.Errorf("migrate the store: %w", err)
	}
	d.lane = newLane(d)
	return d, nil
}

// openPools selects the engine for url and connects, without migrating.
func openPools(ctx context.Context, url string) (d *DB, err error) {
	d = &DB{engine: &sqlite{}, log: slog.New(slog.DiscardHandler), feed: newRing()}
	if strings.HasPrefix(url, "postgres://") || strings.HasPrefix(url, "postgresql://") {
		d.engine = &postgres{}
	}
	d.writer, d.reader, err = d.engine.open(ctx, url)
	return d, err
}

// Shared reports whether other processes may write to the same database.
func (d *DB) Shared() bool { return d.engine.shared() }

// ChangeCount returns the number of commits by this process that changed more
// than last-seen times.
func (d *DB) ChangeCount() uint64 { return d.changes.Load() }

// Close waits for running transactions and closes the store.
func (d *DB) Close() error {
	d.lane.close()
	return d.closePools()
}

func (d *DB) closePools() error {
	err := d.writer.Close()
	if d.reader != d.writer {
		err = errors.Join(err, d.reader.Close())
	}
	return errors.Join(err, d.engine.close())
}

// Ping checks that the database responds and, if the last write failed, that it is
// writable again.
func (d *DB) Ping(ctx context.Context) error {
	if err := d.read(ctx, "ping", func(r *reading) error {
		var n int64
		_, err := r.get(headSeq, nil, &n)
		return err
	}); err != nil || !d.sick.Load() {
		return err
	}
	return d.write(ctx, "ping", time.Time{}, api.SystemCaller, func(t *dbTx) error {
		_, err := t.exec(touchHead)
		return err
	})
}

var touchHead = define("audit/touch", `UPDATE audit_head SET seq = seq WHERE id = 1`)
