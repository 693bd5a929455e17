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
)

const (
	// firstScrubCheck leaves the disks to the workloads that start after a boot.
	firstScrubCheck    = 10 * time.Minute
	scrubCheckInterval = time.Hour
	// scrubRecordRetention is how long the record of a data disk outlasts its last scrub.
	scrubRecordRetention = 365 * 24 * time.Hour
)

// A scrubRecord is what the agent remembers about the scrubs of one file system. The pool's record is
// on the pool, so it survives a change of image.
type scrubRecord struct {
	GUID      string    `json:"guid"`
	FirstSeen time.Time `json:"first_seen"`
	Last      api.Scrub `json:"last"` // only its result
	Problem   string    `json:"problem,omitempty"`
	Run       *scrubRun `json:"run,omitempty"`
}

// A scrubRun is a scrub that the agent has started.
type scrubRun struct {
	// Previous is when the scrub before it ended. On ZFS, any other time is the end of this one.
	Previous time.Time `json:"previous,omitzero"`
	// Errors holds the nonzero counters at the start, by disk.
	Errors map[string]inventory.PoolErrors `json:"errors,omitempty"`
	// On btrfs, everything before Offset of Device is checked, and Found is the result so far.
	Device uint64    `json:"device,omitempty"`
	Offset uint64    `json:"offset,omitempty"`
	Found  api.Scrub `json:"found,omitzero"`
}

func (m *PoolManager) scrubFile() string { return filepath.Join(m.VarDir(), "muster-host/scrub.json") }

// readScrubRecord returns an empty record if the file is missing, damaged or about another file system.
func readScrubRecord(file, guid string) *scrubRecord {
	var r scrubRecord
	if text, err := os.ReadFile(file); err != nil || json.Unmarshal(text, &r) != nil || r.GUID != guid {
		return &scrubRecord{GUID: guid}
	}
	return &r
}

func (r *scrubRecord) save(file string) error {
	text, err := json.Marshal(r)
	if err == nil {
		err = os.MkdirAll(filepath.Dir(file), 0o700)
	}
	if err == nil {
		err = atomicfile.Replace(file, text, 0o600)
	}
	return err
}

// addTo completes p.Scrub, which holds what ZFS itself reports.
func (r *scrubRecord) addTo(p *inventory.Pool) {
	s := &p.Scrub
	if !s.FinishedAt.After(r.Last.FinishedAt) {
		s.FinishedAt, s.RepairedBytes, s.Unrepaired = r.Last.FinishedAt, r.Last.RepairedBytes, r.Last.Unrepaired
	}
	if since := cmp.Or(s.FinishedAt, r.FirstSeen); !since.IsZero() {
		s.DueAt = inventory.NextScrub(p.GUID, since, p.HasErrors())
	}
	if s.Problem == "" && !s.Running {
		s.Problem = r.Problem
	}
	if p.Kind != api.Btrfs {
		return
	}
	s.Running = r.Run != nil && r.Problem == ""
	// btrfs keeps no list of lost data. Clearing its counters is how an operator says that it is restored.
	if s.Unrepaired > 0 && p.HasErrors() {
		p.Damaged = "the last scrub could not repair " + api.Count(s.Unrepaired, "error")
	}
}

// A scrubTarget is a file system that can check its data.
type scrubTarget interface {
	// status returns nil if the file system is gone. It includes the record.
	status() (*inventory.Pool, error)
	// scrub starts or continues run, and returns the result once it has ended. It calls save when it
	// has changed run.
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

// ScrubIfDue starts or continues the scrubs that are due. It waits for those on btrfs.
func (s *Scrubber) ScrubIfDue(ctx context.Context) error {
	pool, p, err := s.Pools.openPool()
	if p != nil {
		err = s.advance(ctx, pool, s.Pools.scrubFile())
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
		if p, _ := s.dataDisk(at).status(); p != nil {
			all[at] = p
		}
	}
	return all
}

func (s *Scrubber) advance(ctx context.Context, t scrubTarget, file string) error {
	p, err := t.status()
	if err != nil || p == nil {
		return err
	}
	r, now := readScrubRecord(file, p.GUID), s.Now().UTC()
	save := func() error { return r.save(file) }
	publish := func() error { defer s.Changed(); return save() }
	if r.FirstSeen.IsZero() {
		r.FirstSeen = now
		return publish()
	}
	// A time in the future was read from a wrong clock, and must not postpone the scrub.
	isDue := !now.Before(p.Scrub.DueAt) || p.Scrub.DueAt.Sub(now) > 2*inventory.ScrubPeriod
	if r.Run == nil && !isDue {
		if r.Problem == "" && r.Last.FinishedAt.Equal(p.Scrub.FinishedAt) {
			return nil
		}
		r.Last, r.Problem = scrubResult(p.Scrub), "" // someone else has scrubbed, and a resilver would erase that
		return publish()
	}
	if blocker := p.ScrubBlocker(); blocker != "" {
		if r.Problem == blocker {
			return nil
		}
		r.Problem = blocker
		return publish()
	}
	if r.Run == nil || r.Problem != "" {
		r.Run, r.Problem = cmp.Or(r.Run, &scrubRun{Previous: p.Scrub.FinishedAt, Errors: countedErrors(p)}), ""
		if err := publish(); err != nil {
			return err
		}
	}
	result, err := t.scrub(ctx, r.Run, save)
	switch {
	case ctx.Err() != nil, result == nil && err == nil:
		return nil
	case err != nil:
		r.Problem = fmt.Sprintf("%.300s", err)
		return errors.Join(err, publish())
	}
	r.Last = scrubResult(*result)
	r.Last.FinishedAt = cmp.Or(result.FinishedAt, s.Now().UTC())
	before := r.Run.Errors
	r.Run = nil
	// Errors are history once all data has been read without a new one.
	if p, err = t.status(); p != nil && len(before) > 0 && maps.Equal(before, countedErrors(p)) &&
		result.RepairedBytes == 0 && result.Unrepaired == 0 {
		s.Pools.Log.Info("a scrub found no errors; clearing the counters", "guid", p.GUID, "errors", before)
		err = t.clearErrors()
	}
	return errors.Join(err, publish())
}

func scrubResult(s api.Scrub) api.Scrub {
	return api.Scrub{FinishedAt: s.FinishedAt, RepairedBytes: s.RepairedBytes, Unrepaired: s.Unrepaired}
}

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

// scrub leaves the work to ZFS, which continues it after a reboot and cancels it for a resilver.
func (z *zfs) scrub(_ context.Context, run *scrubRun, _ func() error) (*api.Scrub, error) {
	p, err := z.readStatus()
	switch s := p.Scrub; {
	case err != nil || s.Running:
		return nil, err
	case !s.FinishedAt.IsZero() && !s.FinishedAt.Equal(run.Previous):
		return &s, nil
	}
	_, err = z.m.run("zpool", "scrub", api.PoolName)
	return nil, err
}

// clearErrors names each disk, because clearing the whole pool would also bring back a faulted one.
func (z *zfs) clearErrors() error {
	p, err := z.readStatus()
	for name := range countedErrors(&p) { // readStatus identifies no disk, so the keys are names
		_, clearErr := z.m.run("zpool", "clear", api.PoolName, name)
		err = errors.Join(err, clearErr)
	}
	return err
}
