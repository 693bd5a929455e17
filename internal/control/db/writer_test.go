package db

import (
	"context"
	"database/sql"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
)

// The writer's own time limit must not look like the end of the caller's context.
func TestBatchTimeoutBlamesTheDatabase(t *testing.T) {
	forEachEmptyDatabase(t, func(t *testing.T, url string, _ *sql.DB) {
		d := openDB(t, url)
		err := d.Write(t.Context(), "writing", time.Now(), api.SystemCaller, func(x *Tx) error {
			return x.conn.recordError(context.DeadlineExceeded)
		})
		if !api.IsCode(err, api.CodeUnavailable) || !strings.Contains(err.Error(), "the database is not responding; nothing was changed") {
			t.Errorf("error = %v", err)
		}
		check(t, auditOnce(t, d))
	})
}

func TestReplicasQueueForTheAuditChain(t *testing.T) {
	t.Parallel()
	pg, name := newPostgresDatabase(t)
	const replicas, callers, writes = 3, 4, 10
	var retries atomic.Int64
	var all []*DB
	for range replicas {
		d := openDB(t, pg.URL(name))
		d.OnCommit(func(s CommitStats) { retries.Add(int64(s.Retries)) })
		all = append(all, d)
	}
	var running sync.WaitGroup
	for i := range replicas * callers {
		running.Go(func() {
			for range writes {
				if err := auditOnce(t, all[i%replicas]); err != nil {
					t.Error(err)
				}
			}
		})
	}
	running.Wait()
	v, err := all[0].VerifyAudit(t.Context())
	if err != nil || !v.OK || v.VerifiedTo != replicas*callers*writes || retries.Load() > 0 {
		t.Errorf("%d retries; audit log: %+v, %v", retries.Load(), v, err)
	}
}

func TestSlowReplicaGetsToWrite(t *testing.T) {
	t.Parallel()
	pg, name := newPostgresDatabase(t)
	slow, other, raw := openDB(t, pg.URL(name)), openDB(t, pg.URL(name)), openRaw(t, "pgx", pg.URL(name))
	var others sync.WaitGroup
	defer others.Wait()
	attempts := 0
	check(t, slow.Write(t.Context(), "slow", time.Now(), api.SystemCaller, func(x *Tx) error {
		others.Go(func() {
			if err := auditOnce(t, other); err != nil {
				t.Error(err)
			}
		})
		if attempts++; attempts == 1 {
			others.Wait() // until the other has ended this session
		} else {
			time.Sleep(stalledAfter + 3*monitorInterval) // as if it lacked CPU time
		}
		_, err := x.Audit("slow", "group/test", Detail{})
		return err
	}))
	if n := count(t, raw, "audit WHERE action = 'slow'"); n != 1 || attempts != 2 {
		t.Errorf("written %d times in %d attempts, want once in two", n, attempts)
	}
	others.Wait()
	if check(t, auditOnce(t, slow)); slow.writer.slow {
		t.Error("the replica still asks for patience after a quick transaction")
	}
}

// One statement exceeds the time limit. The statements of another job do so only together.
func TestSlowJobsDoNotFailOthers(t *testing.T) {
	t.Parallel()
	pg, name := newPostgresDatabase(t)
	d := openDB(t, pg.URL(name))
	d.jobTimeout = 10 * time.Second // on a loaded machine, any statement may be several seconds late
	sleep := &Query{"sleep", "SELECT 1 FROM pg_sleep($1)"}
	var batch []*job
	for _, seconds := range [][]float64{{0}, {3600}, {2.1}, slices.Repeat([]float64{1}, 11), {0}} {
		batch = append(batch, &job{ctx: t.Context(), now: time.Now(), by: api.SystemCaller, done: make(chan struct{}), run: func(x *Tx) error {
			for _, s := range seconds {
				if _, err := x.Get(sleep, []any{s}, new(int)); err != nil {
					return err
				}
			}
			_, err := x.Audit("test", "group/test", Detail{})
			return err
		}})
	}
	d.writer.runBatch(batch) // the writer's own goroutine has nothing to do
	for i, j := range batch {
		if slow := i == 1; slow != api.IsCode(j.err, api.CodeUnavailable) || !slow && j.err != nil {
			t.Errorf("job %d: %v", i, j.err)
		}
	}
	if head, err := d.Head(t.Context()); err != nil || head != int64(len(batch)-1) {
		t.Errorf("%d entries, %v", head, err)
	}
}
