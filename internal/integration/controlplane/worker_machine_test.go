package controlplane_test

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/nodeclient"
)

// A fastClock sleeps and counts uptime at the workers' speed.
type fastClock struct{ nodeclient.SystemClock }

func (f *workerFleet) clock() fastClock {
	return fastClock{nodeclient.SystemClock{Boot: "b", Uptime: func() time.Duration { return speedup * time.Since(f.began) }}}
}

func (c fastClock) Sleep(ctx context.Context, d time.Duration) error {
	return c.SystemClock.Sleep(ctx, d/speedup)
}

// addresses returns three fixed addresses, which lead to the running control planes. Those listen on another
// port after each restart.
func (w *worker) addresses() *client.Addresses {
	fixed := []string{"127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"}
	addresses, err := client.NewAddresses("https://"+strings.Join(fixed, ",https://"), nil, nil)
	w.f.ok(err)
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		urls := w.f.urls()
		if i := slices.Index(fixed, address); i >= 0 && len(urls) > 0 {
			address = strings.TrimPrefix(urls[(w.n+i)%len(urls)], "https://")
		}
		return new(net.Dialer).DialContext(ctx, network, address)
	}
	addresses.Transport = func(trust client.Trust) http.RoundTripper {
		config := &tls.Config{RootCAs: x509.NewCertPool()}
		config.RootCAs.AppendCertsFromPEM(trust.CA)
		if trust.Pair != nil {
			config.Certificates = []tls.Certificate{*trust.Pair}
		}
		return workerTransport{&http.Transport{DialContext: dial, TLSClientConfig: config, ForceAttemptHTTP2: true}}
	}
	return addresses
}

// A workerTransport loses the confirmation that an expunged worker has stopped, so that tests decide which
// evidence a fence gets.
type workerTransport struct{ *http.Transport }

func (t workerTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.URL.Path == api.OpConfirmStopped.Path() {
		return nil, errors.New("test workers do not confirm")
	}
	return t.Transport.RoundTrip(r)
}

// An updateCounter counts the responses that contain a declaration or a command.
type updateCounter struct {
	nodeclient.NoHooks
	count *atomic.Int64
}

func (c updateCounter) AfterPoll(_ context.Context, p *nodeclient.Poll) {
	if p.Response.Declaration != nil || len(p.Response.Commands) > 0 {
		c.count.Add(1)
	}
}

func (w *worker) Reboot() error   { return errors.New("test workers cannot reboot") }
func (w *worker) PowerOff() error { return errors.New("test workers cannot power off") }

func (w *worker) Deaths() map[resource.Ref]agent.Death            { return nil }
func (w *worker) TakeTrigger() string                             { return "" }
func (w *worker) WouldChange(*resource.Declaration) bool          { return true }
func (w *worker) ApplyShared(*resource.Declaration, string) error { return nil }

// Apply simulates applying a declaration and reports as a real agent does.
func (w *worker) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	time.Sleep(rand.N(100 * time.Millisecond)) // applying takes time
	if slow := w.slow.Load(); slow != nil {
		select {
		case <-*slow:
		case <-w.ctx.Done():
		}
	}
	w.f.mu.Lock()
	defer w.f.mu.Unlock()
	now := time.Now()
	r := resource.Report{Generation: d.Generation, Trigger: trigger, Started: now, Version: api.Build}
	declared := map[resource.Ref]bool{}
	for i := range d.Resources {
		declared[d.Resources[i].Ref()] = true
	}
	for _, ref := range slices.Sorted(maps.Keys(w.owned)) {
		if declared[ref] {
			continue
		}
		if reason := w.stuck[ref]; reason != "" {
			r.Lines = append(r.Lines, resource.Line{Ref: ref, Outcome: resource.OutcomeFailed, Reason: reason})
			continue
		}
		delete(w.owned, ref)
		r.Lines = append(r.Lines, resource.Line{Ref: ref, Outcome: resource.OutcomeChanged, Action: "removed"})
	}
	w.f.check()
	for i := range d.Resources {
		ref := d.Resources[i].Ref()
		l := resource.Line{Ref: ref, Outcome: resource.OutcomeOK}
		if reason := w.wrong[ref]; reason != "" {
			l.Outcome, l.Reason = resource.OutcomeFailed, reason
		} else if _, has := w.owned[ref]; !has {
			w.owned[ref] = resource.Owned{Ref: ref, Origin: resource.OriginCreated, Since: now, Generation: d.Generation}
			l.Outcome, l.Action = resource.OutcomeChanged, "created"
		}
		r.Lines = append(r.Lines, l)
	}
	w.f.check()
	var outcomes []resource.Outcome
	for _, l := range r.Lines {
		outcomes = append(outcomes, l.Outcome)
	}
	r.Finished, r.Outcome = time.Now(), resource.Worst(outcomes...)
	return r, nil
}

func (w *worker) Inventory() (nodeclient.Inventory, error) {
	profile, err := json.Marshal(inventory.Profile{Arch: "amd64", OS: "debian", Firmware: "uefi", ServiceManager: "systemd", PackageManager: "apt"})
	return nodeclient.Inventory{
		Refresh: &api.RefreshRequest{Sysinfo: w.facts().Sysinfo(), Disks: w.disks, Version: api.Build},
		Profile: &api.Profile{Profile: profile, Facts: map[string]string{"address": fmt.Sprintf("10.0.0.%d", w.n)}},
	}, err
}

func (w *worker) Request(nodeclient.Need) {}

func (w *worker) Owned() ([]resource.Owned, error) {
	w.f.mu.Lock()
	defer w.f.mu.Unlock()
	return slices.SortedFunc(maps.Values(w.owned), func(a, b resource.Owned) int { return cmp.Compare(a.Ref, b.Ref) }), nil
}

func (w *worker) OwnedChanged() bool                                     { return false }
func (w *worker) LedgerLost() (bool, error)                              { return false, nil }
func (w *worker) RecoverOwned([]resource.Owned) ([]resource.Line, error) { return nil, nil }

// Workers run no health checks.

func (w *worker) Probe(context.Context)                   {}
func (w *worker) Health() ([]api.PlacementHealth, bool)   { return nil, false }
func (w *worker) Services() *api.Services                 { return nil }
func (w *worker) Guest(_, _ string) *resource.GuestStatus { return nil }
