package state

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/sys/atomicfile"
)

const (
	ledgerName      = "owned"
	typicalLineSize = 300 // typical size in bytes of the entry for a file resource, for presizing buffers
)

// An entry is one line of the ledger. It either stores a resource's current record or
// deletes it.
type entry struct {
	Number int64           `json:"n"`
	Put    *resource.Owned `json:"put,omitempty"`
	Forget resource.Ref    `json:"forget,omitempty"`
}

// A Ledger records the resources that the agent manages on its node. It is an append-only journal,
// kept in two copies and compacted occasionally.
type Ledger struct {
	dir     *Dir
	owned   map[resource.Ref]*resource.Owned
	files   [2]*os.File // the two copies; nil until they are opened for writing
	sizes   [2]int64    // their sizes, up to the last complete write
	number  int64       // sequence number of the last entry
	lines   int         // lines in each file
	pending []byte      // lines not yet written
	dirty   bool        // the files may have changes that are not durable
	// Lost describes the part of the ledger that was unreadable, and is empty if none was. It
	// persists until Recovered is called.
	Lost string
}

// Ledger opens the ledger of owned resources, which is stored in two copies. Each copy
// is valid up to its first damaged line. The copy with the later last entry wins, and
// both are rewritten to match it.
func (d *Dir) Ledger() (*Ledger, error) {
	l := &Ledger{dir: d, owned: map[resource.Ref]*resource.Owned{}}
	var (
		newest        []entry  // the entries of the copy that wins
		lastNumbers   [2]int64 // the number of each copy's last valid entry
		damagedCopies int      // counts missing copies too

		// These describe the copy that was read last.
		content []byte
		entries []entry
		found   damage
	)
	for i, path := range d.copyPaths(ledgerName) {
		b, err := os.ReadFile(path)
		missing := errors.Is(err, fs.ErrNotExist)
		if err != nil && !missing {
			return nil, err
		}
		if i == 0 || !bytes.Equal(b, content) { // the copies are usually identical, so parse only one
			entries, found = readEntries(b)
		}
		content = b
		if missing || found != undamaged {
			damagedCopies++
		}
		if found == corruptLine {
			l.Lost = fmt.Sprintf("%s is damaged after %d lines", path, len(entries))
		}
		if len(entries) == 0 {
			continue
		}
		lastNumbers[i] = entries[len(entries)-1].Number
		if len(newest) == 0 || lastNumbers[i] > newest[len(newest)-1].Number {
			newest = entries
		}
	}
	if damagedCopies < 2 {
		l.Lost = "" // one copy is intact
	}
	if err := l.persistLoss(); err != nil {
		return nil, err
	}

	for _, e := range newest {
		if e.Put != nil {
			l.owned[e.Put.Ref] = e.Put
		} else {
			delete(l.owned, e.Forget)
		}
		l.number = e.Number
	}
	l.lines = len(newest)
	l.dirty = true // a killed process may have left unsynced writes
	if damagedCopies == 0 && lastNumbers[0] == lastNumbers[1] {
		return l, nil // the files are opened on the first write, so read-only use works
	}
	return l, l.rewrite()
}

const lostName = "lost"

// persistLoss keeps the note that entries were lost (l.Lost), because repairing the ledger's files
// removes all signs of the damage. If l.Lost is set, persistLoss saves it separately in the state
// directory. Otherwise it loads any note that an earlier run has saved into l.Lost.
func (l *Ledger) persistLoss() error {
	if l.Lost != "" {
		return l.dir.Save(lostName, l.Lost)
	}
	err := l.dir.Load(lostName, &l.Lost)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case errors.Is(err, ErrDamaged):
		l.Lost = "part of it was lost earlier"
		return nil
	}
	return err
}

// Recovered clears Lost. Call it once the lost records have been rebuilt as far as possible.
func (l *Ledger) Recovered() error {
	l.Lost = ""
	return l.dir.Drop(lostName)
}

// A damage says what is wrong with one copy of the ledger.
type damage int

const (
	undamaged     damage = iota
	truncatedLine        // the last line is incomplete, as after a crash; no durable entry is lost
	corruptLine          // a complete line is invalid; it and all later entries are lost
)

// readEntries parses one copy of the ledger, up to the first line that is damaged or out of sequence.
func readEntries(b []byte) (entries []entry, found damage) {
	for len(b) > 0 {
		line, rest, ended := bytes.Cut(b, []byte("\n"))
		if !ended {
			return entries, truncatedLine
		}
		text, intact := stripChecksum(line)
		if !intact {
			return entries, corruptLine
		}
		var e entry
		if err := json.Unmarshal(text, &e); err != nil {
			return entries, corruptLine
		}
		puts := e.Put != nil && e.Put.Ref != ""
		forgets := e.Forget != ""
		if puts == forgets { // an entry does exactly one of the two
			return entries, corruptLine
		}
		if n := len(entries); n > 0 && e.Number <= entries[n-1].Number {
			return entries, corruptLine
		}
		entries = append(entries, e)
		b = rest
	}
	return entries, undamaged
}

