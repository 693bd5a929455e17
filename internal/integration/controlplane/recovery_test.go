package controlplane_test

import (
	"context"
	"database/sql"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/control"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/checkpoint"
	"muster.internal/internal/testbed"
)

func wantUnavailable(p *Server, err error, problemType string) *api.Problem {
	p.Helper()
	problem := p.WantProblem(err, api.CodeUnavailable)
	if problem.Type != problemType {
		p.Fatalf("refused with %q (%v), want %q", problem.Type, problem, problemType)
	}
	return problem
}

// withoutRetries returns a client for a secret that does not wait before it retries.
func withoutRetries(p *Server, secret string) *client.Client {
	c := p.Anonymous.WithToken(secret)
	c.Pause = func(context.Context, time.Duration) {}
	return c
}

func createKey(p *Server) api.CreatedKey {
	p.Helper()
	return MustCall(p, func(ctx context.Context) (api.CreatedKey, error) {
		return p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})
	})
}

func tryKey(p *Server, secret string) error {
	_, err := withoutRetries(p, secret).Nodes(p.Context(), api.NodeFilter{})
	return err
}

func TestRestoreRevivesNoCredential(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.AddBootImage()
		stolen, disabled, kept := p.NewAgent(1), p.NewAgent(2), p.NewAgent(3)
		approved := p.NewBareMachine(4)
		approved.StartSetup()
		revoked, rotated, valid := createKey(p), createKey(p), createKey(p)
		const password = "an operator's password"
		for _, name := range []string{"removed", "demoted", "changed"} {
			_, err := p.Admin.CreateOperator(ctx, api.CreateOperatorRequest{Name: name, Role: api.Admin, Password: password})
			p.OK(err)
		}
		token, err := p.Admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})
		p.OK(err)
		var restore func()
		p.WhileStopped(func() { restore = p.CopyDatabase() })
		if r := p.Recovery(); r.Active {
			p.Fatalf("after an ordinary restart: %+v", r)
		}

		p.OK(p.Admin.RevokeKey(ctx, revoked.ID))
		p.OK(ErrorOf(p.Admin.RotateKey(ctx, rotated.ID, api.KeyRotation{})))
		p.OK(ErrorOf(p.Admin.ExpungeNode(ctx, stolen.Node, api.ExpungeRequest{Confirm: stolen.UUID, Reason: "stolen"})))
		p.OK(ErrorOf(p.Admin.TransitionRegistration(ctx, disabled.UUID, lifecycle.Disable)))
		p.OK(ErrorOf(p.Admin.RemoveOperator(ctx, "removed", api.RemoveOperatorRequest{})))
		p.OK(ErrorOf(p.Admin.ChangeOperator(ctx, "demoted", api.OperatorChange{Role: api.Viewer})))
		p.OK(ErrorOf(p.Admin.ChangeOperator(ctx, "changed", api.OperatorChange{Password: "a new password, after a leak"})))

		for _, round := range []string{"first restore", "second restore of the same copy"} {
			p.Log(round)
			p.WhileStopped(func() {
				restore()
				p.OK(os.Remove(filepath.Join(p.Dir, "history", "checkpoint"))) // as if musterd was killed before its next tick
			}, stolen, disabled, kept)
			if r := p.Recovery(); !r.Active || len(r.LostChanges) == 0 || r.LostSeq <= r.RestoredSeq {
				p.Fatalf("%+v", r)
			}
			wantUnavailable(p, tryKey(p, valid.Secret), api.TypeRecovery)
			wantUnavailable(p, kept.PollBusy(p, 0, ""), api.TypeRecovery)
			wantUnavailable(p, ErrorOf(kept.Client.LinkKey(ctx)), api.TypeRecovery)
			wantUnavailable(p, ErrorOf(p.Admin.RetireCA(ctx, api.RetireCARequest{})), api.TypeRecovery)
			newPassword := api.MachineChange{IDs: []string{kept.UUID}, RootPassword: &api.RootPassword{Password: password}}
			wantUnavailable(p, ErrorOf(p.Admin.ChangeMachines(ctx, newPassword)), api.TypeRecovery)
			if v := MustCall(p, p.Admin.VerifyAudit); v.OK {
				p.Errorf("the audit log verifies: %+v", v)
			}

			p.OK(p.Admin.ResumeFromRecovery(ctx))
			p.OK(tryKey(p, valid.Secret))
			p.OK(kept.PollBusy(p, 0, ""))
			for _, err := range []error{tryKey(p, revoked.Secret), tryKey(p, rotated.Secret), stolen.PollBusy(p, 0, ""), disabled.PollBusy(p, 0, ""),
				ErrorOf(p.Anonymous.Login(ctx, api.Login{Name: "removed", Password: password})),
				ErrorOf(p.Anonymous.Login(ctx, api.Login{Name: "changed", Password: password}))} {
				p.WantProblem(err, api.CodeUnauthenticated)
			}
			if tok, err := p.Anonymous.Login(ctx, api.Login{Name: "demoted", Password: password}); err != nil || tok.Role != api.Viewer {
				p.Errorf("the demoted operator is %q, %v", tok.Role, err)
			}
			for _, e := range MustList(p, p.Admin.EnrollmentTokens) {
				if e.ID == token.ID && e.RevokedAt == nil {
					p.Error("an enrollment token that may have been used is valid again")
				}
			}
			if r := p.Registration(approved.UUID); r.State != api.AwaitingSetup {
				p.Errorf("an approval that may have been used can wipe disks again: %s", r.State)
			}
			if v := MustCall(p, p.Admin.VerifyAudit); !v.OK {
				p.Errorf("after resuming: %+v", v)
			}
			if p.WhileStopped(func() {}); p.Recovery().Active {
				p.Fatal("a restart after resuming entered recovery mode again")
			}
		}
	})
}

