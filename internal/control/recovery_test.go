package control_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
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
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/checkpoint"
	"muster.internal/internal/testbed"
)

// whileStopped stops the control plane, calls f, starts it again and reconnects the admin and
// the agents.
func (p *testServer) whileStopped(f func(), agents ...*testAgent) {
	p.Helper()
	p.ok(p.c.Close())
	f()
	p.start()
	tok := must(p, func(ctx context.Context) (api.Token, error) { return p.anonymous.Login(ctx, p.firstLogin) })
	p.admin = p.anonymous.WithToken(tok.Token)
	p.full = p.admin // for declare, because keys are refused in recovery mode
	for _, h := range agents {
		var err error
		h.c, err = client.New(p.c.URL(), "", client.Trust{CA: p.c.CA(), Pair: &h.pair})
		p.ok(err)
		p.Cleanup(h.c.Close)
	}
}

// copyDatabase copies the database of a stopped control plane, and returns a function that puts
// the copy back. On PostgreSQL that works while the control plane runs, like a failover.
func (p *testServer) copyDatabase() (restore func()) {
	if p.store == "" {
		file := filepath.Join(p.dir, "muster.db")
		content, err := os.ReadFile(file)
		p.ok(err)
		return func() { p.ok(os.WriteFile(file, content, 0o600)) }
	}
	pg, err := cluster()
	p.ok(err)
	u, err := url.Parse(p.store)
	p.ok(err)
	name := strings.TrimPrefix(u.Path, "/")
	exec := func(format string) {
		_, err := pg.Admin.Exec(fmt.Sprintf(format, name))
		p.ok(err)
	}
	exec("CREATE DATABASE %[1]s_copy TEMPLATE %[1]s")
	return func() {
		exec("DROP DATABASE %s WITH (FORCE)")
		exec("CREATE DATABASE %[1]s TEMPLATE %[1]s_copy")
	}
}

// forgetHistory makes the state directory as old as the database, as restoring a whole machine does.
func (p *testServer) forgetHistory() { p.ok(os.RemoveAll(filepath.Join(p.dir, "history"))) }

func (p *testServer) recovery() api.Recovery {
	p.Helper()
	return must(p, p.admin.Recovery)
}

func (p *testServer) wantUnavailable(err error, problemType string) *api.Problem {
	p.Helper()
	problem := p.wantProblem(err, api.CodeUnavailable)
	if problem.Type != problemType {
		p.Fatalf("refused with %q (%v), want %q", problem.Type, problem, problemType)
	}
	return problem
}

// pollBusy polls without waiting, and sends a checkpoint as an agent does.
func (h *testAgent) pollBusy(p *testServer, generation int64, signed string) error {
	ctx := api.WithCheckpoint(p.Context(), func() string { return signed })
	_, err := h.c.LinkNext(ctx, api.LinkPoll{CurrentGeneration: generation, Version: "1", Capability: api.Capability, BootID: "b", Busy: true})
	return err
}

func (h *testAgent) mustPoll(p *testServer, generation int64) api.LinkResponse {
	p.Helper()
	a, err := h.pollLink(p, generation)
	p.ok(err)
	return a
}

// withoutRetries returns a client for a secret that does not wait before it retries.
func (p *testServer) withoutRetries(secret string) *client.Client {
	c := p.anonymous.WithToken(secret)
	c.Pause = func(context.Context, time.Duration) {}
	return c
}

func (p *testServer) createKey() api.CreatedKey {
	p.Helper()
	return must(p, func(ctx context.Context) (api.CreatedKey, error) {
		return p.admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})
	})
}

func (p *testServer) tryKey(secret string) error {
	_, err := p.withoutRetries(secret).Nodes(p.Context(), api.NodeFilter{})
	return err
}

