package storage

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/stall"
)

const (
	// firstScrubCheck is how long the agent waits before it first checks whether a scrub is due, so that a
	// scrub does not slow the workloads that start after a boot.
	firstScrubCheck    = 10 * time.Minute
	scrubCheckInterval = time.Hour
	// scrubRecordRetention is how long the scrub record of a data disk is kept after it was last written.
	scrubRecordRetention = 365 * 24 * time.Hour
)

// A scrubRecord is what the agent remembers about the scrubs of one file system. The record for the storage
// pool is saved on the pool itself, so it survives when the machine boots another image.
type scrubRecord struct {
	GUID      string    `json:"guid"`
	FirstSeen time.Time `json:"first_seen"`
	Last      api.Scrub `json:"last"`              // the result of the last finished scrub
	Problem   string    `json:"problem,omitempty"` // why a scrub cannot start or continue
	Run       *scrubRun `json:"run,omitempty"`     // nil unless a scrub is unfinished
}

// A scrubRun is a scrub that the agent has started.
type scrubRun struct {
	// Previous is when the previous scrub ended. Once ZFS reports a different end time, this scrub has ended.
	Previous time.Time `json:"previous,omitzero"`
	// Errors holds the disks' error counters from when the scrub started. Disks without errors are left out.
	Errors map[string]inventory.PoolErrors `json:"errors,omitempty"`
	// The remaining fields record the progress of a btrfs scrub. It has finished all devices with an ID below
	// Device, and has reached Offset on the device with that ID. Found is the result so far. The scrub of an
	// MD mirror uses only Offset and Found.
	Device uint64    `json:"device,omitempty"`
	Offset uint64    `json:"offset,omitempty"`
	Found  api.Scrub `json:"found,omitzero"`
}

func (m *PoolManager) scrubFile() string { return filepath.Join(m.VarDir(), "muster-host/scrub.json") }

// readScrubRecord returns the saved record of the file system with this GUID. It returns an empty record if the
// file is missing, damaged or about another file system.
func readScrubRecord(file, guid string) *scrubRecord {
	var r scrubRecord
	text, _ := os.ReadFile(file) // the empty text of a missing file fails to decode
	if err := json.Unmarshal(text, &r); err != nil {
		return &scrubRecord{GUID: guid}
	}
	if r.GUID != guid {
		return &scrubRecord{GUID: guid}
	}
	return &r
}

func (r *scrubRecord) save(file string) error {
	text, err := json.Marshal(r)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(file), 0o700); err != nil {
		return err
	}
	return atomicfile.Replace(file, text, 0o600)
}

// addTo merges the record into p.Scrub, and computes when the next scrub is due. Before the call, p.Scrub holds
// what ZFS itself reports, or nothing for other kinds of pool.
func (r *scrubRecord) addTo(p *inventory.Pool) {
	s := &p.Scrub
	if !s.FinishedAt.After(r.Last.FinishedAt) {
		s.FinishedAt = r.Last.FinishedAt
		s.RepairedBytes = r.Last.RepairedBytes
		s.Unrepaired = r.Last.Unrepaired
		s.MismatchedBytes = r.Last.MismatchedBytes
	}
	if since := cmp.Or(s.FinishedAt, r.FirstSeen); !since.IsZero() {
		s.DueAt = inventory.NextScrub(p.GUID, since, p.HasErrors())
	}
	if s.Problem == "" && !s.Running {
		s.Problem = r.Problem
	}
	if p.Kind == api.ZFS {
		return
	}
	s.Running = r.Run != nil && r.Problem == ""
	// btrfs keeps no list of damaged files. So the pool counts as damaged until an operator clears its error
	// counters, which says that the lost data has been restored.
	if s.Unrepaired > 0 && p.HasErrors() {
		p.Damaged = "the last scrub could not repair " + api.Count(s.Unrepaired, "error")
	}
}