func TestRestoreKeepsSurvivingHistory(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	revoked, valid := createKey(p), createKey(p)
	identity, err := age.GenerateX25519Identity()
	p.OK(err)
	archive := filepath.Join(t.TempDir(), "muster.age")
	p.OK(ErrorOf(control.Backup(t.Context(), control.Config{Dir: p.Dir}, archive, []age.Recipient{identity.Recipient()}, 0)))
	p.OK(p.Admin.RevokeKey(t.Context(), revoked.ID))
	p.WhileStopped(func() {
		old := p.Dir
		p.Dir = t.TempDir()
		p.OK(os.Rename(filepath.Join(old, "history"), filepath.Join(p.Dir, "history")))
		p.OK(ErrorOf(control.Restore(t.Context(), control.Config{Dir: p.Dir}, archive, []age.Identity{identity})))
	})
	p.OK(p.Admin.ResumeFromRecovery(t.Context()))
	p.OK(tryKey(p, valid.Secret))
	p.WantProblem(tryKey(p, revoked.Secret), api.CodeUnauthenticated)
}

// The state directory goes back with the database, so only the agents know.
func TestNodesKeepWhatTheDatabaseLost(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.AddBootImage()
		rolledBack, repeated, unchanged, away := p.NewAgent(1), p.NewAgent(2), p.NewAgent(3), p.NewAgent(4)
		all := []*Agent{rolledBack, repeated, unchanged, away}
		has := map[*Agent]api.LinkResponse{}
		for _, h := range all {
			p.Declare(h.Node, "old")
			has[h] = h.MustPoll(p, 0)
		}
		var restore func()
		p.WhileStopped(func() { restore = p.CopyDatabase() }, all...)
		for _, h := range []*Agent{rolledBack, repeated, away} {
			p.Declare(h.Node, "newer")
			p.Declare(h.Node, "new")
			has[h] = h.MustPoll(p, 1)
		}
		poll := func(h *Agent) error { return h.PollBusy(p, has[h].Generation, has[h].Checkpoint) }
		describe := func(h *Agent) {
			if problem := wantUnavailable(p, poll(h), api.TypeHeld); problem.State != api.HeldUncompared {
				p.Fatalf("the digests are not requested: %+v", problem)
			}
			p.OK(h.Client.SetLinkDigests(ctx, api.DeclarationDigests{Digests: has[h].Declaration.Digests()}))
		}

		p.WhileStopped(func() { restore(); p.ForgetHistory() }, all...)
		p.OK(poll(unchanged)) // its checkpoint is older than the copy
		describe(rolledBack)
		describe(repeated)
		wantUnavailable(p, poll(unchanged), api.TypeRecovery)
		p.Full = p.Admin
		r := p.Recovery()
		if !r.Active || r.HeldTotal != 2 || r.Unchecked != 1 || !slices.Equal(r.Held[0].Effects(), []string{"change file:/etc/motd"}) {
			p.Fatalf("%+v", r)
		}
		if got := p.Attention(api.AttentionRecovery); got == "" {
			p.Error("the status does not show recovery mode")
		}
		accept := func(h *Agent) error {
			return p.Admin.AcceptRollback(ctx, api.AcceptRollbackRequest{Nodes: []string{h.Node}})
		}
		p.WantProblem(accept(rolledBack), api.CodeConflict)
		p.Declare(repeated.Node, "new")
		p.OK(p.Admin.ResumeFromRecovery(ctx))

		p.OK(poll(unchanged))
		p.WantProblem(accept(unchanged), api.CodeConflict)
		if a := repeated.MustPoll(p, 3); a.Generation != 4 || a.Declaration.Resources[0].File.Content != "new" {
			p.Errorf("a node whose declaration was repeated got %+v", a)
		}
		wantUnavailable(p, poll(rolledBack), api.TypeHeld)
		wantUnavailable(p, rolledBack.PollBusy(p, 0, ""), api.TypeHeld) // as after enrolling again
		wantUnavailable(p, poll(rolledBack), api.TypeHeld)
		p.WantProblem(rolledBack.Client.LinkReport(ctx, resource.Report{Generation: 3, Outcome: resource.OutcomeOK}), api.CodeConflict)
		describe(rolledBack)
		p.OK(accept(rolledBack))
		if a := rolledBack.MustPoll(p, 3); a.Generation != 4 || a.Declaration.Resources[0].File.Content != "old" {
			p.Errorf("after accepting: %+v", a)
		}

		// The database passes the generation of the node that was away, which must not hide the loss.
		for _, motd := range []string{"a", "b", "c"} {
			p.Declare(away.Node, motd)
		}
		describe(away)
		if r := p.Recovery(); r.Active || r.HeldTotal != 1 {
			p.Errorf("an accepted checkpoint: %+v", r)
		}
		p.OK(accept(away))
		if a := away.MustPoll(p, 3); a.Generation != 4 || a.Declaration.Resources[0].File.Content != "c" {
			p.Errorf("after accepting: %+v", a)
		}
	})
}

