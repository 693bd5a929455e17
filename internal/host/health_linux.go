package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"strconv"
	"sync"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/linux"
)

const (
	probeTimeout        = 2 * time.Second
	maxConcurrentProbes = 8 // at once
	diskPollInterval    = 10 * time.Second
)

// A monitor looks at placements and at declared disks while the node waits for its
// control plane. Where neither is declared it never wakes.
type monitor struct {
	boot         string
	diskPresence func([]resource.DataDisk) string // says of disks whether they are there
	updates      chan struct{}                    // there is something to say, or to do
	reconfigured chan struct{}                    // what is to be looked at

	mu       sync.Mutex
	tracker  agent.HealthTracker
	disks    []resource.DataDisk
	presence string // of the disks, when they were applied last
	trigger  string
}

func newMonitor(boot string, there func([]resource.DataDisk) string) *monitor {
	return &monitor{boot: boot, diskPresence: there, updates: make(chan struct{}, 1), reconfigured: make(chan struct{}, 1)}
}

// run looks until what it returns is called.
func (w *monitor) run(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for w.waitUntilDue(ctx) {
			w.probeOnce(ctx)
		}
	}()
	return func() { cancel(); <-ended }
}

// waitUntilDue returns when it is time to look, or false at the end.
func (w *monitor) waitUntilDue(ctx context.Context) bool {
	for {
		var due <-chan time.Time
		if after, any := w.nextDelay(); any {
			t := time.NewTimer(after)
			defer t.Stop()
			due = t.C
		}
		select {
		case <-due:
			return true
		case <-w.reconfigured:
		case <-ctx.Done():
			return false
		}
	}
}

func (w *monitor) nextDelay() (time.Duration, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	after, any := w.tracker.NextProbe(momentOf(w.boot), rand.Float64())
	if len(w.disks) > 0 && (!any || after > diskPollInterval) {
		return diskPollInterval, true
	}
	return after, any
}

// setDeclaration tells what is to be looked at from now on.
func (w *monitor) setDeclaration(d *resource.Declaration) {
	var disks []resource.DataDisk
	for _, r := range d.Resources {
		if r.Disk != nil {
			disks = append(disks, *r.Disk)
		}
	}
	seen := ""
	if len(disks) > 0 {
		seen = w.diskPresence(disks)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.tracker.Applied(d.Checks, momentOf(w.boot))
	w.disks, w.presence = disks, seen
	notify(w.reconfigured)
}

// lastDiskPresence is what was seen of the disks when they were applied last.
func (w *monitor) lastDiskPresence() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.presence
}

// notify leaves one word, unless one is there.
func notify(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

func (w *monitor) probeOnce(ctx context.Context) {
	w.mu.Lock()
	checks, disks := w.tracker.Checks(), w.disks
	w.mu.Unlock()
	found := probeAll(ctx, checks)
	seen := ""
	if len(disks) > 0 {
		seen = w.diskPresence(disks)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if ctx.Err() != nil || !same(checks, w.tracker.Checks()) || !same(disks, w.disks) {
		return // something else was declared meanwhile
	}
	if w.tracker.Record(found, time.Now()) {
		notify(w.updates)
	}
	if seen != w.presence {
		w.presence, w.trigger = seen, agent.TriggerDisk
		notify(w.updates)
	}
}

func same[T any](a, b []T) bool { return len(a) == len(b) && (len(a) == 0 || &a[0] == &b[0]) }

func (w *monitor) takeTrigger() (trigger string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	trigger, w.trigger = w.trigger, ""
	return trigger
}

func (w *monitor) health() ([]api.PlacementHealth, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.tracker.Health()
}

// probeAll looks at each once.
func probeAll(ctx context.Context, checks []resource.Check) []agent.Probe {
	found := make([]agent.Probe, len(checks))
	turns := make(chan struct{}, maxConcurrentProbes)
	var all sync.WaitGroup
	for i, c := range checks {
		turns <- struct{}{}
		all.Go(func() {
			found[i] = probeOne(ctx, c)
			<-turns
		})
	}
	all.Wait()
	return found
}

func probeOne(ctx context.Context, c resource.Check) (p agent.Probe) {
	if p.Reason = probeEndpoint(ctx, c.Port, c.Path); p.Reason != "" {
		return p
	}
	p.Healthy, p.CaughtUp = true, true
	if c.CaughtUp != "" {
		p.Reason = probeEndpoint(ctx, c.Port, c.CaughtUp)
		p.CaughtUp = p.Reason == ""
	}
	return p
}

// probeEndpoint tells why a port takes no connection or, with a path, does not answer
// that with success; empty: it does.
func probeEndpoint(ctx context.Context, port int, path string) string {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if path == "" {
		c, err := dialLocal(ctx, port)
		if err == nil {
			c.Close()
			return ""
		}
		return describeProbeError(port, err)
	}
	q, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://localhost:"+strconv.Itoa(port)+path, nil)
	if err != nil {
		return "the path cannot be asked for: " + err.Error()
	}
	q.Header.Set("User-Agent", "muster-host")
	way := &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return dialLocal(ctx, port) }}
	a, err := way.RoundTrip(q) // which follows nothing
	if err != nil {
		return describeProbeError(port, err)
	}
	defer a.Body.Close()
	io.CopyN(io.Discard, a.Body, 4<<10) // so that it is not taken for gone at once
	if a.StatusCode/100 != 2 {
		return fmt.Sprintf("GET %s at port %d is answered with %d", path, port, a.StatusCode)
	}
	return ""
}

// dialLocal connects to a port of this machine, by whichever of its addresses takes
// it: loopback, or what others reach it by.
func dialLocal(ctx context.Context, port int) (c net.Conn, err error) {
	var d net.Dialer
	for _, a := range []string{"127.0.0.1", "::1", linux.Address()} {
		c, e := d.DialContext(ctx, "tcp", net.JoinHostPort(a, strconv.Itoa(port)))
		if e == nil {
			return c, nil
		}
		err = cmp.Or(err, e) // the first says the most
	}
	return nil, err
}

// describeProbeError says why nothing was heard, in the same words each time.
func describeProbeError(port int, err error) string {
	var timeout net.Error
	switch {
	case errors.Is(err, syscall.ECONNREFUSED):
		return fmt.Sprintf("nothing listens at port %d", port)
	case errors.As(err, &timeout) && timeout.Timeout(), errors.Is(err, context.DeadlineExceeded):
		return fmt.Sprintf("port %d does not answer within %v", port, probeTimeout)
	}
	return fmt.Sprintf("port %d does not answer as it should", port)
}
