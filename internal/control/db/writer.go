package db

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/sys/safego"
)

const (
	maxBatchJobs      = 64 // maximum transactions per commit
	maxCommitAttempts = 12 // maximum attempts after conflicts with another process

	// maxBatchTime is the time after which a batch starts no further jobs. The remaining jobs form the
	// next batch, so that slow jobs do not keep the write lock from other replicas or use up the time
	// of later jobs.
	maxBatchTime = 2 * time.Second
	// jobTimeout limits each statement of a job, and also the start and the end of a batch. A job as a
	// whole has no limit, because a large plan would then never commit on a slow machine.
	jobTimeout = 30 * time.Second
	// lockTimeout limits each wait for a lock on PostgreSQL. If the lock's holder is a frozen replica of
	// musterd, the wait ends much sooner, because that replica's session is terminated; see stalledAfter.
	lockTimeout = 20 * time.Second
)

// groupWriter performs all of a process's database writes, using group commit. The
// transactions of concurrent callers run one after another and share a commit. If one
// fails after it has written, the whole batch is rerun with a savepoint around each
// transaction.
type groupWriter struct {
	db               *DB
	jobs             chan *job
	quit             chan struct{}
	stopped          chan struct{}
	once             sync.Once
	conn             *writeConn       // nil before first use and after an error
	pending          atomic.Int64     // the number of calls of Write that are waiting for their result
	audited          []api.AuditEntry // audit entries of the current attempt to commit
	stats            CommitStats      // statistics of the current batch
	disk             diskState        // whether the database's disk is full; see checkDisk
	failedOnFullDisk bool             // a commit failed on a full disk; see makeRoom
	slow             bool             // the last transaction took stalledAfter or longer; see slowStalledAfter
}

// job is one caller's transaction.
type job struct {
	ctx  context.Context
	name string
	now  time.Time
	by   api.Caller
	run  func(*Tx) error
	err  error
	done chan struct{}

	timedOut bool // a statement exceeded jobTimeout, so the batch is run again without this job
}

func newGroupWriter(d *DB) *groupWriter {
	w := &groupWriter{db: d, jobs: make(chan *job, maxBatchJobs), quit: make(chan struct{}), stopped: make(chan struct{})}
	safego.Go(nil, w.loop)
	return w
}

func (w *groupWriter) close() {
	w.once.Do(func() { close(w.quit) })
	<-w.stopped
}

// Write runs f atomically and returns once the result is durable. f may run more than
// once, so it must assign its results rather than append to them.
//
// In a dry run (api.WithDryRun), a successful f is rolled back and Write returns
// api.ErrDryRun.
func (d *DB) Write(ctx context.Context, name string, now time.Time, by api.Caller, f func(*Tx) error) error {
	j := &job{ctx: ctx, name: name, now: now, by: by, run: f, done: make(chan struct{})}
	if api.IsDryRun(ctx) {
		if skips, isSet := ctx.Value(skipKey{}).(func() bool); isSet && skips() {
			return api.ErrDryRun
		}
		j.run = func(t *Tx) error { return cmp.Or(f(t), api.ErrDryRun) }
	}
	d.writer.pending.Add(1)
	defer d.writer.pending.Add(-1)
	select {
	case <-d.writer.quit:
		return errClosed()
	case <-ctx.Done():
		return ctx.Err()
	case d.writer.jobs <- j:
	}
	select {
	case <-j.done:
		return j.err
	case <-d.writer.stopped:
		// The writer may have completed the job just before it stopped.
		select {
		case <-j.done:
			return j.err
		default:
			return errClosed()
		}
	}
}

type skipKey struct{}

// SkipDryRunsIf returns a context in which a dry run of Write first calls the function skips. If that
// returns true, Write reports a successful dry run (api.ErrDryRun) without running the transaction.
func SkipDryRunsIf(ctx context.Context, skips func() bool) context.Context {
	return context.WithValue(ctx, skipKey{}, skips)
}

func errClosed() error {
	return api.Problemf(api.CodeUnavailable, "the control plane is shutting down; try again")
}

// loop commits the queued jobs in batches. When the writer is closed, it finishes the jobs that are
// already queued.
func (w *groupWriter) loop() {
	defer close(w.stopped)
	defer w.discardConn()
	for {
		select {
		case j := <-w.jobs:
			w.runSafely(w.nextBatch(j))
		case <-w.quit:
			for {
				select {
				case j := <-w.jobs:
					w.runSafely(w.nextBatch(j))
				default:
					return
				}
			}
		}
	}
}