// No witness connects until the database has reused the lost generation and musterd has restarted.
func TestLateWitnessIsHeld(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	p.AddBootImage()
	h := p.NewAgent(1)
	p.Declare(h.Node, "old")
	var restore func()
	p.WhileStopped(func() { restore = p.CopyDatabase() }, h)
	p.Declare(h.Node, "lost")
	has := h.MustPoll(p, 0)
	p.Advance(time.Minute)
	p.WhileStopped(func() { restore(); p.ForgetHistory() }, h)
	p.Declare(h.Node, "other")
	p.Advance(time.Minute)
	p.WhileStopped(func() {}, h)
	wantUnavailable(p, h.PollBusy(p, has.Generation, has.Checkpoint), api.TypeHeld)
}

// The copy was made in recovery mode, after the node had been checked.
func TestRestoreOfDatabaseInRecoveryMode(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	p.AddBootImage()
	h := p.NewAgent(1)
	p.Declare(h.Node, "old")
	p.WhileStopped(p.EnterRecovery, h)
	wantUnavailable(p, h.PollBusy(p, 1, ""), api.TypeRecovery)
	var restore func()
	p.WhileStopped(func() { restore = p.CopyDatabase() }, h)
	p.OK(p.Admin.ResumeFromRecovery(p.Context()))
	p.Declare(h.Node, "lost")
	has := h.MustPoll(p, 1)

	for name, notice := range map[string]func(){"by checkpoint": func() {}, "by musterd restore": func() { p.ForgetHistory(); p.EnterRecovery() }} {
		p.Log(name)
		p.Advance(time.Minute)
		p.WhileStopped(func() { restore(); notice() }, h)
		p.OK(p.Admin.ResumeFromRecovery(p.Context()))
		p.Declare(h.Node, "other")
		wantUnavailable(p, h.PollBusy(p, has.Generation, ""), api.TypeHeld)
	}
}

