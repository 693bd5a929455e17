package db

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/sys/diskspace"
)

// When the disk of a SQLite database is full, the writer commits only essential transactions: those
// that a person needs to regain control. It frees space for them by deleting pieces of a ballast,
// which is a directory of filler files beside the database (the "emergency room").

const (
	// tightBelow is the free space, in bytes, below which the write-ahead log is reused after every
	// commit instead of growing to its usual 16 MiB.
	tightBelow = 32 << 20
	// logHeadroom is the number of bytes that are preallocated beyond the end of the write-ahead log.
	// Filler files (the ballast) alone are not enough: on ext4, root can fill the disk so far that deleting a file
	// gives other users no space.
	logHeadroom = 1 << 20
	// maxFullAttempts limits the attempts to commit one batch on a full disk. Several are needed,
	// because another program may take the space that deleting a filler file has freed.
	maxFullAttempts = 4
)

// ballast returns the filler files that reserve space for essential transactions. Their directory's
// name does not match muster.db*, because people copy and delete the database with that pattern.
func (e *sqlite) ballast() diskspace.Ballast {
	return diskspace.Ballast(filepath.Join(filepath.Dir(e.path), "emergency-room"))
}

// onDisk returns d's engine if d is a SQLite database that is stored in a file, and otherwise nil.
func (d *DB) onDisk() *sqlite {
	if e, is := d.engine.(*sqlite); is && e.file != nil {
		return e
	}
	return nil
}

// KeepEmergencyRoom creates a directory of filler files (the ballast) if the database is a SQLite
// file. From then on, every process that writes to the database deletes filler files when an
// essential transaction needs space on a full disk, and recreates them when space is free again.
func (d *DB) KeepEmergencyRoom() error {
	e := d.onDisk()
	if e == nil {
		return nil
	}
	if err := os.Mkdir(string(e.ballast()), 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	if d.IsDiskFull() {
		return nil
	}
	return e.ballast().Refill()
}

// DiskUsage describes the disk of a SQLite database. known is false for other databases, and if the
// disk cannot be measured.
func (d *DB) DiskUsage() (u diskspace.Usage, known bool) {
	e := d.onDisk()
	if e == nil {
		return u, false
	}
	u, err := e.ballast().Measure()
	return u, err == nil
}

// IsDiskFull reports whether all but essential transactions are refused for lack of space.
func (d *DB) IsDiskFull() bool {
	u, known := d.DiskUsage()
	return known && u.IsFull()
}

// checkEssential returns an error unless the transaction may be committed on a full disk. It may if it
// is marked Essential, or if a person takes an action that helps to regain control, such as logging
// in. The last half of the ballast is kept for admins and for musterd's next start.
func (t *Tx) checkEssential(ballast diskspace.Ballast) error {
	if t.Essential {
		return nil
	}
	byPersonsKey := t.Caller.KeyID != "" && t.Caller != api.SystemCaller && !t.Caller.IsMachine()
	byPerson := t.Caller.Operator != "" || byPersonsKey
	regainsControl := slices.ContainsFunc(t.audited, func(e api.AuditEntry) bool { return audit.IsEssential(e.Action) })
	if !byPerson || !regainsControl {
		return api.Problemf(api.CodeUnavailable,
			"musterd's disk is full, so it only lets people log in, revoke access and remove images or packages; "+
				"nothing was changed: free space on its host, or run muster image rm")
	}
	if t.Caller.Role != api.Admin && ballast.Held() <= diskspace.BallastBytes/2 {
		return api.Problemf(api.CodeUnavailable,
			"musterd's disk is full, and the rest of its emergency room is kept for admins; nothing was changed: ask an admin to free space")
	}
	return nil
}

// diskState is what the writer knows about the disk during one transaction.
type diskState struct {
	tight    bool // less than tightBelow is free
	full     bool // only essential transactions are committed
	released bool // a filler file was deleted to make space for the transaction
}

// checkDisk measures the disk before each transaction. Unless the disk is full, it also recreates
// missing filler files (the ballast) and preallocates space for the write-ahead log.
func (w *groupWriter) checkDisk() {
	u, known := w.db.DiskUsage()
	w.disk = diskState{tight: known && u.Free < tightBelow, full: known && u.IsFull()}
	if !known || w.disk.full {
		return
	}
	e := w.db.onDisk()
	if !e.ballast().Exists() {
		return
	}
	if err := e.ballast().Refill(); err != nil {
		w.db.log.Warn("cannot set aside the room for logins on a full disk", "error", err)
	}
	_ = diskspace.Preallocate(e.path+"-wal", logHeadroom) // if this fails, the ballast still reserves space
}

// makeRoom deletes a filler file before a commit on a full disk. All but essential transactions
// have been refused by then.
//
// For a batch that has only logins, it deletes nothing until a commit has failed: the batch may fit
// in the space that the write-ahead log already has, and another program may take whatever is freed.
// Other actions always need new space, since they also write to the journal of revocations.
func (w *groupWriter) makeRoom() {
	onlyLogins := !slices.ContainsFunc(w.audited, func(e api.AuditEntry) bool { return e.Action != "login" })
	mayFit := onlyLogins && !w.failedOnFullDisk
	if w.disk.full && !mayFit {
		w.db.onDisk().ballast().Release(diskspace.PieceBytes)
		w.disk.released = true
	}
	w.failedOnFullDisk = false
}

// reuseLog runs after a commit. If space is tight, it moves the write-ahead log's pages to the database
// file, so that the next transaction overwrites the log instead of extending it.
func (w *groupWriter) reuseLog(ctx context.Context) {
	if !w.disk.tight {
		return
	}
	e, conn := w.db.onDisk(), w.conn.conn
	var size int64
	sizeErr := conn.sql.QueryRowContext(ctx, sqliteSizeSQL).Scan(&size)
	file, statErr := os.Stat(e.path)
	u, known := w.db.DiskUsage()
	if errors.Join(sizeErr, statErr) != nil || !known {
		return
	}
	// A checkpoint grows the database file by this many bytes. Make that space by deleting filler
	// files (the ballast), but count on no more than half of them. On a full disk, delete them only
	// if this transaction has already had to.
	growth := size - file.Size()
	if growth > 0 {
		mayRelease := w.disk.released || !w.disk.full
		if !mayRelease || growth > u.Free+max(e.ballast().Held()-diskspace.StartBytes, 0)/2 {
			return // letting the log grow uses less of the remaining space than a checkpoint
		}
		e.ballast().Release(growth)
	}
	_ = conn.execSimple(ctx, "PRAGMA wal_checkpoint(PASSIVE)") // after a failure, the pages are still in the log
}