// A scrubTarget is a file system that can check its data.
type scrubTarget interface {
	// status returns the file system's state, merged with its scrub record, or nil if the file system is gone.
	status() (*inventory.Pool, error)
	// scrub starts or continues the scrub that the given scrubRun describes. It returns the result if the scrub has
	// ended, and nil if the scrub continues in the background. It calls save whenever it has modified *run.
	scrub(ctx context.Context, run *scrubRun, save func() error) (*api.Scrub, error)
	// clearErrors resets the error counters of the disks that are online.
	clearErrors() error
}

// A Scrubber scrubs the machine's pool and its btrfs data disks when they are due, one at a time.
type Scrubber struct {
	Pools *PoolManager
	// StateDir is the agent's state directory, which holds the records of the data disks.
	StateDir string
	// DataDisks returns the mount points of the declared disks that have a btrfs file system.
	DataDisks func() []string
	// Changed is called when a scrub has started or ended.
	Changed func()
	Now     func() time.Time
}

// Run scrubs until ctx is done. The next Run continues an unfinished scrub.
func (s *Scrubber) Run(ctx context.Context) {
	for wait := firstScrubCheck; ctxtime.Sleep(ctx, wait) == nil; wait = scrubCheckInterval {
		if err := s.ScrubIfDue(ctx); err != nil && ctx.Err() == nil {
			s.Pools.Log.Warn("cannot scrub; will retry", "reason", err)
		}
	}
}

// ScrubIfDue starts or continues the scrubs that are due. It waits for btrfs and MD scrubs to end, but not for a ZFS
// scrub, which runs in the background. It also deletes the scrub records of data disks that are long gone.
func (s *Scrubber) ScrubIfDue(ctx context.Context) error {
	pool, p, err := s.Pools.openPool()
	if p != nil {
		file := s.Pools.scrubFile()
		if root, ok := pool.(*mirror); ok {
			file = root.scrubFile()
		}
		err = s.advance(ctx, pool, file)
	}
	for _, at := range s.DataDisks() {
		d := s.dataDisk(at)
		if p, _ := d.status(); p != nil {
			err = errors.Join(err, s.advance(ctx, d, d.scrubFile(p.GUID)))
		}
	}
	records, _ := filepath.Glob(s.dataDisk("").scrubFile("*"))
	for _, file := range records {
		if info, _ := os.Stat(file); info != nil && time.Since(info.ModTime()) > scrubRecordRetention {
			err = errors.Join(err, os.Remove(file))
		}
	}
	return err
}

// DataDiskStatus describes each mounted btrfs data disk as a pool of one disk, by mount point.
func (s *Scrubber) DataDiskStatus() map[string]*inventory.Pool {
	all := map[string]*inventory.Pool{}
	for _, at := range s.DataDisks() {
		if p, _ := stall.Within(statusTimeout, "the file system at "+at, s.dataDisk(at).status); p != nil {
			all[at] = p
		}
	}
	return all
}

