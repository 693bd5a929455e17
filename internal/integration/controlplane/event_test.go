package controlplane_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/statedir"
	"muster.internal/internal/testbed"
)

// A client that resumes from its last event receives every change once and in order,
// even if musterd is killed repeatedly.
func TestEventsSurviveKills(t *testing.T) {
	t.Parallel()
	for _, engine := range []string{"sqlite", "postgres"} {
		t.Run(engine, func(t *testing.T) {
			store := ""
			if engine == "postgres" {
				testbed.Extended(t)
				store = NewPostgresURL(t)
			}
			followKilled(t, t.TempDir(), store)
		})
	}
}

const changesPerRound = 40

func followKilled(t *testing.T, dir, store string) {
	var received []int64
	q := api.EventQuery{} // from the beginning
	for round := range 3 {
		pr := spawn(t, dir, "MUSTERD_TEST_STORE="+store)
		first, err := statedir.ReadFirstLogin(dir)
		if err != nil {
			t.Fatal(err)
		}
		anonymous, err := client.New(first.URL, "", client.Trust{CA: []byte(first.CA)})
		if err != nil {
			t.Fatal(err)
		}
		defer anonymous.Close()
		tok, err := anonymous.Login(t.Context(), api.Login{Name: first.Operator, Password: first.Password})
		if err != nil {
			t.Fatal(err)
		}
		admin := anonymous.WithToken(tok.Token)
		ctx, end := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		if round == 2 { // last round: read to the end
			head, err := admin.VerifyAudit(ctx)
			if err != nil || !head.OK {
				t.Fatalf("%+v %v", head, err)
			}
			err = admin.Events(ctx, q, func(e api.FeedEvent) error {
				if e.Kind != "" {
					received = append(received, e.ID)
				} else if e.ID >= head.VerifiedTo {
					return errors.ErrUnsupported
				}
				return nil
			})
			if !errors.Is(err, errors.ErrUnsupported) {
				t.Fatal(err)
			}
		} else {
			for range 4 {
				wg.Go(func() {
					for ctx.Err() == nil {
						if _, err := admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly}); err != nil {
							return
						}
					}
				})
			}
			n := 0
			err = admin.Events(ctx, q, func(e api.FeedEvent) error {
				if e.ID > 0 {
					q.After = e.ID
				}
				if e.Kind == "" {
					return nil
				}
				received = append(received, e.ID)
				if n++; n == changesPerRound {
					pr.kill() // events in flight are still received
				}
				return nil
			})
			if !errors.As(err, new(*client.Unreachable)) {
				t.Errorf("round %d: the stream ended with %v", round, err)
			}
		}
		end()
		wg.Wait()
		pr.kill()
	}
	for i, id := range received {
		if id != int64(i+1) {
			t.Fatalf("event %d is number %d", i+1, id)
		}
	}
	if len(received) < 2*changesPerRound {
		t.Fatalf("%d events", len(received))
	}
	t.Logf("%d events, each once and in order, over two kills", len(received))
}

