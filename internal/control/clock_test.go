package control_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
)

const year = 365 * 24 * time.Hour

// restartWithSystemClock restarts the control plane with its real clock, on a system whose
// clock is ahead by the returned offset.
func (p *testServer) restartWithSystemClock(initial time.Duration) *atomic.Int64 {
	offset := new(atomic.Int64)
	offset.Store(int64(initial))
	p.ok(p.c.Close())
	p.systemClock = func() time.Time { return time.Now().Add(time.Duration(offset.Load())) }
	p.start()
	return offset
}

// attention returns the messages of the status items of one kind.
func (p *testServer) attention(kind api.AttentionKind) string {
	p.Helper()
	s, err := p.c.As(api.SystemCaller).FleetStatus(p.Context(), api.StatusFilter{})
	p.ok(err)
	var messages []string
	for _, item := range s.Attention {
		if item.Kind == kind {
			messages = append(messages, item.Message)
		}
	}
	return strings.Join(messages, "\n")
}

// wantServerAccepted connects like clients whose clocks are ahead by each of skews.
func (p *testServer) wantServerAccepted(skews ...time.Duration) {
	p.Helper()
	for _, skew := range skews {
		conf := &tls.Config{RootCAs: x509.NewCertPool(), Time: func() time.Time { return time.Now().Add(skew) }}
		conf.RootCAs.AppendCertsFromPEM(p.c.CA())
		conn, err := tls.Dial("tcp", p.c.Addr().String(), conf)
		if err != nil {
			p.Fatalf("a client with a skew of %s: %v", skew, err)
		}
		conn.Close()
	}
}

func TestClockStepExpiresNothing(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	ctx := t.Context()
	m := p.newBareMachine(0x20)
	m.startSetup()
	pending, err := p.anonymous.Register(ctx, api.RegisterRequest{ServerUUID: testUUID(1), Sysinfo: testSysinfo(1)})
	p.ok(err)
	q := p.tokenRequest(2, "", testSysinfo(2))
	_, err = p.admin.OpenWindow(ctx, api.EnrollmentWindow, api.OpenWindowRequest{Duration: 3600})
	p.ok(err)
	session, err := p.admin.Login(ctx, p.firstLogin)
	p.ok(err)

	offset := p.restartWithSystemClock(0)
	p.admin, err = client.New(p.c.URL(), session.Token, client.Trust{CA: p.c.CA()})
	p.ok(err)
	defer p.admin.Close()
	for _, step := range []struct {
		offset time.Duration
		status string
	}{{2 * time.Hour, "2 hours ahead of"}, {2 * year, "730 days ahead of"}, {-year, "365 days behind"}, {0, ""}} {
		offset.Store(int64(step.offset))
		p.ok(p.c.Expiry.Tick(ctx))
		if state := p.registration(m.uuid).State; state != api.SettingUp {
			t.Fatalf("after a step of %s, the setup has ended: %s", step.offset, state)
		}
		if w, err := p.admin.Window(ctx, api.EnrollmentWindow); err != nil || !w.Open {
			t.Errorf("after a step of %s: window %+v, %v", step.offset, w, err)
		}
		if got := p.attention(api.AttentionClockStepped); !strings.Contains(got, step.status) || (got == "") != (step.status == "") {
			t.Errorf("after a step of %s, the status says %q", step.offset, got)
		}
		p.wantServerAccepted(-24*time.Hour, 24*time.Hour, step.offset) // the step may be a correction
	}
	offset.Store(int64(year))
	_, err = p.admin.ApproveCode(ctx, pending.ClaimCode)
	p.ok(err)
	_, err = p.anonymous.Enroll(ctx, q)
	p.ok(err)
}

func TestClockThatStartsBehindIsCorrected(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, "")
	offset := p.restartWithSystemClock(-10 * time.Hour)
	p.wantServerAccepted(0)
	offset.Store(0)
	v := must(p, p.anonymous.Version)
	if skew := time.Since(*v.Time); skew.Abs() > time.Hour {
		t.Errorf("the control plane is still %s behind", skew)
	}
}

func TestNodeClockSkewIsReported(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		h := p.newAgent(1)
		for _, c := range []struct {
			skew time.Duration
			want string
		}{{-24 * time.Hour, "1 day behind"}, {12*time.Hour + 5*time.Minute, "12 hours 5 minutes ahead of"}, {20 * time.Second, ""}} {
			_, err := h.c.LinkNext(p.Context(), api.LinkPoll{Version: "1", Capability: api.Capability, BootID: "b", Busy: true, Time: p.clock().Add(c.skew)})
			p.ok(err)
			if got := p.attention(api.AttentionClockSkew); !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
				p.Errorf("skew %s: the status says %q", c.skew, got)
			}
			if c.want == "" {
				continue
			}
			p.ok(p.c.Delivery.SaveLinks(p.Context()))
			nodes := []api.NodeDetail{must(p, func(ctx context.Context) (api.NodeDetail, error) { return p.admin.Node(ctx, h.node) })}
			if p.store != "" {
				stored, err := p.otherReplica().As(api.SystemCaller).Node(p.Context(), h.node)
				p.ok(err)
				nodes = append(nodes, stored)
			}
			if slices.ContainsFunc(nodes, func(n api.NodeDetail) bool { return n.Link.ClockSkew() != c.skew }) {
				p.Errorf("skew %s: the node has %+v", c.skew, nodes[len(nodes)-1].Link)
			}
		}
	})
}
