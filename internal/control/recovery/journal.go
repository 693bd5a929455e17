package recovery

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/feed"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/proto/checkpoint"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/regularfile"
)

const (
	// HistoryDir is the subdirectory of the state directory that holds the files below.
	HistoryDir = "history"

	checkpointFile = "checkpoint"      // the signed position of the audit log's newest entry, saved every task.Tick
	journalFile    = "changes.jsonl"   // the audit entries that isNotable selects
	oldJournalFile = "changes.1.jsonl" // the previous journalFile, after that became full
	startFile      = "start"           // the number of the audit entry from which journalFile misses nothing

	maxJournalBytes = 8 << 20 // about 20,000 entries
)

// localHistory is this replica's record of the audit log, kept in files outside the database. It consists
// of a checkpoint, which identifies the newest audit entry, and a journal of the entries that isNotable
// selects. It reveals a database that was reverted to an older state while musterd was stopped, and
// supplies the revocations of access that the database has lost, so that they can be repeated.
type localHistory struct {
	dir    string
	saving sync.Mutex // serializes SaveCheckpoint

	mu        sync.Mutex
	saved     checkpoint.Checkpoint // the content of checkpointFile
	lost      bool                  // the files hold changes that the database lacks; they are not written until an admin resumes
	journaled int64                 // the journal is complete up to the audit entry with this number
	journal   *os.File              // nil until the first entry
	size      int64                 // of journal, in bytes
	unsynced  bool                  // journal has been written since its last fsync
}

// isNotable reports whether an admin would want to know if the database lost the audit entry e. That is so
// if the recorded change may have taken access away, or was made by a person or their automation.
func isNotable(e api.AuditEntry) bool {
	kind, _, _ := strings.Cut(e.Subject, "/")
	switch {
	case api.IsRefusalSubject(e.Subject):
		return false
	case audit.EffectOf(e.Action) != audit.KeepsAccess:
		return true
	case e.Action == registration.ActionAddBooter:
		return true // although the actor is a key, an admin caused this by issuing that key as a booter token
	case strings.HasPrefix(e.Actor, "key:"):
		// Booters and agents have keys too. Leave out the kinds of subject that they change routinely.
		return kind != "boot-record" && kind != "registration" && kind != "booter"
	}
	return strings.HasPrefix(e.Actor, "operator:") && e.Action != "login"
}

// OpenLocalHistory loads the checkpoint and the journal of audit entries from the state directory. It
// enters recovery mode if the database lacks the newest audit entry that these files record.
func (s *Service) OpenLocalHistory(ctx context.Context) error {
	l := &localHistory{dir: filepath.Join(s.Dir, HistoryDir)}
	if err := os.MkdirAll(l.dir, 0o700); err != nil {
		return err
	}
	saved, entries, err := l.load()
	if err != nil {
		return err
	}

	// Look for the newest recorded position in the database. The journal can be ahead of the checkpoint.
	e := Evidence{Checkpoint: saved}
	if n := len(entries); n > 0 && entries[n-1].Seq > saved.Seq {
		last := entries[n-1]
		e.Checkpoint = checkpoint.Checkpoint{Seq: last.Seq, Hash: last.Hash, Incarnation: saved.Incarnation, At: last.At}
	}
	found, err := s.Contains(ctx, db.Position{Seq: e.Checkpoint.Seq, Hash: e.Checkpoint.Hash})
	if err != nil {
		return err
	}
	l.saved = saved
	l.lost = !found
	if l.lost {
		e.Cause = fmt.Sprintf("a musterd replica's state directory records audit entry %d, which the database lacks", e.Checkpoint.Seq)
		if e.Changes, err = s.lostChanges(ctx, entries); err != nil {
			return err
		}
		e.JournalStart, e.HasJournal = l.start(entries)
		if err := s.enterRecovery(ctx, e); err != nil {
			return err
		}
		// Entering recovery mode repeats lost revocations, which may include retiring the old CA.
		if err := s.keys.RefreshAuthority(ctx); err != nil {
			return err
		}
	}
	v, err := s.History.Current(ctx)
	if err != nil {
		return err
	}
	if v.Active {
		s.Log.Warn("in recovery mode: only operators are served, and nothing is planned or delivered; review with muster admin recovery show")
	}

	// Choose the audit entry after which the journal continues: that of the checkpoint, unless the entries
	// since then are too many or have been archived. If entries are skipped, record where the gap ends.
	archived, err := s.NewestArchive(ctx)
	if err != nil {
		return err
	}
	l.journaled = max(saved.Seq, v.Head.Seq-maxJournalCatchUp, archived.Last)
	skipsEntries := l.journaled > saved.Seq
	isNew := saved.Seq == 0 && len(entries) == 0
	if !l.lost && (skipsEntries || isNew) {
		if err := l.setStart(l.journaled + 1); err != nil {
			return err
		}
	}
	s.local = l
	err = s.saveLocalHistory(ctx)
	if errors.Is(err, syscall.ENOSPC) {
		return nil // the task "checkpoint" tries again and reports it
	}
	return err
}

