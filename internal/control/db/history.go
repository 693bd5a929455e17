package db

import (
	"cmp"
	"context"
	"sync"

	"muster.internal/api"
	"muster.internal/internal/proto/checkpoint"
)

var (
	headPositionQuery = Define("audit/position", `SELECT seq, hash FROM audit_head WHERE id = 1`)
	entryHashQuery    = Define("audit/hash", `SELECT hash FROM audit WHERE seq = $1`)
)

// A Position identifies an audit entry and, through the hash chain, all entries before it.
type Position struct {
	Seq  int64
	Hash string
}

// history holds the newest audit position that this process has seen. If the database later lacks that
// entry, the database has gone back in time, as after a restore or a failover to a lagging standby.
// Nothing that the process has cached can be trusted then.
type history struct {
	mu      sync.Mutex
	newest  Position
	sealKey checkpoint.Verifier
	lost    chan struct{} // closed once the database is found to lack an entry that this process has seen
}

func (h *history) position() Position {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.newest
}

func (h *history) advance(p Position) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if p.Seq > h.newest.Seq && h.err() == nil {
		h.newest = p
	}
}

// check returns an error if the audit log, whose last entry is head, lacks the entry given as seen. It
// then closes h.lost, so that every later operation fails too. The caller must call h.position for the
// argument seen before it reads head from the database. In the other order, a concurrent commit could
// put seen ahead of head, which would look like lost entries.
func (h *history) check(from Querier, head, seen Position) error {
	found, err := h.contains(from, head, seen)
	if err != nil {
		return err
	}
	if found {
		return nil
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.err() == nil {
		close(h.lost)
	}
	return h.err()
}

// err returns an error once the database has been found to have gone back in time.
func (h *history) err() error {
	select {
	case <-h.lost:
		p := api.Problemf(api.CodeUnavailable, "the database went back in time while musterd was running; "+
			"nothing was changed: try again when musterd has entered recovery mode")
		p.RetryAfter = 1
		return p
	default:
		return nil
	}
}

// contains reports whether the audit log, whose last entry is head, includes p. Old entries are moved
// to archives, which musterd signs (seals). A position within a correctly signed archive counts as
// included without a comparison of its hash, because musterd had verified that the log lacked no entry
// when it signed the archive.
func (h *history) contains(from Querier, head, p Position) (bool, error) {
	if p.Seq == 0 || p.Seq >= head.Seq {
		return p.Seq == 0 || p == head, nil
	}
	var hash string
	found, err := from.Get(entryHashQuery, []any{p.Seq}, &hash)
	if err != nil {
		return false, err
	}
	if found {
		return hash == p.Hash, nil
	}
	archive, err := FindNewestArchive(from)
	if err != nil {
		return false, err
	}
	h.mu.Lock()
	key := h.sealKey
	h.mu.Unlock()
	isArchived := p.Seq < archive.Last || p == Position{archive.Last, archive.Hash}
	return isArchived && archive.Sealed(key), nil
}

// TrustSeals sets the key that verifies the signatures of audit archives. Until it is called,
// Contains reports false for every archived position.
func (d *DB) TrustSeals(key checkpoint.Verifier) {
	d.history.mu.Lock()
	defer d.history.mu.Unlock()
	d.history.sealKey = key
}

// FindPosition returns the position of the audit log's last entry.
func FindPosition(from Querier) (head Position, err error) {
	_, err = from.Get(headPositionQuery, nil, &head.Seq, &head.Hash)
	return head, err
}

// Position returns the position of the last audit entry. It first verifies that the log still has
// every entry that this process has seen; WentBack describes what happens otherwise.
func (d *DB) Position(ctx context.Context) (head Position, err error) {
	err = d.Read(ctx, "reading the audit log's position", func(r *ReadTx) (err error) {
		seen := d.history.position()
		if head, err = FindPosition(r); err != nil {
			return err
		}
		return d.history.check(r, head, seen)
	})
	if err != nil {
		return head, err
	}
	d.history.advance(head)
	return head, nil
}

// Contains reports whether the audit log includes p.
func (d *DB) Contains(ctx context.Context, p Position) (found bool, err error) {
	err = d.Read(ctx, "finding an audit entry", func(r *ReadTx) error {
		head, err := FindPosition(r)
		if err != nil {
			return err
		}
		found, err = d.history.contains(r, head, p)
		return err
	})
	return found, err
}

// WentBack returns a channel that is closed when Position or a write finds that the database
// has lost changes since it was opened, as after a failover to a lagging replica. From then on
// every operation fails with CodeUnavailable: close the DB, drop all that was read from it, and
// open it again.
func (d *DB) WentBack() <-chan struct{} { return d.history.lost }

// LastSeenPosition returns the newest position in the audit log that this process has read or written.
func (d *DB) LastSeenPosition() Position { return d.history.position() }

// checkUsable returns an error if, since d was opened, the database has gone back in time, was
// migrated by a newer musterd, or was replaced or became unreachable.
func (d *DB) checkUsable() error {
	if err := cmp.Or(d.history.err(), d.Outdated()); err != nil {
		return err
	}
	return d.engine.checkPresent()
}
