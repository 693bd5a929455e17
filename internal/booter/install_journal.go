package booter

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/atomicfile"
)

// A step is the progress of an install, in which the booter fetches a new machine's credentials from
// the control plane and sends the machine a setup script. Each step is written to disk before the
// action that it permits, so that a booter knows after a crash what it may still do.
type step string

const (
	stepTaking   step = "taking"   // the credential bundle is being fetched
	stepTaken    step = "taken"    // the credential bundle was fetched; nothing was sent
	stepSent     step = "sent"     // the script may have reached the machine and must not be resent
	stepOutcome  step = "outcome"  // the outcome is known
	stepReported step = "reported" // the control plane has received the outcome
	stepGone     step = "gone"     // tombstone that deletes the machine's entry
)

// An entry is the journal's record of a machine's latest install. It contains none of
// the machine's credentials.
type entry struct {
	ServerUUID string            `json:"server_uuid"`
	Attempt    int64             `json:"setup_attempt,omitempty"`
	Step       step              `json:"step"`
	At         time.Time         `json:"at"`
	Session    string            `json:"session,omitempty"` // ID of the machine's connection to this booter
	MAC        string            `json:"mac,omitempty"`
	PublicKey  string            `json:"public_key,omitempty"`
	Request    string            `json:"request,omitempty"`    // ID of the message (ur.execute) that carried the script
	FeedSeq    int64             `json:"feed_seq,omitempty"`   // change feed position at which the install appeared
	Script     string            `json:"script,omitempty"`     // digest of the fetched script
	CloudImage api.ImageRef      `json:"cloud_image,omitzero"` // see api.Install
	Success    bool              `json:"success,omitempty"`
	Outcome    *api.SetupOutcome `json:"outcome,omitempty"`
}

// succeeded reports whether the install succeeded. The control plane may not have
// recorded that yet.
func (e *entry) succeeded() bool {
	hasEnded := e.Step == stepOutcome || e.Step == stepReported
	return hasEnded && e.Success && e.Outcome != nil
}

// disk is the journal's file system. Tests replace it to simulate power failures.
type disk interface {
	ReadFile(path string) ([]byte, error)
	// Append opens a file for appending. If the second argument is true, it truncates the file first.
	Append(path string, create bool) (diskFile, error)
	// Rename renames a file, replacing any file at the new path, and makes the change durable.
	Rename(from, to string) error
}

type diskFile interface {
	io.WriteCloser
	Sync() error
	Truncate(size int64) error
}

// compactAt is the size in bytes above which a mostly obsolete journal is rewritten.
const compactAt = 64 << 10

// errStale is returned for a step that does not follow from the current entry.
var errStale = errors.New("the install's state has changed")

// A journal is an append-only file with one JSON entry per line. A machine's last entry
// is its current state.
type journal struct {
	path string
	disk disk

	writing sync.Mutex // held during disk I/O; readers do not take it
	file    diskFile
	size    int64 // bytes of complete lines in file
	broken  error // if set, the journal must be rewritten before the next append

	rewritten int64 // size after the last rewrite

	mu            sync.Mutex
	entries       map[string]entry
	succeededMACs map[string]int // number of successful entries that list each MAC
}

// openJournal reads a journal. A missing file is an empty journal, and a torn last line
// is ignored. Any other invalid line is an error, because it may have recorded that a
// script was sent.
func openJournal(path string, d disk) (*journal, error) {
	j := &journal{path: path, disk: d, entries: map[string]entry{}, succeededMACs: map[string]int{}}
	b, err := d.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("reading the install journal: %w", err)
	}
	for n := 1; len(b) > 0; n++ {
		line, rest, hasNewline := bytes.Cut(b, []byte("\n"))
		e, valid := parseEntry(line)
		if !valid && len(rest) > 0 {
			return nil, fmt.Errorf("install journal %s is corrupt at line %d; "+
				"if no install is in progress, move the file aside and restart the booter", path, n)
		}
		if !valid || !hasNewline {
			break // a crash interrupted the writing of the last line
		}
		j.applyEntry(e)
		b = rest
	}
	// Rewriting also removes a torn line. A failure, such as a full disk, must not
	// prevent reading the journal or booting nodes. It only blocks installs until a
	// write succeeds.
	j.broken = j.rewrite()
	return j, nil
}

// parseEntry decodes a line of the journal, and reports whether it is a valid entry.
func parseEntry(line []byte) (e entry, valid bool) {
	if err := json.Unmarshal(line, &e); err != nil {
		return entry{}, false
	}
	return e, e.ServerUUID != "" && e.Step != ""
}

// applyEntry makes e its machine's current entry in memory, or deletes that entry for stepGone.
func (j *journal) applyEntry(e entry) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.countMACs(j.entries[e.ServerUUID], -1)
	if e.Step == stepGone {
		delete(j.entries, e.ServerUUID)
		return
	}
	j.entries[e.ServerUUID] = e
	j.countMACs(e, 1)
}

