package fleet

import (
	"context"
	"database/sql"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/stdlib"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/lifecycle"
)

// step is an operation that must be atomic across a crash. It is rerun after each
// crash, so it must compute its inputs each time.
type step struct {
	name string
	do   func(ctx context.Context, t testing.TB, s *Fleet) error
}

// again returns a copy of the step that runs without crashes, like a machine that
// retries after a lost response.
func (st step) again() step {
	st.name += ", again"
	return st
}

func (st step) undisturbed() bool { return strings.HasSuffix(st.name, ", again") }

// crashLife returns a sequence of steps that covers every event.
func crashLife() []step {
	b, c, d := boxNo(1), boxNo(2), boxNo(3)
	now := start
	at := func() time.Time { now = now.Add(time.Second); return now }
	var k kept
	var reply api.RegisterReply
	// A crash after the commit loses the response, so the steps keep the last response
	// received.
	sight := func(b box) step {
		return step{"sight", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			_, err := s.Sight(ctx, start, booterCaller, "b1", []api.Sighting{{MAC: b.mac, Arch: 7}})
			return err
		}}
	}
	announce := func(b box, session string) step {
		return step{"announce", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			_, err := s.Announce(ctx, at(), booterCaller, b.announcement(session))
			return err
		}}
	}
	survey := func(b box, session string) step {
		return step{"survey", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			return s.Survey(ctx, at(), booterCaller, b.uuid, api.Survey{Session: session, Disks: b.disks()})
		}}
	}
	approveSetup := func(b box) step {
		return step{"approve_setup", func(ctx context.Context, t testing.TB, s *Fleet) error {
			_, err := s.ApproveSetup(ctx, start, ada, b.uuid, approval(t, s, b, start))
			return err
		}}
	}
	take := func(b box, epoch int64, session string) step {
		return step{"take", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			_, err := s.TakeBundle(ctx, start, booterCaller, b.uuid, api.TakeRequest{Epoch: epoch, Session: session}, k.seal)
			return err
		}}
	}
	operator := func(b box, e api.Event) step {
		return step{string(e), func(ctx context.Context, _ testing.TB, s *Fleet) error {
			_, err := s.RaiseRegistration(ctx, start, ada, b.uuid, e)
			return err
		}}
	}
	record := func(b box, e api.Event) step {
		return step{string(e), func(ctx context.Context, _ testing.TB, s *Fleet) error {
			_, err := s.RaiseBootRecord(ctx, start, ada, b.mac, e)
			return err
		}}
	}
	clock := func(name string, after time.Duration) step {
		return step{name, func(ctx context.Context, _ testing.TB, s *Fleet) error {
			_, err := s.Expire(ctx, start.Add(after))
			return err
		}}
	}
	register := step{"register", func(ctx context.Context, _ testing.TB, s *Fleet) (err error) {
		r, err := s.Register(ctx, start, nobody, api.RegisterRequest{ServerUUID: c.uuid, Sysinfo: c.sysinfo()})
		if err == nil {
			reply = r
		}
		return err
	}}
	approve := step{"approve", func(ctx context.Context, _ testing.TB, s *Fleet) error {
		_, err := s.ApproveCode(ctx, start, ada, reply.ClaimCode)
		return err
	}}
	deliver := step{"deliver", func(ctx context.Context, _ testing.TB, s *Fleet) error {
		_, err := s.RegisterStatus(ctx, start, nobody, reply.PollToken)
		return err
	}}
	rescue, normal, image := api.RescueMode, api.NormalMode, "enroll"
	set := func(name string, ch api.BootChange) step {
		return step{name, func(ctx context.Context, _ testing.TB, s *Fleet) error {
			_, err := s.SetBootRecord(ctx, start, ada, d.mac, ch)
			return err
		}}
	}
	return []step{
		sight(b), announce(b, "s1"), survey(b, "s1"), approveSetup(b), take(b, 1, "s1"),
		{"setup_failed", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			return s.SetupFailed(ctx, start, booterCaller, b.uuid, api.SetupOutcome{Epoch: 1, Reason: "foreign pool"})
		}},
		approveSetup(b), announce(b, "s2"), // a new session voids the approval
		survey(b, "s2"), approveSetup(b),
		{"session_changed", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			return s.SessionChanged(ctx, start, booterCaller, b.uuid, api.SessionChange{MAC: b.mac, Source: "10.77.0.66", Reason: "refused"})
		}},
		approveSetup(b), operator(b, lifecycle.CancelSetup),
		approveSetup(b), take(b, 5, "s2"), clock("expire", api.SetupDeadline+time.Minute),
		approveSetup(b), take(b, 6, "s2"),
		{"setup_complete", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			return s.SetupComplete(ctx, start, booterCaller, b.uuid, api.SetupOutcome{Epoch: 6, Proof: k.proof(b, 6), MACs: []string{b.mac, "52:54:00:00:00:77"}})
		}},
		{"refresh", func(ctx context.Context, t testing.TB, s *Fleet) error {
			r := must[api.Registration](t)(s.Registration(ctx, b.uuid))
			by := api.Caller{KeyID: r.BoundKeyID, Scope: api.ScopeAgent, ServerUUID: b.uuid}
			_, err := s.Refresh(ctx, start, by, api.RefreshRequest{Epoch: 6, Sysinfo: b.sysinfo()})
			return err
		}},
		{"conflict", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			a := b.announcement("s9")
			a.Sysinfo, a.MAC = boxNo(9).sysinfo(), boxNo(9).mac
			a.Sysinfo = []byte(replaceUUID(string(a.Sysinfo), boxNo(9).uuid, b.uuid))
			_, err := s.Announce(ctx, start, booterCaller, a)
			if api.IsCode(err, api.CodeConflict) {
				return nil
			}
			return err
		}},
		operator(b, lifecycle.Disable),
		{"delete", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			return s.DeleteRegistration(ctx, start, ada, b.uuid)
		}},
		register, register.again(), approve, deliver, operator(c, lifecycle.Disable),
		register, clock("expire_code", 2*time.Hour), register.again(), approve, clock("expire_key", 2*time.Hour),
		set("rescue_on", api.BootChange{Mode: &rescue}), clock("expire_rescue", 5*time.Hour),
		set("rescue_on", api.BootChange{Mode: &rescue}), set("rescue_off", api.BootChange{Mode: &normal}),
		set("pin", api.BootChange{AssignedImage: &image}), set("set", api.BootChange{KernelArgs: &[]string{"console=ttyS0"}}),
		record(d, lifecycle.Enroll), record(d, lifecycle.Decommission), record(d, lifecycle.Reactivate),
		{"set_policy", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			_, err := s.SetBootPolicy(ctx, start, ada, testPolicy())
			return err
		}},
		{"add_image", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			_, err := s.AddImage(ctx, start, ada, api.Image{Name: "other", Digest: digestNo(2)})
			return err
		}},
		{"remove_image", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			return s.RemoveImage(ctx, start, ada, "other")
		}},
		{"create_key", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			_, err := s.CreateKey(ctx, start, ada, api.CreateKeyRequest{Scope: api.ScopeFull})
			return err
		}},
		{"create_operator", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			_, err := s.FirstOperator(ctx, start, "ada", "correct horse battery")
			return err
		}},
		{"login", func(ctx context.Context, _ testing.TB, s *Fleet) error {
			_, err := s.Login(ctx, start, "", api.Login{Name: "ada", Password: "correct horse battery"})
			return err
		}},
	}
}