// start returns the sequence number from which the journal has every notable audit entry. entries is the
// sorted content of the journal. ok is false if the journal is empty or its start is unknown.
func (l *localHistory) start(entries []api.AuditEntry) (seq int64, ok bool) {
	text, _ := os.ReadFile(filepath.Join(l.dir, startFile))
	seq, err := strconv.ParseInt(string(text), 10, 64)
	isKnown := err == nil
	if len(entries) == 0 {
		return seq, false
	}
	if _, err := os.Stat(filepath.Join(l.dir, oldJournalFile)); err == nil {
		// The journal has been rotated, which may have deleted its oldest entries.
		seq = max(seq, entries[0].Seq)
	}
	return seq, isKnown
}

func (l *localHistory) setStart(seq int64) error {
	return atomicfile.Replace(filepath.Join(l.dir, startFile), strconv.AppendInt(nil, seq, 10), 0o600)
}

// maxJournalCatchUp is the largest number of past audit entries that a starting replica reads in order to
// bring its journal up to date.
const maxJournalCatchUp = 10_000

// lostChanges returns those of the journal's entries that the database lacks. entries must be sorted.
func (s *Service) lostChanges(ctx context.Context, entries []api.AuditEntry) ([]api.AuditEntry, error) {
	for i, e := range slices.Backward(entries) {
		found, err := s.Contains(ctx, db.Position{Seq: e.Seq, Hash: e.Hash})
		if err != nil {
			return nil, err
		}
		if found {
			return entries[i+1:], nil // the hash chain proves that the database has all earlier entries too
		}
	}
	return entries, nil
}

// load returns the saved checkpoint, which is zero if there is none, and the sorted journal.
func (l *localHistory) load() (saved checkpoint.Checkpoint, entries []api.AuditEntry, err error) {
	const unreadable = "cannot read %s: %w; delete it if you are sure that the database is current"
	for _, name := range []string{checkpointFile, oldJournalFile, journalFile} {
		path := filepath.Join(l.dir, name)
		text, err := os.ReadFile(path)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return saved, nil, fmt.Errorf(unreadable, path, err)
		}
		if name == checkpointFile {
			// The signature is not verified. Otherwise an attacker who can replace the signing key in the
			// database could make this file invalid, and so hide a rollback.
			if saved, err = checkpoint.Parse(string(text)); err != nil {
				return saved, nil, fmt.Errorf(unreadable, path, err)
			}
			continue
		}
		for line := range bytes.Lines(text) {
			var e api.AuditEntry
			if json.Unmarshal(line, &e) == nil && e.Seq > 0 { // a power failure may have cut a line
				entries = append(entries, e)
			}
		}
	}
	slices.SortFunc(entries, func(a, b api.AuditEntry) int { return cmp.Compare(a.Seq, b.Seq) })
	return saved, slices.CompactFunc(entries, func(a, b api.AuditEntry) bool { return a.Hash == b.Hash }), nil
}

// record takes consecutive audit entries, and appends those that are notable to the journal. It is called
// after each commit and before the client gets its response, so a crash of musterd cannot lose an
// acknowledged revocation.
func (l *localHistory) record(entries []api.AuditEntry) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lost || len(entries) == 0 {
		return nil
	}
	var text []byte
	for _, e := range entries {
		if e.Seq > l.journaled && isNotable(e) {
			line, err := json.Marshal(e)
			if err != nil {
				return err
			}
			// The newline comes first, in case a power failure left the file's last line incomplete.
			text = append(text, '\n')
			text = append(text, line...)
		}
	}
	if err := l.append(text); err != nil {
		return err
	}
	// If other processes have committed entries between l.journaled and this batch, leave l.journaled
	// unchanged, so that catchUpJournal still adds those entries.
	if entries[0].Seq <= l.journaled+1 {
		l.journaled = max(l.journaled, entries[len(entries)-1].Seq)
	}
	return nil
}

