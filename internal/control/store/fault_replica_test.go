package store_test

import (
	"bytes"
	"context"
	"database/sql"
	"fmt"
	"io"
	"net"
	"net/url"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/pressly/goose/v3/lock"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/testbed"
)

// faultLimit is generous, because these tests also run on loaded machines. Without a fix, each
// of them waits forever or fails after 30 seconds. TestClusterForReal checks the promised times.
const faultLimit = 25 * time.Second

func auditOnce(ctx context.Context, s *Fixture, action string) error {
	return s.Write(ctx, action, StartTime, Ada, func(x *store.Tx) error {
		_, err := x.Audit(action, "group/test", db.Detail{})
		return err
	})
}

func countAudited(t *testing.T, s *Fixture, action string) (n int) {
	t.Helper()
	if err := RawDB(t, s).QueryRow("SELECT count(*) FROM audit WHERE action = $1", action).Scan(&n); err != nil {
		t.Fatal(err)
	}
	return n
}

// sessionAs opens a session, runs text and leaves the session open.
func sessionAs(t *testing.T, application, address, text string) *pgconn.PgConn {
	t.Helper()
	c, err := pgconn.Connect(t.Context(), address+"&application_name="+application)
	if err == nil {
		t.Cleanup(func() { c.Conn().Close() })
		_, err = c.Exec(t.Context(), text).ReadAll()
	}
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// The cases run side by side, since they only wait.
func TestFrozenReplicaLosesItsLocks(t *testing.T) {
	t.Parallel()
	const lockHead = "BEGIN; UPDATE audit_head SET seq = seq"
	var waiting sync.WaitGroup
	defer waiting.Wait()
	finishes := func(name string, f func() error) {
		waiting.Go(func() {
			began := time.Now()
			if err := f(); err != nil || time.Since(began) > faultLimit {
				t.Errorf("%s: the other replica returned %v after %v", name, err, time.Since(began))
			}
		})
	}
	for name, messages := range map[string][]pgproto3.FrontendMessage{
		"in the middle of a statement": {&pgproto3.Parse{Query: "SELECT 1"}, &pgproto3.Bind{}, &pgproto3.Execute{}},
		"in the middle of a result":    {&pgproto3.Query{String: "SELECT repeat('x', 100000) FROM generate_series(1, 10000)"}},
	} {
		address := PostgresURL(t)
		s, frozen := NewFixture(t, address), sessionAs(t, "muster", address, lockHead).Frontend()
		for _, m := range messages {
			frozen.Send(m)
		}
		if err := frozen.Flush(); err != nil {
			t.Fatal(err)
		}
		finishes(name, func() error { return auditOnce(t.Context(), s, "other") })
	}

	cluster := ClusterOrSkip(t)
	cluster.MustExec(t, "CREATE DATABASE unmigrated")
	sessionAs(t, "muster", cluster.URL("unmigrated"), fmt.Sprintf("SELECT pg_advisory_lock(%d)", lock.DefaultLockID))
	waiting.Go(func() {
		ctx, cancel := context.WithTimeout(t.Context(), testbed.Patience) // includes every migration
		defer cancel()
		if d, err := db.Open(ctx, cluster.URL("unmigrated"), nil); err != nil {
			t.Errorf("with the migration lock: %v", err)
		} else {
			d.Close()
		}
	})

	// A real writer repeats its transaction when it resumes.
	address := PostgresURL(t)
	frozen, other := NewFixture(t, address), NewFixture(t, address)
	bystander := sessionAs(t, "muster", address, "BEGIN; SELECT * FROM audit")
	paused, resume := make(chan struct{}), make(chan struct{})
	pause := sync.OnceFunc(func() { close(paused); <-resume })
	resumed := make(chan error, 1)
	go func() {
		resumed <- frozen.Write(t.Context(), "frozen", StartTime, Ada, func(x *store.Tx) error {
			_, err := x.Audit("frozen", "group/test", db.Detail{})
			pause()
			return err
		})
	}()
	<-paused
	if err := auditOnce(t.Context(), other, "other"); err != nil {
		t.Errorf("between statements: %v", err)
	}
	close(resume)
	if err := <-resumed; err != nil || countAudited(t, other, "frozen") != 1 {
		t.Errorf("the resumed write returned %v, and was made %d times", err, countAudited(t, other, "frozen"))
	}
	if _, err := bystander.Exec(t.Context(), "COMMIT").ReadAll(); err != nil {
		t.Errorf("an idle transaction that blocked nobody was ended: %v", err)
	}
}

// If the response to a commit is lost, the batch must not be run again job by job.
func TestUnknownCommitIsNotRepeated(t *testing.T) {
	t.Parallel()
	s := NewFixture(t, PostgresURL(t))
	commits := 0
	s.InjectFault(func(c *sql.Conn, point string) error {
		if point != "COMMIT" {
			return nil
		}
		if commits++; commits == 1 {
			if !testbed.Poll(func() bool { return s.QueuedWrites() >= 2 }) {
				t.Error("the other writes were not queued")
			}
		} else if commits == 2 {
			_, _ = c.ExecContext(t.Context(), "COMMIT")
			_, _ = c.ExecContext(t.Context(), "SELECT pg_terminate_backend(pg_backend_pid())")
		}
		return nil
	})
	var callers sync.WaitGroup
	err := s.Write(t.Context(), "first", StartTime, Ada, func(x *store.Tx) error {
		for range 2 {
			callers.Go(func() {
				if err := auditOnce(t.Context(), s, "batched"); !api.IsCode(err, api.CodeUnavailable) {
					t.Errorf("got %v, want an unknown outcome", err)
				}
			})
		}
		_, err := x.Audit("first", "group/test", db.Detail{})
		return err
	})
	callers.Wait()
	if n := countAudited(t, s, "batched"); err != nil || n != 2 {
		t.Errorf("2 changes were made %d times: %v", n, err)
	}
}

// A snapshot has no time limit of its own, so only the monitor can end one on a paused server.
func TestPausedServerIsAbandoned(t *testing.T) {
	t.Parallel()
	direct, err := url.Parse(PostgresURL(t))
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	var paused atomic.Bool
	polled := make(chan struct{}, 1)
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			up, err := net.Dial("tcp", direct.Host)
			if err != nil {
				return
			}
			go func() { io.Copy(c, up); c.Close() }()
			go func() { io.Copy(pausableWriter{up, &paused, polled}, c); up.Close() }()
		}
	}()
	// The second server is cut off until the first is paused. Otherwise one slow attempt to connect would
	// move the store to the second server too early, and the monitor's query would never pass the first.
	second := &cuttableProxy{to: direct.Host, cut: true, conns: map[net.Conn]bool{}}
	secondListener := testbed.Listen(t)
	defer secondListener.Close()
	go second.serve(secondListener)
	both := *direct
	both.Host = l.Addr().String() + "," + secondListener.Addr().String()
	s := NewFixture(t, both.String())
	<-polled

	ctx, cancel := context.WithTimeout(t.Context(), 2*faultLimit)
	defer cancel()
	err = s.Snapshot(ctx, "reading", func(r *db.ReadTx) error {
		if wasPaused := paused.Swap(true); !wasPaused {
			second.setCut(false)
		}
		_, err := r.Get(db.HeadSeqQuery, nil, new(int64))
		return err
	})
	if err != nil {
		t.Errorf("the read did not go on at the second server: %v", err)
	}
	if err := auditOnce(ctx, s, "after"); err != nil {
		t.Error(err)
	}
}

// A pausableWriter discards data while paused. It signals when the monitor's query passes.
type pausableWriter struct {
	io.Writer
	paused *atomic.Bool
	polled chan struct{}
}

func (w pausableWriter) Write(p []byte) (int, error) {
	if bytes.Contains(p, []byte("pg_blocking_pids")) && len(w.polled) == 0 {
		w.polled <- struct{}{}
	}
	if w.paused.Load() {
		return len(p), nil
	}
	return w.Writer.Write(p)
}
