package controlplane_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	. "muster.internal/internal/control/controltest"
)

const year = 365 * 24 * time.Hour

// wantServerAccepted connects like clients whose clocks are ahead by each of skews.
func wantServerAccepted(p *Server, skews ...time.Duration) {
	p.Helper()
	for _, skew := range skews {
		conf := &tls.Config{RootCAs: x509.NewCertPool(), Time: func() time.Time { return time.Now().Add(skew) }}
		conf.RootCAs.AppendCertsFromPEM(p.Control.CA())
		conn, err := tls.Dial("tcp", p.Control.Addr().String(), conf)
		if err != nil {
			p.Fatalf("a client with a skew of %s: %v", skew, err)
		}
		conn.Close()
	}
}

func TestClockStepExpiresNothing(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx := t.Context()
	m := p.NewBareMachine(0x20)
	m.StartSetup()
	pending, err := p.Anonymous.Register(ctx, api.RegisterRequest{ServerUUID: SampleUUID(1), Sysinfo: SampleSysinfo(1)})
	p.OK(err)
	q := p.TokenRequest(2, "", SampleSysinfo(2))
	_, err = p.Admin.OpenWindow(ctx, api.EnrollmentWindow, api.OpenWindowRequest{Duration: 3600})
	p.OK(err)
	session, err := p.Admin.Login(ctx, p.FirstLogin)
	p.OK(err)

	offset := p.RestartWithSystemClock(0)
	p.Admin, err = client.New(p.Control.URL(), session.Token, client.Trust{CA: p.Control.CA()})
	p.OK(err)
	defer p.Admin.Close()
	for _, step := range []struct {
		offset time.Duration
		status string
	}{{2 * time.Hour, "2 hours ahead of"}, {2 * year, "730 days ahead of"}, {-year, "365 days behind"}, {0, ""}} {
		offset.Store(int64(step.offset))
		p.OK(p.Control.Expiry.Tick(ctx))
		if state := p.Registration(m.UUID).State; state != api.SettingUp {
			t.Fatalf("after a step of %s, the setup has ended: %s", step.offset, state)
		}
		if w, err := p.Admin.Window(ctx, api.EnrollmentWindow); err != nil || !w.Open {
			t.Errorf("after a step of %s: window %+v, %v", step.offset, w, err)
		}
		if got := p.Attention(api.AttentionClockStepped); !strings.Contains(got, step.status) || (got == "") != (step.status == "") {
			t.Errorf("after a step of %s, the status says %q", step.offset, got)
		}
		wantServerAccepted(p, -24*time.Hour, 24*time.Hour, step.offset) // the step may be a correction
	}
	offset.Store(int64(year))
	_, err = p.Admin.ApproveCode(ctx, api.CodeApproval{Code: pending.ApprovalCode})
	p.OK(err)
	_, err = p.Anonymous.Enroll(ctx, q)
	p.OK(err)
}

func TestClockThatStartsBehindIsCorrected(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	offset := p.RestartWithSystemClock(-10 * time.Hour)
	wantServerAccepted(p, 0)
	offset.Store(0)
	v := MustCall(p, p.Anonymous.Version)
	if skew := time.Since(*v.Time); skew.Abs() > time.Hour {
		t.Errorf("the control plane is still %s behind", skew)
	}
}

