package planning

import (
	"cmp"
	"context"
	"reflect"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/safego"
)

// Replicas that share a database leave each pass to the one that ran the last, whose cache of the fleet
// is current. It plans and publishes, and they copy its report. If a pass is overdue or has stalled, the
// first to notice runs the next. This gives nobody a right: two passes at once only waste work, because
// the target and each declaration are written by compare-and-swap.
const (
	// TakeoverDelay is how long a pass may be overdue, or show no sign of life.
	TakeoverDelay = 4 * time.Second
	// maxTakeoverDelay replaces it in a replica that is behind. The other is then probably just as slow,
	// and a takeover would add a read of the whole fleet to their load.
	maxTakeoverDelay = 30 * time.Second
	// signInterval is how often a running pass gives a sign of life.
	signInterval = time.Second
	// maxSignsWithoutProgress ends the signs of a pass that hangs in a replica that otherwise works.
	maxSignsWithoutProgress = 30
)

var (
	getPassQuery = db.Define("last-pass/get", `
SELECT version, replica_id, read_to, pause, due_in, planned_at, report_version, CASE WHEN report_version <> $1 THEN report END
FROM last_pass WHERE id = 1`)
	beginPassQuery = db.Define("last-pass/begin", `
INSERT INTO last_pass (id, version, replica_id, read_to, pause, due_in, planned_at, report_version) VALUES (1, 1, $1, 0, 0, 0, 0, 0)
ON CONFLICT (id) DO UPDATE SET version = last_pass.version + 1, replica_id = $1, pause = 0, due_in = 0
WHERE last_pass.version = $2 OR $2 < 0`)
	updatePassQuery = db.Define("last-pass/update", `
UPDATE last_pass SET version = version + 1, replica_id = $2, read_to = $3, pause = $4, due_in = $5, planned_at = $6,
 report = COALESCE($7, report), report_version = CASE WHEN $8 THEN version + 1 ELSE report_version END
WHERE id = 1 AND replica_id = $1`)
)

// A lastPass is the row of the table last_pass.
type lastPass struct {
	version, reportVersion int64
	replica                string // empty if any replica may run the next pass at once
	readTo                 int64  // see db.DB.WritePosition
	pause, dueIn           time.Duration
	plannedAt              int64
	report                 []byte // nil if this replica has it already
}

// anyPass stands for any version of a lastPass.
const anyPass = -1

// An otherPass is what this replica has seen of another's pass. Times are by its own monotonic clock,
// so that the replicas' clocks need not agree.
type otherPass struct {
	followed               bool // the next pass is left to that replica
	version, reportVersion int64
	pausedUntil, dueAt     time.Time
}

// note records the current row and the position of the database's writes, which had been read by now.
func (o *otherPass) note(last lastPass, position int64, now time.Time) {
	if last.version != o.version {
		o.version, o.pausedUntil, o.dueAt = last.version, now.Add(last.pause), now.Add(last.pause+last.dueIn)
	}
	if position != last.readTo && now.Before(o.dueAt) {
		if o.dueAt = now; now.Before(o.pausedUntil) {
			o.dueAt = o.pausedUntil
		}
	}
}

// isOverdue reports whether another replica should run the next pass.
func (o *otherPass) isOverdue(now time.Time, delay time.Duration) bool {
	return now.Sub(o.dueAt) >= delay
}

func (p *planLoop) takeoverDelay() time.Duration {
	if now := p.service.Now(); len(p.service.Presence.Lag.Own(now)) > 0 {
		return maxTakeoverDelay
	}
	return TakeoverDelay
}

// run is the scheduler's task.
func (p *planLoop) run(ctx context.Context) error { return p.runOrFollow(ctx, time.Now()) }

// runOrFollow runs a pass, unless that is left to another replica.
func (p *planLoop) runOrFollow(ctx context.Context, now time.Time) (err error) {
	s, began := p.service, time.Now()
	p.other.followed = false
	if p.head, err = s.WritePosition(ctx); err != nil {
		return err
	}
	last, err := p.findLastPass(ctx)
	if err != nil {
		return err
	}
	if s.Shared() && last.replica != s.Self.ReplicaID {
		p.interrupted.Store(true)
	}
	taken := last.replica != "" && last.replica != s.Self.ReplicaID
	if taken {
		if err := p.copyReport(last); err != nil { // a pass replaces it
			s.Log.Warn("cannot read the report of another replica's plan", "replica", last.replica, "error", err)
		}
		p.other.note(last, p.head, now.Add(time.Since(began))) // a slow read here is not the other's delay
		if p.other.followed = !p.other.isOverdue(now, p.takeoverDelay()); p.other.followed {
			return nil
		}
	}
	p.Pass.Lock()
	defer p.Pass.Unlock()
	ran, err := p.runAfter(ctx, last.version)
	if p.other.followed = !ran && err == nil; ran && taken {
		s.takeovers.Inc()
		s.Log.Info("took over planning from a replica that did not go on", "replica", last.replica)
	}
	return err
}