// advance starts a scrub of one file system if that is due, or continues an unfinished scrub. It keeps the
// progress and the result as a scrubRecord in the given file.
func (s *Scrubber) advance(ctx context.Context, t scrubTarget, file string) error {
	p, err := t.status()
	if err != nil {
		return err
	}
	if p == nil {
		return nil // the file system is gone
	}
	r := readScrubRecord(file, p.GUID)
	now := s.Now().UTC()
	save := func() error { return r.save(file) }
	publish := func() error {
		defer s.Changed()
		return save()
	}
	if r.FirstSeen.IsZero() {
		r.FirstSeen = now // the schedule of a file system that was never scrubbed starts from here
		return publish()
	}

	// A due date far in the future was computed from a wrong clock, and must not postpone the scrub.
	isDue := !now.Before(p.Scrub.DueAt) || p.Scrub.DueAt.Sub(now) > 2*inventory.ScrubPeriod
	if r.Run == nil && !isDue {
		if r.Problem == "" && r.Last.FinishedAt.Equal(p.Scrub.FinishedAt) {
			return nil
		}
		// Someone else may have run a scrub. Record its result, because ZFS forgets that at the next resilver.
		r.Last = scrubResult(p.Scrub)
		r.Problem = ""
		return publish()
	}
	if blocker := p.ScrubBlocker(); blocker != "" {
		if r.Problem == blocker {
			return nil
		}
		r.Problem = blocker
		return publish()
	}

	// Start the scrub, or continue it.
	if r.Run == nil || r.Problem != "" {
		r.Run = cmp.Or(r.Run, &scrubRun{Previous: p.Scrub.FinishedAt, Errors: countedErrors(p)})
		r.Problem = ""
		if err := publish(); err != nil {
			return err
		}
	}
	result, err := t.scrub(ctx, r.Run, save)
	switch {
	case ctx.Err() != nil:
		return nil // the agent is stopping, and continues the scrub after its next start
	case err != nil:
		r.Problem = fmt.Sprintf("%.300s", err)
		return errors.Join(err, publish())
	case result == nil:
		return nil // the scrub continues in the background
	}

	// Record the result.
	r.Last = scrubResult(*result)
	r.Last.FinishedAt = cmp.Or(result.FinishedAt, s.Now().UTC())
	before := r.Run.Errors
	r.Run = nil

	// Clear old errors from the disks' counters if the scrub has read all data without a new error.
	p, err = t.status()
	hasOnlyOldErrors := p != nil && len(before) > 0 && maps.Equal(before, countedErrors(p))
	foundNothing := result.RepairedBytes == 0 && result.Unrepaired == 0
	if hasOnlyOldErrors && foundNothing {
		s.Pools.Log.Info("a scrub found no errors; clearing the counters", "guid", p.GUID, "errors", before)
		err = t.clearErrors()
	}
	return errors.Join(err, publish())
}

// scrubResult returns only those fields of s that describe a finished scrub.
func scrubResult(s api.Scrub) api.Scrub {
	return api.Scrub{FinishedAt: s.FinishedAt, RepairedBytes: s.RepairedBytes, Unrepaired: s.Unrepaired, MismatchedBytes: s.MismatchedBytes}
}

// countedErrors returns the error counters of the online members that have errors. The key is a disk's identity,
// or the member's name if the disk is not identified.
func countedErrors(p *inventory.Pool) map[string]inventory.PoolErrors {
	all := map[string]inventory.PoolErrors{}
	for _, g := range p.Groups {
		for _, m := range g.Members {
			if m.State == inventory.MemberOnline && m.Errors.Any() {
				all[cmp.Or(m.Identity, m.Name)] = m.Errors
			}
		}
	}
	return all
}

// scrub starts a ZFS scrub, unless one is running or one has ended since run.Previous. In the latter case it
// returns that scrub's result. ZFS scrubs in the background, and continues after a reboot. If ZFS cancels the
// scrub in order to resilver, a later call of this method starts a new one.
func (z *zfs) scrub(_ context.Context, run *scrubRun, _ func() error) (*api.Scrub, error) {
	p, err := z.readStatus()
	if err != nil {
		return nil, err
	}
	s := p.Scrub
	switch {
	case s.Running:
		return nil, nil
	case !s.FinishedAt.IsZero() && !s.FinishedAt.Equal(run.Previous):
		return &s, nil
	}
	_, err = z.m.run("zpool", "scrub", api.PoolName)
	return nil, err
}

// clearErrors resets the error counters of the online disks one by one, because clearing the whole pool would also
// put a faulted disk back into service.
func (z *zfs) clearErrors() error {
	p, err := z.readStatus()
	for name := range countedErrors(&p) { // readStatus leaves Identity empty, so the keys are ZFS's device names
		_, clearErr := z.m.run("zpool", "clear", api.PoolName, name)
		err = errors.Join(err, clearErr)
	}
	return err
}