// nextBatch returns the given job followed by the queued jobs, up to maxBatchJobs in all. It does not
// wait for jobs, but yields the processor once, so that goroutines that are about to queue one can do so.
func (w *groupWriter) nextBatch(first *job) []*job {
	runtime.Gosched()
	batch := []*job{first}
	for len(batch) < maxBatchJobs {
		select {
		case j := <-w.jobs:
			batch = append(batch, j)
		default:
			return batch
		}
	}
	return batch
}

// runSafely calls runBatch and recovers from a panic in the writer's own code. It then releases the
// write lock and fails the unfinished jobs, so that no caller waits forever.
func (w *groupWriter) runSafely(batch []*job) {
	err := safego.Do(func() { w.runBatch(batch) })
	if err == nil {
		return
	}
	w.discardConn()
	w.db.feed.wakeAll()
	w.db.commits.wakeAll()
	for _, j := range batch {
		select {
		case <-j.done:
		default:
			j.err = api.Problemf(api.CodeInternal, "%s may or may not have happened, so check the current state: %v", j.name, err)
			close(j.done)
		}
	}
}

// runBatch commits a batch, in several parts if it is slow, and completes each of its jobs.
func (w *groupWriter) runBatch(batch []*job) {
	for len(batch) > 0 {
		began := time.Now()
		w.stats = CommitStats{}
		part, err := w.commitWithRetry(batch)
		batch = batch[len(part):]
		if err != nil && len(part) > 1 && w.mayBeOneJob(err) {
			// One job may have caused the failure, so run each on its own.
			for _, j := range part {
				w.runBatch([]*job{j})
			}
			continue
		}
		w.stats.Took = time.Since(began)
		w.complete(part, err)
	}
}

// complete reports the result of a commit to the onCommit callback, to the goroutines that wait for
// changes, and to the jobs of the batch.
func (w *groupWriter) complete(batch []*job, err error) {
	w.stats.Failed = slices.ContainsFunc(batch, func(j *job) bool { return j.timedOut })
	if err != nil {
		w.stats.Failed = true
	}
	w.db.lastWriteFailed.Store(w.stats.Failed)
	if w.db.onCommit != nil {
		if err == nil {
			w.stats.Audited = w.audited
		}
		w.db.onCommit(w.stats)
	}
	// Signal the change before completing the jobs. If a job revoked an API key, the key is then no
	// longer served from a cache by the time that the job's caller gets its result.
	if !onlyRefusals(len(batch), w.audited) {
		w.db.feed.wakeAll()
	}
	if err != nil {
		w.db.commits.wakeAll() // a commit that reported an error may still have happened
	} else if len(w.audited) > 0 {
		w.db.commits.wakeAll()
	}
	for _, j := range batch {
		if err != nil {
			// Use problemFor and not publicError, which would return context.DeadlineExceeded unchanged.
			// Here an exceeded deadline is always the writer's own timeout, and never the caller's.
			j.err = w.db.problemFor(j.name, err)
		}
		close(j.done)
	}
}

// mayBeOneJob reports whether a single job may have caused err, so that the failed batch should be run
// again job by job. It returns false after a commit with an unknown outcome, because a rerun could make
// each change twice. It also returns false if a shared database is unavailable or locked, because each
// job would then wait for a timeout of its own.
func (w *groupWriter) mayBeOneJob(err error) bool {
	if errors.Is(err, ErrInjectedCrash) || errors.Is(err, errCommitUnknown) {
		return false
	}
	class := w.db.engine.classifyError(err)
	return !w.db.engine.isShared() || (class != unavailable && class != busy)
}

// commitWithRetry commits as many jobs of a batch as fit in maxBatchTime, usually all, and returns
// those jobs; err applies to all of them. It retries on conflicts, and reconnects once if the
// connection fails before the commit.
func (w *groupWriter) commitWithRetry(batch []*job) (part []*job, err error) {
	reconnected := false
	for try := 1; ; try++ {
		part, outcomeUnknown, err := w.tryCommit(batch, false)
		if err == nil {
			return part, nil
		}
		w.failedOnFullDisk = w.db.IsDiskFull()
		switch class := w.db.engine.classifyError(err); {
		case err == errSlowJob:
		// Try again. The job that timed out is marked, and the next attempt skips it.
		case (class == retryable || class == uniqueViolation) && try < maxCommitAttempts:
			w.stats.Retries++
			// Wait for a random time, whose upper bound doubles with each attempt, so that the conflicting
			// processes do not collide again.
			time.Sleep(rand.N(backoff.Delay(time.Millisecond, 64*time.Millisecond, try)))
		case class == outOfSpace && try < maxFullAttempts && w.failedOnFullDisk:
		// The next attempt frees space by deleting a filler file that is kept for this purpose; see makeRoom.
		case class == unavailable && !outcomeUnknown && !reconnected:
			reconnected = true
		case outcomeUnknown:
			return part, fmt.Errorf("%w: %w", errCommitUnknown, err)
		default:
			return part, err
		}
	}
}