func TestRestoreRevivesNoCredential(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		stolen, disabled, kept := p.newAgent(1), p.newAgent(2), p.newAgent(3)
		approved := p.newBareMachine(4)
		approved.startSetup()
		revoked, rotated, valid := p.createKey(), p.createKey(), p.createKey()
		const password = "an operator's password"
		for _, name := range []string{"removed", "demoted", "changed"} {
			_, err := p.admin.CreateOperator(ctx, api.CreateOperatorRequest{Name: name, Role: api.Admin, Password: password})
			p.ok(err)
		}
		token, err := p.admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})
		p.ok(err)
		var restore func()
		p.whileStopped(func() { restore = p.copyDatabase() })
		if r := p.recovery(); r.Active {
			p.Fatalf("after an ordinary restart: %+v", r)
		}

		p.ok(p.admin.RevokeKey(ctx, revoked.ID))
		p.ok(errorOf(p.admin.RotateKey(ctx, rotated.ID, api.KeyRotation{})))
		p.ok(errorOf(p.admin.ExpungeNode(ctx, stolen.node, api.ExpungeRequest{Confirm: stolen.uuid, Reason: "stolen"})))
		p.ok(errorOf(p.admin.TransitionRegistration(ctx, disabled.uuid, lifecycle.Disable)))
		p.ok(p.admin.RemoveOperator(ctx, "removed"))
		p.ok(errorOf(p.admin.ChangeOperator(ctx, "demoted", api.OperatorChange{Role: api.Viewer})))
		p.ok(errorOf(p.admin.ChangeOperator(ctx, "changed", api.OperatorChange{Password: "a new password, after a leak"})))

		for _, round := range []string{"first restore", "second restore of the same copy"} {
			p.Log(round)
			p.whileStopped(func() {
				restore()
				p.ok(os.Remove(filepath.Join(p.dir, "history", "checkpoint"))) // as if musterd was killed before its next tick
			}, stolen, disabled, kept)
			if r := p.recovery(); !r.Active || len(r.LostChanges) == 0 || r.LostSeq <= r.RestoredSeq {
				p.Fatalf("%+v", r)
			}
			p.wantUnavailable(p.tryKey(valid.Secret), api.TypeRecovery)
			p.wantUnavailable(kept.pollBusy(p, 0, ""), api.TypeRecovery)
			p.wantUnavailable(errorOf(kept.c.LinkKey(ctx)), api.TypeRecovery)
			p.wantUnavailable(errorOf(p.admin.RetireCA(ctx, api.RetireCARequest{})), api.TypeRecovery)
			if v := must(p, p.admin.VerifyAudit); v.OK {
				p.Errorf("the audit log verifies: %+v", v)
			}

			p.ok(p.admin.ResumeFromRecovery(ctx))
			p.ok(p.tryKey(valid.Secret))
			p.ok(kept.pollBusy(p, 0, ""))
			for _, err := range []error{p.tryKey(revoked.Secret), p.tryKey(rotated.Secret), stolen.pollBusy(p, 0, ""), disabled.pollBusy(p, 0, ""),
				errorOf(p.anonymous.Login(ctx, api.Login{Name: "removed", Password: password})),
				errorOf(p.anonymous.Login(ctx, api.Login{Name: "changed", Password: password}))} {
				p.wantProblem(err, api.CodeUnauthenticated)
			}
			if tok, err := p.anonymous.Login(ctx, api.Login{Name: "demoted", Password: password}); err != nil || tok.Role != api.Viewer {
				p.Errorf("the demoted operator is %q, %v", tok.Role, err)
			}
			for _, e := range mustList(p, p.admin.EnrollmentTokens) {
				if e.ID == token.ID && e.RevokedAt == nil {
					p.Error("an enrollment token that may have been used is valid again")
				}
			}
			if r := p.registration(approved.uuid); r.State != api.AwaitingSetup {
				p.Errorf("an approval that may have been used can wipe disks again: %s", r.State)
			}
			if v := must(p, p.admin.VerifyAudit); !v.OK {
				p.Errorf("after resuming: %+v", v)
			}
			if p.whileStopped(func() {}); p.recovery().Active {
				p.Fatal("a restart after resuming entered recovery mode again")
			}
		}
	})
}

func TestRestoreKeepsSurvivingHistory(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	revoked, valid := p.createKey(), p.createKey()
	identity, err := age.GenerateX25519Identity()
	p.ok(err)
	archive := filepath.Join(t.TempDir(), "muster.age")
	p.ok(errorOf(control.Backup(t.Context(), control.Config{Dir: p.dir}, archive, []age.Recipient{identity.Recipient()})))
	p.ok(p.admin.RevokeKey(t.Context(), revoked.ID))
	p.whileStopped(func() {
		old := p.dir
		p.dir = t.TempDir()
		p.ok(os.Rename(filepath.Join(old, "history"), filepath.Join(p.dir, "history")))
		p.ok(errorOf(control.Restore(t.Context(), control.Config{Dir: p.dir}, archive, []age.Identity{identity})))
	})
	p.ok(p.admin.ResumeFromRecovery(t.Context()))
	p.ok(p.tryKey(valid.Secret))
	p.wantProblem(p.tryKey(revoked.Secret), api.CodeUnauthenticated)
}