// Install steps arrive before the completion event, also at another replica. A key that
// may read only registrations gets only steps, and one that may read only the audit log
// gets only changes.
func TestInstallEvents(t *testing.T) {
	t.Parallel()
	p := NewServer(t, NewPostgresURL(t))
	p.AddBootImage()
	o := p.Replica()
	readers := map[string]*client.Client{"admin": o.Admin, "read_only": o.NewKeyClient(api.ScopeReadOnly), "audit_only": o.NewKeyClient(api.ScopeAuditOnly)}
	m := p.NewBareMachine(1)
	type received struct{ kinds []string }
	got := map[string]*received{}
	var wg, ready sync.WaitGroup
	var mu sync.Mutex
	for name, c := range readers {
		ready.Add(1)
		var once sync.Once
		got[name] = new(received)
		wg.Go(func() {
			ctx, cancel := context.WithTimeout(p.Context(), testbed.Patience)
			defer cancel()
			c.Events(ctx, api.EventQuery{After: api.FromNow, Subject: "registration/" + m.UUID}, func(e api.FeedEvent) error {
				if e.Kind == "" {
					once.Do(ready.Done)
					return nil
				}
				text := strings.TrimPrefix(e.Kind, "registration.")
				var d api.ProgressDetail
				if e.ID == 0 && json.Unmarshal(e.Detail, &d) == nil {
					text = fmt.Sprintf("%d/%s", d.N, d.Step)
				}
				if text == "announce" || text == "survey" {
					return nil
				}
				mu.Lock()
				defer mu.Unlock()
				got[name].kinds = append(got[name].kinds, text)
				if e.Kind == "registration.setup_complete" || d.Step == "complete" && name == "read_only" {
					return errors.ErrUnsupported
				}
				return nil
			})
		})
	}
	ready.Wait()
	grant := m.StartSetup()
	b := m.OpenBundle(grant.Attempt)
	p.OK(p.Booter.SetupProgress(p.Context(), m.UUID, api.SetupProgress{Attempt: grant.Attempt, Session: m.Session,
		Steps: []api.SetupStep{{Step: "build", Percent: 60, Text: "building the pool"}, {Text: "a line"}}}))
	wait, err := o.Admin.InstallLog(p.Context(), api.InstallQuery{ServerUUID: m.UUID, After: 2, Wait: 30 * time.Second})
	p.OK(err)
	if wait.Step != "build" || wait.Percent != 60 || len(wait.Lines) != 2 {
		t.Errorf("%+v", wait)
	}
	p.OK(m.Complete(b))
	wg.Wait()
	l, err := p.Admin.InstallLog(p.Context(), api.InstallQuery{OperationID: grant.OperationID})
	p.OK(err)
	if l.Outcome != api.InstallComplete || l.Last != 5 {
		t.Errorf("%+v", l)
	}
	steps := "1/approved 2/taken 3/build 4/ 5/complete"
	for name, want := range map[string]string{"read_only": steps, "audit_only": "approve_setup take setup_complete"} {
		if have := strings.Join(got[name].kinds, " "); have != want {
			t.Errorf("%s received %s, want %s", name, have, want)
		}
	}
	all := strings.Join(got["admin"].kinds, " ")
	if strings.Index(all, "5/complete") > strings.Index(all, "setup_complete") || len(got["admin"].kinds) != 8 {
		t.Errorf("admin received %s", all)
	}
}

// A subscriber that stops reading is dropped with an error and can resume where it left
// off.
func TestSlowSubscriberIsDropped(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	s := p.Control.As(api.Caller{Operator: "ada", Role: api.Admin})
	stuck, going := make(chan struct{}), make(chan struct{})
	var received []int64
	q := api.EventQuery{After: api.FromNow}
	listen := func(e api.FeedEvent) error {
		if e.ID > 0 {
			q.After = e.ID
		}
		if e.Kind == "" {
			if going != nil {
				close(going)
				going = nil
			}
			return nil
		}
		received = append(received, e.ID)
		<-stuck
		return nil
	}
	ended := make(chan error, 1)
	first := going
	go func() { ended <- s.Events(t.Context(), q, listen) }()
	<-first
	const n = 700 // more than eventBuffer
	change := func() {
		MustCall(p, func(ctx context.Context) (api.CreatedKey, error) {
			return s.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})
		})
	}
	for range n - 1 {
		change()
	}
	// Once another subscriber has received the last event live, the hub has dropped the
	// slow one.
	done, lastChange := errors.New("done"), sync.OnceFunc(change)
	if err := s.Events(t.Context(), api.EventQuery{After: MustCall(p, s.VerifyAudit).VerifiedTo}, func(e api.FeedEvent) error {
		if lastChange(); e.Kind != "" {
			return done
		}
		return nil
	}); !errors.Is(err, done) {
		t.Fatal(err)
	}
	close(stuck)
	if err := <-ended; !api.IsCode(err, api.CodeUnavailable) {
		t.Fatalf("the stream ended with %v", err)
	}
	lost := len(received)
	ctx, cancel := context.WithCancel(t.Context())
	last := MustCall(p, s.VerifyAudit).VerifiedTo
	s.Events(ctx, q, func(e api.FeedEvent) error {
		if e.Kind != "" {
			received = append(received, e.ID)
		}
		if e.ID >= last {
			cancel()
		}
		return nil
	})
	for i, id := range received {
		if id != received[0]+int64(i) {
			t.Fatalf("%d follows %d", id, received[max(0, i-1)])
		}
	}
	if len(received) != n || lost >= n {
		t.Errorf("received %d events, %d of them before being dropped", len(received), lost)
	}
}