func TestNodeClockSkewIsReported(t *testing.T) {
	ForEachServerWithReplicas(t, func(p *Server) {
		h := p.NewAgent(1)
		for _, c := range []struct {
			skew time.Duration
			want string
		}{{-24 * time.Hour, "1 day behind"}, {12*time.Hour + 5*time.Minute, "12 hours 5 minutes ahead of"}, {20 * time.Second, ""}} {
			_, err := h.Client.LinkNext(p.Context(), api.LinkPoll{Version: "1", Capability: api.Capability, BootID: "b", Busy: true, Time: p.Clock().Add(c.skew)})
			p.OK(err)
			if got := p.Attention(api.AttentionClockSkew); !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
				p.Errorf("skew %s: the status says %q", c.skew, got)
			}
			if c.want == "" {
				continue
			}
			p.OK(p.Control.Delivery.SaveLinks(p.Context()))
			nodes := []api.NodeDetail{MustCall(p, func(ctx context.Context) (api.NodeDetail, error) { return p.Admin.Node(ctx, h.Node) })}
			if p.StoreURL != "" {
				stored, err := p.OtherReplica().As(api.SystemCaller).Node(p.Context(), h.Node)
				p.OK(err)
				nodes = append(nodes, stored)
			}
			if slices.ContainsFunc(nodes, func(n api.NodeDetail) bool { return n.Link.ClockSkew() != c.skew }) {
				p.Errorf("skew %s: the node has %+v", c.skew, nodes[len(nodes)-1].Link)
			}
		}
	})
}

// restartWithClock restarts the control plane with a clock that is ahead by offset, lets it check that, and runs the expiry.
func restartWithClock(p *Server, offset time.Duration) {
	p.Helper()
	p.RestartWithSystemClock(offset)
	expireByClock(p)
}

func expireByClock(p *Server) {
	p.Helper()
	p.OK(p.Control.Recovery.CheckClock(p.Context()))
	p.OK(p.Control.Expiry.Tick(p.Context()))
	p.OK(p.Control.Expiry.ApplyRetention(p.Context()))
}

func TestImplausibleClockDeletesNothing(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx := t.Context()
	_, err := p.Anonymous.Register(ctx, api.RegisterRequest{ServerUUID: SampleUUID(1), Sysinfo: SampleSysinfo(1)})
	p.OK(err)
	session, err := p.Admin.Login(ctx, p.FirstLogin)
	p.OK(err)
	useSession := func(token string) error {
		c, err := client.New(p.Control.URL(), token, client.Trust{CA: p.Control.CA()})
		p.OK(err)
		defer c.Close()
		return ErrorOf(c.Budget(ctx))
	}
	isRegistered := func() bool {
		return !api.IsCode(ErrorOf(p.Control.As(api.SystemCaller).Registration(ctx, SampleUUID(1))), api.CodeNotFound)
	}
	for range 2 { // the doubt survives a restart
		restartWithClock(p, 2*year)
		if got := p.Attention(api.AttentionClockImplausible); !strings.Contains(got, "ahead of the last time that it recorded") {
			t.Errorf("the status says %q", got)
		}
	}
	p.WantCheck("server-clocks", `^warning: .*no record is deleted as expired`)
	WantCode(t, useSession(session.Token), api.CodeUnauthenticated)

	restartWithClock(p, 0)
	if got := p.Attention(api.AttentionClockImplausible); got != "" {
		t.Errorf("after the correction, the status says %q", got)
	}
	p.OK(useSession(session.Token))
	if !isRegistered() {
		t.Fatal("the waiting machine was deleted")
	}

	restartWithClock(p, 2*year)
	admin := p.Control.As(api.SystemCaller)
	WantCode(t, admin.ConfirmClock(ctx, api.ConfirmClockRequest{Time: time.Now()}), api.CodeConflict) // as another replica would show it
	expireByClock(p)
	if !isRegistered() {
		t.Fatal("the waiting machine has expired by a time that nobody confirmed")
	}
	p.OK(admin.ConfirmClock(ctx, api.ConfirmClockRequest{Time: p.Control.Core.Now()}))
	expireByClock(p)
	if isRegistered() {
		t.Error("the waiting machine has not expired by the confirmed clock")
	}
}