// The state directory goes back with the database, so only the agents know.
func TestNodesKeepWhatTheDatabaseLost(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		rolledBack, repeated, unchanged, away := p.newAgent(1), p.newAgent(2), p.newAgent(3), p.newAgent(4)
		all := []*testAgent{rolledBack, repeated, unchanged, away}
		has := map[*testAgent]api.LinkResponse{}
		for _, h := range all {
			p.declare(h.node, "old")
			has[h] = h.mustPoll(p, 0)
		}
		var restore func()
		p.whileStopped(func() { restore = p.copyDatabase() }, all...)
		for _, h := range []*testAgent{rolledBack, repeated, away} {
			p.declare(h.node, "newer")
			p.declare(h.node, "new")
			has[h] = h.mustPoll(p, 1)
		}
		poll := func(h *testAgent) error { return h.pollBusy(p, has[h].Generation, has[h].Checkpoint) }
		describe := func(h *testAgent) {
			if problem := p.wantUnavailable(poll(h), api.TypeHeld); problem.State != api.HeldUncompared {
				p.Fatalf("the digests are not requested: %+v", problem)
			}
			p.ok(h.c.SetLinkDigests(ctx, api.DeclarationDigests{Digests: has[h].Declaration.Digests()}))
		}

		p.whileStopped(func() { restore(); p.forgetHistory() }, all...)
		p.ok(poll(unchanged)) // its checkpoint is older than the copy
		describe(rolledBack)
		describe(repeated)
		p.wantUnavailable(poll(unchanged), api.TypeRecovery)
		r := p.recovery()
		if !r.Active || r.HeldTotal != 2 || r.Unchecked != 1 || !slices.Equal(r.Held[0].Effects(), []string{"change file:/etc/motd"}) {
			p.Fatalf("%+v", r)
		}
		if got := p.attention(api.AttentionRecovery); got == "" {
			p.Error("the status does not show recovery mode")
		}
		accept := func(h *testAgent) error {
			return p.admin.AcceptRollback(ctx, api.AcceptRollbackRequest{Nodes: []string{h.node}})
		}
		p.wantProblem(accept(rolledBack), api.CodeConflict)
		p.declare(repeated.node, "new")
		p.ok(p.admin.ResumeFromRecovery(ctx))

		p.ok(poll(unchanged))
		p.wantProblem(accept(unchanged), api.CodeConflict)
		if a := repeated.mustPoll(p, 3); a.Generation != 4 || a.Declaration.Resources[0].File.Content != "new" {
			p.Errorf("a node whose declaration was repeated got %+v", a)
		}
		p.wantUnavailable(poll(rolledBack), api.TypeHeld)
		p.wantUnavailable(rolledBack.pollBusy(p, 0, ""), api.TypeHeld) // as after enrolling again
		p.wantUnavailable(poll(rolledBack), api.TypeHeld)
		p.wantProblem(rolledBack.c.LinkReport(ctx, resource.Report{Generation: 3, Outcome: resource.OutcomeOK}), api.CodeConflict)
		p.ok(accept(rolledBack))
		if a := rolledBack.mustPoll(p, 3); a.Generation != 4 || a.Declaration.Resources[0].File.Content != "old" {
			p.Errorf("after accepting: %+v", a)
		}

		// The database passes the generation of the node that was away, which must not hide the loss.
		for _, motd := range []string{"a", "b", "c"} {
			p.declare(away.node, motd)
		}
		describe(away)
		if r := p.recovery(); r.Active || r.HeldTotal != 1 {
			p.Errorf("an accepted checkpoint: %+v", r)
		}
		p.ok(accept(away))
		if a := away.mustPoll(p, 3); a.Generation != 4 || a.Declaration.Resources[0].File.Content != "c" {
			p.Errorf("after accepting: %+v", a)
		}
	})
}