var (
	errCommitUnknown = errors.New("the connection broke during a commit")
	ErrInjectedCrash = errors.New("crash injected by a test")
	errPartialJob    = errors.New("a job in the batch failed after writing")
	errSlowJob       = errors.New("a job in the batch exceeded its time limit")
)

// tryCommit runs as many jobs of a batch as fit in maxBatchTime in one database transaction, and
// returns those jobs. If the argument savepoints is true, each job gets a savepoint, so that a job that
// fails is rolled back alone. After an error nothing was committed, unless outcomeUnknown is set.
func (w *groupWriter) tryCommit(batch []*job, savepoints bool) (part []*job, outcomeUnknown bool, err error) {
	defer func() {
		if err != nil && !w.rollBackConflict(err) {
			w.discardConn() // rolls back; a suspect connection is never reused
		}
	}()
	w.audited = w.audited[:0]
	// Note in w.slow whether this attempt takes so long that other replicas would treat this one as
	// frozen. The timer starts before w.begin, because another replica can terminate this database
	// session as stalled even before w.begin returns.
	began := time.Now()
	defer func() { w.slow = time.Since(began) >= stalledAfter }()
	if err = w.begin(); err != nil {
		return batch, false, err
	}
	c := w.conn
	began = time.Now() // the wait for the write lock does not count toward maxBatchTime
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	c.timeout = safego.After(w.db.jobTimeout, cancel)
	defer c.timeout.Stop()
	var chain auditHead
	wrote, changed := false, false
	for i, j := range batch {
		if i > 0 && time.Since(began) > maxBatchTime {
			batch = batch[:i]
			break
		}
		if j.timedOut {
			continue
		}
		if j.err = j.ctx.Err(); j.err != nil {
			continue
		}
		t := &Tx{ctx: ctx, conn: c, Now: j.now.UTC().Truncate(time.Microsecond), Caller: j.by, auditHead: chain}
		t.Cause.Reason = api.ReasonOf(j.ctx)
		err = w.runJob(t, j, savepoints, len(batch) == 1)
		if err == errPartialJob {
			// The failed job's writes cannot be undone alone, so start over with a savepoint for each job.
			if err = c.execSimple(ctx, "ROLLBACK"); err == nil {
				return w.tryCommit(batch, true)
			}
		}
		if err != nil && ctx.Err() != nil && w.db.engine.isShared() { // SQLite's statements have no time limit
			j.timedOut = true
			j.err = w.db.problemFor(j.name, context.DeadlineExceeded)
			return batch, false, errSlowJob
		}
		if err != nil {
			return batch, false, err
		}
		if j.err == nil {
			chain = t.auditHead
			wrote = wrote || t.wrote
			changed = changed || (t.wrote && !t.LastSeenOnly)
			w.audited = append(w.audited, t.audited...)
		}
	}
	outcomeUnknown, err = w.end(chain, wrote, changed)
	return batch, outcomeUnknown, err
}

// begin connects if necessary, and starts a transaction once it has the write lock.
func (w *groupWriter) begin() error {
	ctx, cancel := context.WithTimeout(context.Background(), jobTimeout)
	defer cancel()
	if err := w.db.checkUsable(); err != nil {
		return err
	}
	w.checkDisk()
	if w.conn == nil {
		c, err := w.db.engine.connect(ctx)
		if err != nil {
			return err
		}
		w.conn = &writeConn{db: w.db, conn: c, effects: map[*Query]writeEffect{}}
	}
	c, asked := w.conn, time.Now()
	c.seen = w.db.history.position()
	c.written, c.timeout = nil, nil
	err := c.execSimple(ctx, w.db.engine.beginWriteSQL(w.slow))
	w.stats.Waited += time.Since(asked)
	if err != nil {
		return err
	}
	return w.db.checkSchema(&Tx{ctx: ctx, conn: c})
}

