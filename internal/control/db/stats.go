package db

import (
	"time"

	"muster.internal/api"
)

// CommitStats describes one group commit, in which several queued write transactions are committed together.
type CommitStats struct {
	Took    time.Duration // the total duration, including Waited and retries
	Waited  time.Duration // the time spent waiting for the database's write lock
	Retries int           // attempts that were repeated after a conflict with another process
	Failed  bool          // the database failed; a transaction that was merely refused does not count
	// Audited lists the audit entries that were committed. It is valid only during the
	// call of the function that was passed to OnCommit.
	Audited []api.AuditEntry
}

// OnCommit registers f to be called after every group commit, before the callers of Write return. Call
// OnCommit before there are concurrent writes. f must not block.
func (d *DB) OnCommit(f func(CommitStats)) { d.onCommit = f }

// PendingWrites returns the number of write transactions that are queued or running.
func (d *DB) PendingWrites() int { return int(d.writer.pending.Load()) }

// ConnectionsInUse returns the number of busy connections in the read pool. On PostgreSQL
// writes use the same pool, so the count includes the connection that is writing.
func (d *DB) ConnectionsInUse() int { return d.readPool.Stats().InUse }