// No witness connects until the database has reused the lost generation and musterd has restarted.
func TestLateWitnessIsHeld(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	p.addBootImage()
	h := p.newAgent(1)
	p.declare(h.node, "old")
	var restore func()
	p.whileStopped(func() { restore = p.copyDatabase() }, h)
	p.declare(h.node, "lost")
	has := h.mustPoll(p, 0)
	p.advance(time.Minute)
	p.whileStopped(func() { restore(); p.forgetHistory() }, h)
	p.declare(h.node, "other")
	p.advance(time.Minute)
	p.whileStopped(func() {}, h)
	p.wantUnavailable(h.pollBusy(p, has.Generation, has.Checkpoint), api.TypeHeld)
}

// The copy was made in recovery mode, after the node had been checked.
func TestRestoreOfDatabaseInRecoveryMode(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	p.addBootImage()
	h := p.newAgent(1)
	p.declare(h.node, "old")
	p.whileStopped(p.enterRecovery, h)
	p.wantUnavailable(h.pollBusy(p, 1, ""), api.TypeRecovery)
	var restore func()
	p.whileStopped(func() { restore = p.copyDatabase() }, h)
	p.ok(p.admin.ResumeFromRecovery(p.Context()))
	p.declare(h.node, "lost")
	has := h.mustPoll(p, 1)

	for name, notice := range map[string]func(){"by checkpoint": func() {}, "by musterd restore": func() { p.forgetHistory(); p.enterRecovery() }} {
		p.Log(name)
		p.advance(time.Minute)
		p.whileStopped(func() { restore(); notice() }, h)
		p.ok(p.admin.ResumeFromRecovery(p.Context()))
		p.declare(h.node, "other")
		p.wantUnavailable(h.pollBusy(p, has.Generation, ""), api.TypeHeld)
	}
}

// enterRecovery does what musterd restore does to the database.
func (p *testServer) enterRecovery() {
	s := p.openStore()
	p.ok(errorOf(s.Recovery.EnterRecovery(p.Context(), p.clock(), api.SystemCaller, recovery.Evidence{Cause: "the database was restored"})))
	p.ok(s.Close())
}

func TestPlannerWaitsForResumeAndSeesHolds(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		p.addBootImage()
		h := p.newAgent(1)
		p.whileStopped(p.enterRecovery, h)
		p.wantUnavailable(h.pollBusy(p, 5, ""), api.TypeHeld)
		m, err := module.Parse("app", []byte(`{"module": "app", "version": 1, "place": {"each_node": true}, "resources": [{"file": {"path": "/app", "content": "x"}}]}`))
		p.ok(err)
		p.ok(errorOf(p.admin.AddModule(ctx, api.AddModuleRequest{Module: m})))
		p.ok(errorOf(p.admin.Rollout(ctx, "app"))) // plans, if it may
		s := p.openStore()
		if _, b, err := s.Planning.LoadTarget(ctx); err != nil || b != nil {
			p.Fatalf("a blueprint was planned in recovery mode: %+v, %v", b, err)
		}
		if state, err := s.Planning.NewFleetReader().Read(ctx, p.clock()); err != nil || !state.Nodes[0].Held {
			p.Errorf("the planner does not learn of the hold: %v", err)
		}
	})
}