func TestTimesFromTheFutureAreRewound(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx := t.Context()
	p.NewAgent(1)
	windows, err := api.ParseMaintenanceWindows("mon-sun 00:00 24h UTC")
	p.OK(err)
	restartWithClock(p, year)
	admin := p.Control.As(api.SystemCaller)
	p.OK(ErrorOf(admin.SetBudget(ctx, api.BudgetChange{Windows: &windows, PatchSelector: new("policy=quiesce"), Confirm: true})))
	p.OK(p.Control.Planning.PatchInWindow(ctx, p.Control.Core.Now()))
	p.OK(ErrorOf(admin.OpenWindow(ctx, api.EnrollmentWindow, api.OpenWindowRequest{Duration: 3600})))
	countAttempts := func() int { // the selector matches no node, so each is blocked
		entries := Must[[]api.AuditEntry](t)(api.All(ctx, admin.Audit, api.AuditFilter{Subject: "budget/fleet"}))
		return len(slices.DeleteFunc(entries, func(e api.AuditEntry) bool { return e.Action != "recurring_patch_blocked" }))
	}
	attempts := countAttempts()

	restartWithClock(p, 0)
	admin = p.Control.As(api.SystemCaller)
	w, err := admin.Window(ctx, api.EnrollmentWindow)
	p.OK(err)
	if left := time.Until(*w.ClosesAt); left > time.Hour {
		t.Errorf("an enrollment window of an hour stays open for %v", left)
	}
	p.OK(p.Control.Planning.PatchInWindow(ctx, p.Control.Core.Now())) // the background task may have been first
	if countAttempts() == attempts {
		t.Error("the open window has had no attempt at a patch")
	}
}

func TestRewindRevivesNothing(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx := t.Context()
	restartWithClock(p, year)
	admin := p.Control.As(Root)
	create := func(lifetime time.Duration) api.CreatedKey {
		return Must[api.CreatedKey](t)(admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly, ExpiresIn: int(lifetime.Seconds())}))
	}
	expired, leaked := create(time.Hour), create(30*24*time.Hour)
	rotated := Must[api.CreatedKey](t)(admin.RotateKey(ctx, leaked.ID, api.KeyRotation{Overlap: 3600}))
	restartWithClock(p, year+72*time.Hour)

	restartWithClock(p, 0)
	use := func(k api.CreatedKey) error {
		c := Must[*client.Client](t)(client.New(p.Control.URL(), k.Secret, client.Trust{CA: p.Control.CA()}))
		defer c.Close()
		return ErrorOf(c.Budget(ctx))
	}
	WantCode(t, use(expired), api.CodeUnauthenticated)
	WantCode(t, use(leaked), api.CodeUnauthenticated)
	p.OK(use(rotated))
}

func TestClockThatIsBehindRevivesNothing(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx := t.Context()
	create := func() api.CreatedKey {
		return Must[api.CreatedKey](t)(p.Control.As(Root).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly, ExpiresIn: 24 * 3600}))
	}
	use := func(secret string) error {
		c := Must[*client.Client](t)(client.New(p.Control.URL(), secret, client.Trust{CA: p.Control.CA()}))
		defer c.Close()
		return ErrorOf(c.Budget(ctx))
	}
	expired := create()
	restartWithClock(p, 72*time.Hour)
	WantCode(t, use(expired.Secret), api.CodeUnauthenticated)

	restartWithClock(p, 0)
	WantCode(t, use(expired.Secret), api.CodeUnauthenticated)
	fresh := create()
	p.OK(use(fresh.Secret))
	anonymous := Must[*client.Client](t)(client.New(p.Control.URL(), "", client.Trust{CA: p.Control.CA()}))
	defer anonymous.Close()
	p.OK(use(Must[api.Token](t)(anonymous.Login(ctx, p.FirstLogin)).Token))

	// The record was wrong, and not the clock.
	p.OK(p.Control.As(Root).ConfirmClock(ctx, api.ConfirmClockRequest{Time: p.Control.Core.Now()}))
	expireByClock(p)
	p.OK(use(fresh.Secret))
	p.OK(use(expired.Secret))
}