// countMACs updates succeededMACs for an entry that is added (delta is 1) or removed (delta is -1).
// The caller holds j.mu.
func (j *journal) countMACs(e entry, delta int) {
	if !e.succeeded() {
		return
	}
	for _, mac := range e.Outcome.MACs {
		j.succeededMACs[mac] += delta
		if j.succeededMACs[mac] == 0 {
			delete(j.succeededMACs, mac)
		}
	}
}

// put durably writes e and then makes it its machine's current entry. The machine's existing entry
// must have the same Attempt as e, and its Step must be expectedStep. If expectedStep is "", the
// machine must have no entry. Otherwise put returns errStale.
func (j *journal) put(expectedStep step, e entry) error {
	j.writing.Lock()
	defer j.writing.Unlock()
	current, exists := j.get(e.ServerUUID) // without an entry, current.Step is ""
	if current.Step != expectedStep || exists && current.Attempt != e.Attempt {
		return errStale
	}
	if j.broken != nil {
		if err := j.rewrite(); err != nil {
			return fmt.Errorf("cannot write install journal %s: %w", j.path, err)
		}
	}
	line, err := json.Marshal(e)
	if err != nil {
		return fmt.Errorf("encoding a line of the install journal: %w", err)
	}
	if err := j.append(append(line, '\n')); err != nil {
		return fmt.Errorf("cannot write install journal %s: %w", j.path, err)
	}
	j.applyEntry(e)
	// Drop superseded lines once the file is large and has grown fourfold since the last rewrite.
	if j.size > compactAt && j.size > 4*j.rewritten {
		j.rewrite() // on failure, the next put retries
	}
	return nil
}

// append writes and syncs a line. On failure it truncates any partial line, which would
// corrupt the next one.
func (j *journal) append(line []byte) error {
	_, err := j.file.Write(line)
	if err == nil {
		err = j.file.Sync()
	}
	if err == nil {
		j.size += int64(len(line))
		return nil
	}
	if terr := errors.Join(j.file.Truncate(j.size), j.file.Sync()); terr != nil {
		j.broken = terr
	}
	return err
}

// rewrite replaces the file with one that contains only the current entries.
func (j *journal) rewrite() error {
	var b bytes.Buffer
	for _, e := range j.allEntries() {
		if err := json.NewEncoder(&b).Encode(e); err != nil {
			return err
		}
	}
	f, err := j.disk.Append(j.path+".new", true)
	if err != nil {
		return err
	}
	_, err = f.Write(b.Bytes())
	if err == nil {
		err = f.Sync()
	}
	if err == nil {
		err = j.disk.Rename(j.path+".new", j.path)
	}
	if err != nil {
		f.Close()
		// A rename that reports an error may still have happened, so never write to the old file again.
		j.broken = err
		return err
	}
	if j.file != nil {
		j.file.Close()
	}
	j.file = f
	j.size = int64(b.Len())
	j.rewritten = j.size
	j.broken = nil
	return nil
}

func (j *journal) get(uuid string) (entry, bool) {
	j.mu.Lock()
	defer j.mu.Unlock()
	e, ok := j.entries[uuid]
	return e, ok
}

func (j *journal) allEntries() []entry {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.AppendSeq(make([]entry, 0, len(j.entries)), maps.Values(j.entries))
}

// hasSucceeded reports whether a successful install's entry lists a MAC. It is called for
// every packet of an enrolling machine.
func (j *journal) hasSucceeded(mac string) bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.succeededMACs[mac] > 0
}

// cloudImageOf returns the cloud image of the newest entry that names a MAC.
func (j *journal) cloudImageOf(mac string) api.ImageRef {
	j.mu.Lock()
	defer j.mu.Unlock()
	var newest entry
	for _, e := range j.entries {
		namesMAC := e.MAC == mac || e.succeeded() && slices.Contains(e.Outcome.MACs, mac)
		if namesMAC && e.At.After(newest.At) {
			newest = e
		}
	}
	return newest.CloudImage
}

func (j *journal) close() error {
	j.writing.Lock()
	defer j.writing.Unlock()
	if j.file == nil {
		return nil
	}
	return j.file.Close()
}

// osDisk implements disk with the real file system.
type osDisk struct{}

func (osDisk) ReadFile(path string) ([]byte, error) { return os.ReadFile(path) }

func (osDisk) Append(path string, create bool) (diskFile, error) {
	flags := os.O_WRONLY | os.O_APPEND | os.O_CREATE
	if create {
		flags |= os.O_TRUNC
	}
	return os.OpenFile(path, flags, 0o600)
}

func (osDisk) Rename(from, to string) error {
	if err := os.Rename(from, to); err != nil {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(to))
}