func TestPlannerWaitsForResumeAndSeesHolds(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		p.AddBootImage()
		h := p.NewAgent(1)
		p.WhileStopped(p.EnterRecovery, h)
		wantUnavailable(p, h.PollBusy(p, 5, ""), api.TypeHeld)
		m, err := module.Parse("app", []byte(`{"module": "app", "version": 1, "place": {"each_node": true}, "resources": [{"file": {"path": "/app", "content": "x"}}]}`))
		p.OK(err)
		p.OK(ErrorOf(p.Admin.AddModule(ctx, api.AddModuleRequest{Module: m})))
		p.OK(ErrorOf(p.Admin.Rollout(ctx, "app"))) // plans, if it may
		s := p.OpenStore()
		if _, b, err := s.Planning.LoadTarget(ctx); err != nil || b != nil {
			p.Fatalf("a blueprint was planned in recovery mode: %+v, %v", b, err)
		}
		if state, err := s.Planning.NewFleetReader().Read(ctx, p.Clock()); err != nil || !state.Nodes[0].Held {
			p.Errorf("the planner does not learn of the hold: %v", err)
		}
	})
}

func TestLyingNodeHarmsNobody(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		liar, other := p.NewAgent(1), p.NewAgent(2)
		p.Declare(liar.Node, "one")
		genuine := liar.MustPoll(p, 0).Checkpoint
		cp, err := checkpoint.Parse(genuine)
		p.OK(err)
		foreign, err := checkpoint.NewSigner(make([]byte, checkpoint.SeedSize))
		p.OK(err)
		cp.Seq += 1000
		forged, err := foreign.Sign(cp)
		p.OK(err)
		_, signature, _ := strings.Cut(genuine, "\n\n")
		for _, signed := range []string{genuine, forged, cp.String(), cp.String() + "\n" + signature, "\x00", strings.Repeat(genuine, 20)} {
			p.OK(liar.PollBusy(p, 1, signed))
		}
		p.WantProblem(liar.PollBusy(p, api.MaxGeneration, ""), api.CodeInvalid)
		p.WantProblem(liar.Client.LinkReport(p.Context(), resource.Report{Generation: api.MaxGeneration, Outcome: resource.OutcomeOK}), api.CodeConflict)
		for generation := range int64(5) {
			wantUnavailable(p, liar.PollBusy(p, 50+generation, ""), api.TypeHeld)
			wantUnavailable(p, liar.PollBusy(p, 1, ""), api.TypeHeld) // it cannot end its own hold
		}
		if events := MustCall(p, func(ctx context.Context) (api.Page[api.AuditEntry], error) {
			return p.Admin.Audit(ctx, api.AuditFilter{Kind: "node.hold"})
		}); len(events.Items) != 1 {
			p.Errorf("%d events, want 1", len(events.Items))
		}
		if r := p.Recovery(); r.Active || r.HeldTotal != 1 {
			p.Fatalf("%+v", r)
		}
		if state, err := p.OpenStore().Planning.NewFleetReader().ReadAll(p.Context(), p.Clock()); err != nil || len(state.Lost) > 0 {
			p.Errorf("the planner takes the node's word for a restore: %+v, %v", state.Lost, err)
		}
		p.Declare(other.Node, "two")
		if a := other.MustPoll(p, 0); a.Declaration == nil {
			p.Errorf("the other node got %+v", a)
		}
		p.OK(p.Admin.AcceptRollback(p.Context(), api.AcceptRollbackRequest{Nodes: []string{liar.Node}}))
		if a := liar.MustPoll(p, 1); a.Generation != 55 || a.Declaration == nil {
			p.Errorf("after accepting: %+v, want generation 55", a)
		}
	})
}