func TestLyingNodeHarmsNobody(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		p.addBootImage()
		liar, other := p.newAgent(1), p.newAgent(2)
		p.declare(liar.node, "one")
		genuine := liar.mustPoll(p, 0).Checkpoint
		cp, err := checkpoint.Parse(genuine)
		p.ok(err)
		foreign, err := checkpoint.NewSigner(make([]byte, checkpoint.SeedSize))
		p.ok(err)
		cp.Seq += 1000
		forged, err := foreign.Sign(cp)
		p.ok(err)
		_, signature, _ := strings.Cut(genuine, "\n\n")
		for _, signed := range []string{genuine, forged, cp.String(), cp.String() + "\n" + signature, "\x00", strings.Repeat(genuine, 20)} {
			p.ok(liar.pollBusy(p, 1, signed))
		}
		p.wantProblem(liar.pollBusy(p, api.MaxGeneration, ""), api.CodeInvalid)
		p.wantProblem(liar.c.LinkReport(p.Context(), resource.Report{Generation: api.MaxGeneration, Outcome: resource.OutcomeOK}), api.CodeConflict)
		for generation := range int64(5) {
			p.wantUnavailable(liar.pollBusy(p, 50+generation, ""), api.TypeHeld)
			p.wantUnavailable(liar.pollBusy(p, 1, ""), api.TypeHeld) // it cannot end its own hold
		}
		if events := must(p, func(ctx context.Context) (api.Page[api.AuditEntry], error) {
			return p.admin.Audit(ctx, api.AuditFilter{Kind: "node.hold"})
		}); len(events.Items) != 1 {
			p.Errorf("%d events, want 1", len(events.Items))
		}
		if r := p.recovery(); r.Active || r.HeldTotal != 1 {
			p.Fatalf("%+v", r)
		}
		if state, err := p.openStore().Planning.NewFleetReader().ReadAll(p.Context(), p.clock()); err != nil || len(state.Lost) > 0 {
			p.Errorf("the planner takes the node's word for a restore: %+v, %v", state.Lost, err)
		}
		p.declare(other.node, "two")
		if a := other.mustPoll(p, 0); a.Declaration == nil {
			p.Errorf("the other node got %+v", a)
		}
		p.ok(p.admin.AcceptRollback(p.Context(), api.AcceptRollbackRequest{Nodes: []string{liar.node}}))
		if a := liar.mustPoll(p, 1); a.Generation != 55 || a.Declaration == nil {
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
			p := newTestServer(t, "")
			entries := change(mustList(p, p.admin.Audit))
			tamper := func(statements func(exec func(string, ...any))) {
				p.whileStopped(func() {
					db, err := sql.Open("sqlite", filepath.Join(p.dir, "muster.db"))
					p.ok(err)
					defer db.Close()
					statements(func(text string, args ...any) { p.ok(errorOf(db.Exec(text, args...))) })
				})
				if v := must(p, p.admin.VerifyAudit); v.OK || !strings.Contains(v.Reason, "signed checkpoint") {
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
				exec("UPDATE recovery SET active = FALSE, resumed = ?", checkpoint.Checkpoint{Seq: 1, Epoch: 1 << 60}.String())
			})
		})
	}
}

// The database is replaced by an older one under a running musterd, whose caches know better.
func TestFailoverToLaggingReplica(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	p.addBootImage()
	h, key := p.newAgent(1), p.createKey()
	p.ok(p.c.Close())
	restore := p.copyDatabase()

	ctx, stop := context.WithCancel(p.Context())
	address, ended := testbed.Address(), make(chan error)
	go func() {
		ended <- control.Run(ctx, control.Config{Dir: p.dir, Store: p.store, Listen: address, Log: slog.New(slog.NewTextHandler(p.log, nil))})
	}()
	defer func() { stop(); p.ok(<-ended) }()
	var err error
	p.anonymous, err = client.New("https://"+address, "", client.Trust{CA: p.c.CA()})
	p.ok(err)
	defer p.anonymous.Close()
	h.c, err = client.New("https://"+address, "", client.Trust{CA: p.c.CA(), Pair: &h.pair})
	p.ok(err)
	defer h.c.Close()
	login := func() {
		for deadline := time.Now().Add(time.Minute); ; time.Sleep(20 * time.Millisecond) {
			tok, err := p.anonymous.Login(ctx, p.firstLogin)
			var unreachable *client.Unreachable
			if err == nil || time.Now().After(deadline) || !errors.As(err, &unreachable) && !api.IsCode(err, api.CodeUnavailable) {
				p.ok(err)
				p.admin = p.anonymous.WithToken(tok.Token)
				return
			}
		}
	}
	login()
	p.ok(p.admin.RevokeKey(ctx, key.ID))
	for range 20 {
		p.createKey()
	}
	p.ok(h.pollBusy(p, 0, ""))

	restore()
	login() // the first write must already notice
	if r := p.recovery(); !r.Active {
		t.Fatalf("%+v", r)
	}
	p.ok(errorOf(p.admin.ExpungeNode(ctx, h.node, api.ExpungeRequest{Confirm: h.uuid, Reason: "stolen"})))
	p.wantProblem(h.pollBusy(p, 0, ""), api.CodeGone)
	p.ok(p.admin.ResumeFromRecovery(ctx))
	p.wantProblem(p.tryKey(key.Secret), api.CodeUnauthenticated)
}