// append writes text to the journal, after rotating the file if it is full. The caller holds l.mu.
func (l *localHistory) append(text []byte) (err error) {
	if len(text) == 0 {
		return nil
	}
	path := filepath.Join(l.dir, journalFile)
	if l.size > maxJournalBytes {
		if err := errors.Join(l.closeJournal(), os.Rename(path, filepath.Join(l.dir, oldJournalFile))); err != nil {
			return err
		}
	}
	if l.journal == nil {
		if l.journal, err = regularfile.Open(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE); err != nil {
			return err
		}
		if info, err := l.journal.Stat(); err == nil {
			l.size = info.Size()
		}
	}
	n, err := l.journal.Write(text)
	l.size += int64(n)
	l.unsynced = true
	return err
}

func (l *localHistory) closeJournal() error {
	f := l.journal
	l.journal = nil
	l.size = 0
	l.unsynced = false
	if f == nil {
		return nil
	}
	return errors.Join(f.Sync(), f.Close())
}

// saveLocalHistory adds other processes' changes to the journal, and saves a checkpoint.
func (s *Service) saveLocalHistory(ctx context.Context) error {
	v, err := s.History.Current(ctx)
	if err != nil {
		return errors.Join(err, s.SaveCheckpoint())
	}
	if !v.Active {
		if err := s.local.discardLost(v.RestoredSeq); err != nil {
			return err
		}
	}
	err = s.catchUpJournal(ctx, v.Head.Seq)
	return errors.Join(err, s.SaveCheckpoint())
}

// catchUpJournal reads the audit entries up to the number head that the journal has not seen, and records them.
func (s *Service) catchUpJournal(ctx context.Context, head int64) error {
	pos, lost := s.local.position()
	if lost {
		return nil
	}
	for pos < head {
		entries, err := s.AuditAfter(ctx, pos, "", feed.PageSize)
		if err != nil {
			return err
		}
		if len(entries) == 0 {
			return nil
		}
		if err := s.local.record(entries); err != nil {
			return err
		}
		pos = entries[len(entries)-1].Seq
	}
	return nil
}

func (l *localHistory) position() (journaled int64, lost bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.journaled, l.lost
}

// discardLost deletes the journal and the checkpoint if they hold changes that the database lacks. Call it
// after an admin has accepted that loss. The new journal starts after the entry restoredSeq, so that it
// includes the revocations that were made during the recovery.
func (l *localHistory) discardLost(restoredSeq int64) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.lost {
		return nil
	}
	if err := l.setStart(restoredSeq + 1); err != nil {
		return err
	}
	for _, name := range []string{oldJournalFile, journalFile, checkpointFile} {
		if err := os.Remove(filepath.Join(l.dir, name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	l.lost = false
	l.saved = checkpoint.Checkpoint{}
	l.journaled = restoredSeq
	return nil
}

// SaveCheckpoint syncs the journal to disk, and writes the newest position in the audit log that this
// process has seen to the checkpoint file. It needs no database.
func (s *Service) SaveCheckpoint() error {
	l := s.local
	l.saving.Lock()
	defer l.saving.Unlock()
	l.mu.Lock()
	p, incarnation := s.LastSeenPosition(), s.History.Incarnation()
	journal, unsynced := l.journal, l.unsynced
	isSaved := l.saved.Seq == p.Seq && l.saved.Incarnation == incarnation
	keepFile := l.lost || isSaved
	l.unsynced = false
	l.mu.Unlock() // commits must not wait for the disk
	if unsynced {
		// The error is ignored. Either the journal was closed after the unlock, which also syncs it, or the disk
		// has failed, which writing a checkpoint reports.
		_ = journal.Sync()
	}
	if keepFile {
		return nil
	}
	signed, err := s.History.SignCheckpoint(p, incarnation)
	if err != nil {
		return err
	}
	if err := atomicfile.Replace(filepath.Join(l.dir, checkpointFile), []byte(signed), 0o600); err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.saved = checkpoint.Checkpoint{Seq: p.Seq, Incarnation: incarnation}
	return nil
}

func (l *localHistory) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.closeJournal()
}

// CloseLocalHistory saves a last checkpoint if save is set, and closes the journal. It does nothing
// before OpenLocalHistory.
func (s *Service) CloseLocalHistory(save bool) (err error) {
	if s.local == nil {
		return nil
	}
	if save {
		err = s.SaveCheckpoint()
	}
	return errors.Join(err, s.local.Close())
}

// RecordCommit adds the audit entries of a commit to the journal. After a failure, the task
// "checkpoint" tries again and reports it.
func (s *Service) RecordCommit(entries []api.AuditEntry) { _ = s.local.record(entries) }