// findLastPass returns the zero value if there has been no pass, or no other replica can exist.
func (p *planLoop) findLastPass(ctx context.Context) (last lastPass, err error) {
	if !p.service.Shared() {
		return last, nil
	}
	err = p.service.Read(ctx, "reading the last planning pass", func(r *db.ReadTx) error {
		var pause, dueIn int64
		_, err := r.Get(getPassQuery, []any{p.other.reportVersion},
			&last.version, &last.replica, &last.readTo, &pause, &dueIn, &last.plannedAt, &last.reportVersion, &last.report)
		last.pause, last.dueIn = time.Duration(pause)*time.Microsecond, time.Duration(dueIn)*time.Microsecond
		return err
	})
	if last.replica == p.service.Self.ReplicaID {
		p.other.reportVersion = last.reportVersion
	}
	return last, err
}

// runAfter runs a pass and tells the other replicas of it. It does nothing if one of them has begun
// a pass since the given version of the lastPass. The caller holds p.Pass.
func (p *planLoop) runAfter(ctx context.Context, version int64) (ran bool, err error) {
	s := p.service
	if !s.Shared() {
		return true, p.runPass(ctx)
	}
	if begun, err := s.WriteHint(ctx, "beginning a planning pass", beginPassQuery, s.Self.ReplicaID, version); err != nil || !begun {
		return false, err
	}
	if p.interrupted.Swap(false) || version == anyPass { // the report, here or in the database, may be another replica's
		p.replan, p.sharedReport, p.evidence = true, nil, evidenceTimer{}
	}
	p.replaced.Store(false)
	running, finish := context.WithCancel(ctx)
	var signs sync.WaitGroup
	safego.Go(&signs, func() { p.giveSigns(ctx, running) })
	err = safego.Call(func() error { return p.runPass(ctx) }) // after a panic too, the other replicas must get their turn
	finish()
	signs.Wait()

	if err = cmp.Or(err, ctx.Err()); err != nil { // the cause may lie in this replica, which may also be shutting down
		brief, cancel := context.WithTimeout(context.WithoutCancel(ctx), signInterval)
		defer cancel()
		_ = p.updatePass(brief, lastPass{}) // at worst, the others wait for TakeoverDelay
		return true, err
	}
	return true, p.updatePass(ctx, lastPass{
		replica: s.Self.ReplicaID, readTo: p.readTo, pause: time.Duration(p.pause.Load()), dueIn: p.dueIn(),
	})
}

// giveSigns tells the other replicas that the pass is running, until running ends or one has taken over.
func (p *planLoop) giveSigns(ctx, running context.Context) {
	progress := p.progress.Load()
	for signs := 0; !p.replaced.Load() && ctxtime.Sleep(running, signInterval) == nil; signs++ {
		if now := p.progress.Load(); now != progress {
			progress, signs = now, 0
		}
		if signs < maxSignsWithoutProgress {
			_ = p.updatePass(ctx, lastPass{replica: p.service.Self.ReplicaID}) // at worst, another replica takes over
		}
	}
}

// A sharedReport is a plan's report as last_pass stores it, with the fields that the API omits.
type sharedReport struct {
	Report  api.PlanReport
	Seed    uint64
	Probes  []string
	RetryAt time.Time
	Since   []time.Time // of the waits, and then the notes
}

// updatePass stores the state of this replica's pass, and its report if that has changed.
func (p *planLoop) updatePass(ctx context.Context, next lastPass) (err error) {
	p.mu.Lock()
	report := &sharedReport{Report: p.Report, Seed: p.seed, Probes: p.Report.Probes, RetryAt: p.Report.RetryAt}
	if !p.at.IsZero() {
		next.plannedAt = db.Micros(p.at)
	}
	p.mu.Unlock()
	for _, l := range slices.Concat(report.Report.Waits, report.Report.Notes) {
		report.Since = append(report.Since, l.Since)
	}
	if !reflect.DeepEqual(report, p.sharedReport) {
		if next.report, err = store.EncodeCompressed(report); err != nil {
			return err
		}
	}
	stored, err := p.service.WriteHint(ctx, "recording a planning pass", updatePassQuery, p.service.Self.ReplicaID,
		next.replica, next.readTo, next.pause.Microseconds(), next.dueIn.Microseconds(), next.plannedAt, next.report, next.report != nil)
	if p.sharedReport = nil; stored && next.replica != "" {
		p.sharedReport = report
	}
	if err == nil && !stored {
		p.replaced.Store(true)
	}
	return err
}

// copyReport makes the report of another replica's pass this one's, and asks for the probes that it needs.
func (p *planLoop) copyReport(last lastPass) error {
	if last.version == p.other.version || last.plannedAt == 0 {
		return nil
	}
	var shared sharedReport
	if p.other.reportVersion = last.reportVersion; last.report != nil {
		if err := store.DecodeCompressed(last.report, &shared); err != nil {
			return err
		}
	}
	p.mu.Lock()
	if p.at = db.FromMicros(last.plannedAt); last.report != nil {
		p.Report, p.seed, p.waits = shared.Report, shared.Seed, waitTimes{}
		p.Report.Probes, p.Report.RetryAt = shared.Probes, shared.RetryAt
		eachTimedLine(&p.Report, func(l *api.PlanLine, key api.PlanLine) {
			if len(shared.Since) > 0 {
				l.Since, p.waits[key], shared.Since = shared.Since[0], shared.Since[0], shared.Since[1:]
			}
		})
		p.reports.Add(1)
	}
	p.mu.Unlock()
	if last.report != nil || last.pause > 0 { // a pass that has just begun may no longer need them
		p.service.RequestProbes()
	}
	return nil
}