// end commits the transaction, or rolls it back if no job wrote. The argument chain is the new head of
// the audit log. hasChanges is true if a job wrote more than bookkeeping such as last-seen times.
func (w *groupWriter) end(chain auditHead, wrote, hasChanges bool) (outcomeUnknown bool, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), jobTimeout)
	defer cancel()
	c := w.conn
	if !wrote {
		return false, c.execSimple(ctx, "ROLLBACK")
	}
	w.makeRoom()
	if err = chain.save(ctx, c); err != nil {
		return false, err
	}
	audited := slices.ContainsFunc(w.audited, func(e api.AuditEntry) bool { return !api.IsRefusalSubject(e.Subject) })
	if err = saveRecentWrite(&Tx{ctx: ctx, conn: c}, c.written, hasChanges || audited); err != nil {
		return false, err
	}
	if err = w.db.checkUsable(); err != nil {
		return false, err
	}
	err = c.execSimple(ctx, "COMMIT")
	if hasChanges {
		w.db.changes.Add(1) // count the change even after an error: the commit may have succeeded
	}
	if err != nil {
		return w.db.engine.classifyError(err) == unavailable, err
	}
	w.db.history.advance(Position{chain.seq, chain.hash})
	w.reuseLog(ctx)
	if w.db.fault != nil { // a test may simulate a crash just after the commit
		if err = w.db.fault(c.conn.sql, "committed"); err != nil {
			return true, ErrInjectedCrash
		}
	}
	return false, nil
}

// runJob runs one job and stores the job's own error in j.err. An error that runJob returns fails the
// whole batch.
func (w *groupWriter) runJob(t *Tx, j *job, savepoints, onlyJob bool) error {
	if savepoints {
		if err := t.conn.execSimple(t.ctx, "SAVEPOINT job"); err != nil {
			return err
		}
	}
	err := safego.Call(func() error { return j.run(t) })
	if t.conn.firstErr != nil {
		return t.conn.firstErr
	}
	if t.wrote {
		if w.disk.full {
			// On a full disk, refuse all writes except essential ones, such as a login.
			err = cmp.Or(err, t.checkEssential(w.db.onDisk().ballast()))
		}
		canRollBackAlone := savepoints || onlyJob
		if err != nil && !canRollBackAlone {
			return errPartialJob
		}
	}
	j.err = w.db.publicError(j.name, err)
	if !savepoints {
		return nil
	}
	if err != nil {
		if err := t.conn.execSimple(t.ctx, "ROLLBACK TO SAVEPOINT job"); err != nil {
			return err
		}
	}
	return t.conn.execSimple(t.ctx, "RELEASE SAVEPOINT job")
}

// rollBackConflict rolls the transaction back if the given error is a conflict with another process, and
// reports whether it did. Rolling back is cheaper than discarding the connection, because a new
// connection would have to prepare every statement again.
func (w *groupWriter) rollBackConflict(cause error) bool {
	if w.conn == nil || !w.db.engine.isShared() || w.db.engine.classifyError(cause) != retryable {
		return false
	}
	ctx, cancel := context.WithTimeout(context.Background(), jobTimeout)
	defer cancel()
	w.conn.firstErr = nil
	return w.conn.conn.execSimple(ctx, "ROLLBACK") == nil
}

func (w *groupWriter) discardConn() {
	if w.conn != nil {
		w.conn.conn.close()
		w.conn = nil
	}
}

// publicError is like problemFor, but returns a context's cancellation or deadline error unchanged,
// because that context may be the caller's.
func (d *DB) publicError(name string, err error) error {
	if (errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)) && !isConnectError(err) {
		return err
	}
	return d.problemFor(name, err)
}

// problemFor converts a database error into one that is safe to show to callers, and logs
// the cause.
func (d *DB) problemFor(name string, err error) error {
	if err == nil {
		return nil
	}
	var p *api.Problem
	if errors.As(err, &p) || errors.Is(err, api.ErrDryRun) || errors.Is(err, ErrInjectedCrash) {
		return err
	}
	d.log.Error("database operation failed", "operation", name, "cause", err.Error())
	switch class := d.engine.classifyError(err); {
	case errors.Is(err, errCommitUnknown):
		p = api.Problemf(api.CodeUnavailable, "the database connection was lost during the commit, "+
			"so the change may or may not have happened; check the current state, then try again")
	case errors.Is(err, errFileReplaced):
		p = api.Problemf(api.CodeUnavailable, "%v; nothing was changed: restore the file, or restart musterd to use the new one", errFileReplaced)
	case class == outOfSpace:
		p = api.Problemf(api.CodeUnavailable, "the database is out of space; nothing was changed: free disk space on its host, then try again")
	case class == unavailable:
		p = api.Problemf(api.CodeUnavailable, "%s", describeUnavailable(err))
	case class == busy || class == retryable || class == uniqueViolation:
		p = api.Problemf(api.CodeUnavailable, "the database is busy with other writers; nothing was changed: try again")
	default:
		return api.Problemf(api.CodeInternal, "%s failed with an internal error; nothing was changed: see the musterd log for the cause", name)
	}
	p.RetryAfter = 2
	return p
}