func TestRewrittenAuditLogFailsVerification(t *testing.T) {
	for name, change := range map[string]func([]api.AuditEntry) []api.AuditEntry{
		"truncated": func(es []api.AuditEntry) []api.AuditEntry { return es[:len(es)-1] },
		"rewritten": func(es []api.AuditEntry) []api.AuditEntry { es[1].Actor = "operator:bob"; return es },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := NewServer(t, "")
			entries := change(MustList(p, p.Admin.Audit))
			tamper := func(statements func(exec func(string, ...any))) {
				p.WhileStopped(func() {
					db, err := sql.Open("sqlite", filepath.Join(p.Dir, "muster.db"))
					p.OK(err)
					defer db.Close()
					statements(func(text string, args ...any) { p.OK(ErrorOf(db.Exec(text, args...))) })
				})
				if v := MustCall(p, p.Admin.VerifyAudit); v.OK || !strings.Contains(v.Reason, "signed checkpoint") {
					t.Fatalf("%+v", v)
				}
			}
			tamper(func(exec func(string, ...any)) {
				prev := ""
				for _, e := range entries {
					e.PrevHash = prev
					prev = audit.Hash(e)
					exec("UPDATE audit SET actor = ?, prev_hash = ?, hash = ? WHERE seq = ?", e.Actor, e.PrevHash, prev, e.Seq)
				}
				exec("DELETE FROM audit WHERE seq > ?", len(entries))
				exec("UPDATE audit_head SET seq = ?, hash = ?", len(entries), prev)
			})
			// Write access to the database cannot end recovery mode either.
			tamper(func(exec func(string, ...any)) {
				exec("UPDATE recovery SET active = FALSE, resumed = ?", checkpoint.Checkpoint{Seq: 1, Incarnation: 1 << 60}.String())
			})
		})
	}
}

// The database is replaced by an older one under a running musterd, whose caches know better.
//
// The test is not parallel, because musterd listens on the same port again when it restarts. A process that
// another test has forked holds a copy of the old listener until it calls exec, and so keeps the port busy.
func TestFailoverToLaggingReplica(t *testing.T) {
	p := NewServer(t, NewPostgresURL(t))
	p.AddBootImage()
	h, key := p.NewAgent(1), createKey(p)
	p.OK(p.Control.Close())
	restore := p.CopyDatabase()

	ctx, stop := context.WithCancel(p.Context())
	address, ended := testbed.Address(), make(chan error)
	go func() {
		ended <- control.Run(ctx, control.Config{Dir: p.Dir, Store: p.StoreURL, Listen: address, Log: slog.New(slog.NewTextHandler(p.Logged, nil))})
	}()
	defer func() { stop(); p.OK(<-ended) }()
	var err error
	p.Anonymous, err = client.New("https://"+address, "", client.Trust{CA: p.Control.CA()})
	p.OK(err)
	defer p.Anonymous.Close()
	h.Client, err = client.New("https://"+address, "", client.Trust{CA: p.Control.CA(), Pair: &h.Pair})
	p.OK(err)
	defer h.Client.Close()
	login := func() {
		testbed.WaitForSuccess(t, "a login", func() error {
			tok, err := p.Anonymous.Login(ctx, p.FirstLogin)
			var unreachable *client.Unreachable
			if errors.As(err, &unreachable) || api.IsCode(err, api.CodeUnavailable) {
				return err
			}
			p.OK(err)
			p.Admin = p.Anonymous.WithToken(tok.Token)
			return nil
		})
	}
	login()
	p.OK(p.Admin.RevokeKey(ctx, key.ID))
	for range 20 {
		createKey(p)
	}
	p.OK(h.PollBusy(p, 0, ""))

	restore()
	login() // the first write must already notice
	if r := p.Recovery(); !r.Active {
		t.Fatalf("%+v", r)
	}
	p.OK(ErrorOf(p.Admin.ExpungeNode(ctx, h.Node, api.ExpungeRequest{Confirm: h.UUID, Reason: "stolen"})))
	p.WantProblem(h.PollBusy(p, 0, ""), api.CodeGone)
	p.OK(p.Admin.ResumeFromRecovery(ctx))
	p.WantProblem(tryKey(p, key.Secret), api.CodeUnauthenticated)
}