// TestACrashBetweenAnyTwoStatementsChangesNothing reruns every event with a crash at a
// later point each time, until it succeeds. Each crash must leave the database
// unchanged. PostgreSQL connections are slow to open, so the fast suite crashes only
// one event in three there.
func TestACrashBetweenAnyTwoStatementsChangesNothing(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		site(t, s)
		db := behind(t, s)
		points := 0
		for i, st := range crashLife() {
			if st.undisturbed() || s.Shared() && !slow && i%3 != 0 {
				if err := st.do(t.Context(), t, s); err != nil {
					t.Fatalf("%s: %v", st.name, err)
				}
				continue
			}
			n := crashEverywhere(t, s, db, st, 1+i%stride(s), stride(s))
			points += n
			healthy(t, s)
			if n == 0 {
				t.Errorf("%s: no statement to crash at", st.name)
			}
		}
		t.Logf("%d crash points", points)
	})
}

// stride returns the distance between crash points: 1 in the soak test, more otherwise.
// Each event starts at a different offset.
func stride(s *Fleet) int {
	switch {
	case os.Getenv("MUSTER_SOAK") != "":
		return 1
	case s.Shared():
		return 24 // about one per event: the statements are the same, and reconnecting is slow
	case !slow:
		return 11
	}
	return 5
}

// crashEverywhere crashes a step at successive points and returns the number of
// crashes.
func crashEverywhere(t *testing.T, s *Fleet, raw *sql.DB, st step, first, stride int) (crashes int) {
	before := dump(t, raw)
	for at := first; ; at += stride {
		seen, crashed := 0, ""
		var left string
		s.InjectFault(func(c *sql.Conn, point string) error {
			// Each event's last crash loses the response to the commit, whatever the
			// stride.
			if seen++; crashed != "" || seen != at && point != "committed" {
				return nil
			}
			crashed, left = point, kill(t, s, c)
			return db.ErrInjectedCrash
		})
		err := st.do(t.Context(), t, s)
		s.InjectFault(nil)
		if crashed == "" {
			if err != nil {
				t.Fatalf("%s: %v", st.name, err)
			}
			return crashes
		}
		crashes++
		if !errors.Is(err, db.ErrInjectedCrash) {
			t.Fatalf("%s: crashed at %s, but got %v", st.name, crashed, err)
		}
		if left == "" {
			left = dump(t, raw)
		}
		if crashed == "committed" {
			// The caller saw an error, but the change must be durable.
			if left == before {
				t.Fatalf("%s: the commit was lost", st.name)
			}
			return crashes
		}
		if left != before {
			t.Fatalf("%s: a crash at %s left a change behind\nbefore:\n%s\nafter:\n%s", st.name, crashed, before, left)
		}
	}
}

// kill simulates the death of the process. On PostgreSQL it breaks the connection. On
// SQLite it copies the files as a killed process would leave them, and returns their
// contents as the next process would read them.
func kill(t *testing.T, s *Fleet, c *sql.Conn) (left string) {
	if s.Shared() {
		c.Raw(func(dc any) error { return dc.(*stdlib.Conn).Conn().PgConn().Conn().Close() })
		return ""
	}
	return picture(t, s)
}

func picture(t *testing.T, s *Fleet) string {
	dir := t.TempDir()
	file := sqliteFile(t, s)
	for _, suffix := range []string{"", "-wal"} {
		copyFile(t, file+suffix, filepath.Join(dir, "picture"+suffix))
	}
	db, err := sql.Open("sqlite", db.SQLiteURI(filepath.Join(dir, "picture")))
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	keepsPromises(t, db)
	return dump(t, db)
}

func copyFile(t *testing.T, from, to string) {
	in, err := os.Open(from)
	if os.IsNotExist(err) {
		return
	}
	if err != nil {
		t.Fatal(err)
	}
	defer in.Close()
	out, err := os.Create(to)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(out, in); err != nil {
		t.Fatal(err)
	}
	if err := out.Close(); err != nil {
		t.Fatal(err)
	}
}