// open opens both copies of the ledger for appending, and notes their sizes.
func (l *Ledger) open() (err error) {
	defer func() {
		if err != nil {
			l.close()
		}
	}()
	for i, path := range l.dir.copyPaths(ledgerName) {
		f, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND|unix.O_NOFOLLOW, 0o600)
		if err != nil {
			return err
		}
		l.files[i] = f
		if l.sizes[i], err = f.Seek(0, io.SeekEnd); err != nil {
			return err
		}
	}
	return nil
}

// rewrite replaces both copies of the ledger, one after the other, with the current
// entries.
func (l *Ledger) rewrite() error {
	l.close()
	var b bytes.Buffer
	b.Grow(len(l.owned) * typicalLineSize)
	l.lines = 0
	for _, o := range l.All() {
		l.number++
		l.lines++
		line, err := json.Marshal(entry{Number: l.number, Put: &o})
		if err != nil {
			return err
		}
		b.Write(addChecksum(line))
	}
	for _, path := range l.dir.copyPaths(ledgerName) {
		if err := atomicfile.Replace(path, b.Bytes(), 0o600); err != nil {
			return err
		}
	}
	return l.open()
}

// Get returns the record of a resource.
func (l *Ledger) Get(ref resource.Ref) (resource.Owned, bool) {
	o, known := l.owned[ref]
	if !known {
		return resource.Owned{}, false
	}
	return *o, true
}

// All returns all records, sorted by reference.
func (l *Ledger) All() []resource.Owned {
	all := make([]resource.Owned, 0, len(l.owned))
	for _, o := range l.owned {
		all = append(all, *o)
	}
	slices.SortFunc(all, func(a, b resource.Owned) int { return strings.Compare(string(a.Ref), string(b.Ref)) })
	return all
}

// Write records a resource. The record becomes durable at the next Sync.
func (l *Ledger) Write(o resource.Owned) error {
	if err := l.append(entry{Put: &o}); err != nil {
		return err
	}
	l.owned[o.Ref] = &o
	return nil
}

// Forget deletes a resource's record. The deletion becomes durable at the next Sync.
func (l *Ledger) Forget(ref resource.Ref) error {
	if _, known := l.owned[ref]; !known {
		return nil
	}
	if err := l.append(entry{Forget: ref}); err != nil {
		return err
	}
	delete(l.owned, ref)
	return nil
}

func (l *Ledger) append(e entry) error {
	e.Number = l.number + 1
	line, err := json.Marshal(e)
	if err != nil {
		return err
	}
	l.pending = append(l.pending, addChecksum(line)...)
	l.dirty = true
	l.number++
	l.lines++
	return nil
}

// Sync writes the pending entries and makes them durable.
func (l *Ledger) Sync() error {
	if !l.dirty {
		return nil
	}
	if l.files[0] == nil {
		if err := l.open(); err != nil {
			return fmt.Errorf("cannot write the ledger of managed resources: %w", err)
		}
	}
	for _, f := range l.files {
		if len(l.pending) == 0 {
			break
		}
		if _, err := f.Write(l.pending); err != nil {
			for i, f := range l.files { // remove any partial line, since nothing after it would be read
				err = errors.Join(err, f.Truncate(l.sizes[i]))
			}
			return fmt.Errorf("cannot write the ledger of managed resources: %w", err)
		}
	}
	for i := range l.sizes {
		l.sizes[i] += int64(len(l.pending))
	}
	l.pending = l.pending[:0]
	for _, f := range l.files {
		if err := unix.Fdatasync(int(f.Fd())); err != nil {
			return fmt.Errorf("cannot sync the ledger of managed resources: %w", err)
		}
	}
	l.dirty = false
	return nil
}

// Close syncs the ledger, and compacts it if many of its lines are obsolete.
func (l *Ledger) Close() error {
	if len(l.pending) == 0 && l.files[0] == nil {
		return nil
	}
	err := l.Sync()
	obsoleteLines := l.lines - len(l.owned)
	maxObsoleteLines := 64 + len(l.owned)/4
	if err == nil && obsoleteLines > maxObsoleteLines {
		err = l.rewrite()
	}
	l.close()
	return err
}

func (l *Ledger) close() {
	for i, f := range l.files {
		if f != nil {
			f.Close()
			l.files[i] = nil
		}
	}
}

// LedgerWritten returns when the ledger in a state directory was last written, or zero
// if that is unknown. The caller need not hold the directory's lock.
func LedgerWritten(path string) (at time.Time) {
	for _, file := range (&Dir{path: path}).copyPaths(ledgerName) {
		if info, err := os.Stat(file); err == nil && info.ModTime().After(at) {
			at = info.ModTime()
		}
	}
	return at
}

// Len returns the number of recorded resources.
func (l *Ledger) Len() int { return len(l.owned) }
