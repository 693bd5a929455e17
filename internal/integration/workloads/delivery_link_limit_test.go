package workloads_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	. "muster.internal/internal/control/controltest"
)

// Too many concurrent polls, as from cloned machines, are throttled, and so are polls
// in a tight loop. The node stays connected.
func TestLinkPollRateLimit(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	h := p.NewAgent(1)
	refused := make(chan error, 100)
	ctx, cancel := context.WithCancel(t.Context())
	var all sync.WaitGroup
	for range 20 {
		all.Go(func() {
			if _, err := h.Client.LinkNext(ctx, api.LinkPoll{Capability: api.Capability}); ctx.Err() == nil {
				refused <- err
			}
		})
	}
	for range 12 {
		q := p.WantProblem(<-refused, api.CodeTooMany)
		if q.RetryAfter != 10 || !strings.Contains(q.Detail, h.Node) {
			t.Errorf("%+v", q)
		}
	}
	if d := MustCall(p, func(ctx context.Context) (api.NodeDetail, error) { return p.Admin.Node(ctx, h.Node) }); d.Link == nil || !d.Link.Linked {
		t.Errorf("%+v", d.Link)
	}
	cancel()
	all.Wait()
	other, n := p.NewAgent(2), 0
	for ; n < 100; n++ {
		if _, err := other.Client.LinkNext(t.Context(), api.LinkPoll{Capability: api.Capability, Busy: true}); err != nil {
			p.WantProblem(err, api.CodeTooMany)
			break
		}
	}
	if n != 60 {
		t.Errorf("%d requests were allowed in a burst, want 60", n)
	}
	p.Advance(time.Second)
	if _, err := other.Client.LinkNext(t.Context(), api.LinkPoll{Capability: api.Capability, Busy: true}); err != nil {
		t.Error(err)
	}
}

// All kinds of report share one limit per node. A throttled node stays connected, other
// nodes are unaffected, and later reports are accepted.
func TestLinkReportRateLimit(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	h, other := p.NewAgent(1), p.NewAgent(2)
	reports := []func(*client.Client) error{
		func(c *client.Client) error {
			return c.SetLinkHealth(t.Context(), []api.PlacementHealth{{ID: "a", Healthy: true}})
		},
		func(c *client.Client) error { return c.LinkReport(t.Context(), resource.Report{Generation: 1}) },
		func(c *client.Client) error { return c.LinkProfile(t.Context(), api.Profile{}) },
		func(c *client.Client) error { return c.SetLinkOwned(t.Context(), nil) },
		func(c *client.Client) error { return c.LinkHardware(t.Context(), api.Hardware{}) },
	}
	n := 0
	for ; n < 100; n++ {
		if err := reports[n%2](h.Client); api.IsCode(err, api.CodeTooMany) {
			break
		}
	}
	if n != 60 {
		t.Errorf("%d requests were allowed in a burst, want 60", n)
	}
	for _, report := range reports {
		if q := p.WantProblem(report(h.Client), api.CodeTooMany); q.RetryAfter != 1 || !strings.Contains(q.Detail, h.Node) {
			t.Errorf("%+v", q)
		}
		if err := report(other.Client); api.IsCode(err, api.CodeTooMany) {
			t.Errorf("another node was throttled: %v", err)
		}
	}
	if _, err := h.Client.LinkNext(t.Context(), api.LinkPoll{Capability: api.Capability, Busy: true}); err != nil {
		t.Error(err)
	}
	p.Advance(time.Second)
	p.OK(reports[0](h.Client))
}

// Invalid UTF-8 is a client error, and unusual JSON escapes never cause a server error.
func TestLinkInvalidText(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		h := p.NewAgent(1)
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(p.Control.CA())
		web := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{h.Pair}}}}
		for body, want := range map[string]int{
			"{\"profile\":{\"os\":\"\xff\xfe\"}}":   400,
			`{"profile":{"os":"\u0000"}}`:           204, // stored verbatim as text
			`{"profile":{"os":"\ud800"}}`:           400, // half of a surrogate pair
			"{\"facts\":{\"os\":\"\xc3\x28\"}}":     400,
			`{"profile":{"os":"b\u00f6se \u2028"}}`: 204,
		} {
			q, err := http.NewRequestWithContext(p.Context(), "PUT", p.Control.URL()+"/v1/link/profile", strings.NewReader(body))
			p.OK(err)
			q.Header.Set("Content-Type", "application/json")
			a, err := web.Do(q)
			p.OK(err)
			text, _ := io.ReadAll(a.Body)
			a.Body.Close()
			if a.StatusCode != want {
				p.Errorf("%q: %d %s", body, a.StatusCode, text)
			}
		}
	})
}
