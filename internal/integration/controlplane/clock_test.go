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
	_, err = p.Admin.ApproveCode(ctx, pending.ApprovalCode)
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
