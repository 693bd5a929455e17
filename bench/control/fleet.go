//go:build linux

package main

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/bench/plane"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/domain/shared"
)

const (
	maxOperatorCalls = 16  // maximum concurrent operator calls
	renewingHosts    = 100 // how many hosts renew their certificates
	// maxWait limits every wait. It is long enough for a rollout in a large fleet while musterd gets
	// only a fraction of a core.
	maxWait = 2 * time.Hour
)

// A fleet holds the simulated hosts and the benchmark's measurements.
type fleet struct {
	ctx      context.Context
	stop     context.CancelFunc
	cluster  *cluster
	musterd  *plane.Musterd // the replica that operators use
	operator *operator      // started once the first node exists
	hosts    []*simulatedHost
	turns    chan struct{} // semaphore for maxTurns
	sets     sharedSets

	result  result
	failing *simulatedHost // the host on which the benchmark makes the service's health check fail

	failures causes       // why polls and uploads failed in this phase
	slowest  atomic.Int64 // nanoseconds of the slowest upload in this phase
}

func newFleet(ctx context.Context, c *cluster, n int) *fleet {
	f := &fleet{cluster: c, musterd: c.replicas[0], turns: make(chan struct{}, maxTurns)}
	f.sets.newest = map[string]shared.Set{}
	f.ctx, f.stop = context.WithCancel(ctx)
	f.result = result{Hosts: n, Phases: map[string]cost{}}
	if c.postgres != nil {
		f.result.Replicas = len(c.replicas)
	}
	for range n {
		f.addHost()
	}
	return f
}

func (f *fleet) addHost() *simulatedHost {
	h := &simulatedHost{fleet: f, index: len(f.hosts), owned: []resource.Owned{}}
	h.meter.fleet, h.store.sets = f, &f.sets
	h.store.borrowsSets = 0 < h.index && h.index < f.result.Hosts
	f.hosts = append(f.hosts, h)
	return h
}

func (f *fleet) close() {
	f.stop()
	stopAgents(f.hosts)
	if f.operator != nil {
		f.operator.close()
	}
}

// storeMax atomically stores d in *to, if d is greater than the value there.
func storeMax(to *atomic.Int64, d time.Duration) {
	for old := to.Load(); int64(d) > old; old = to.Load() {
		if to.CompareAndSwap(old, int64(d)) {
			return
		}
	}
}

// forEach calls do for each host, in maxOperatorCalls goroutines. After an error, a goroutine skips
// the hosts that it still receives. forEach returns one of the errors.
func (f *fleet) forEach(hosts []*simulatedHost, do func(h *simulatedHost) error) error {
	work := make(chan *simulatedHost)
	errs := make(chan error, maxOperatorCalls)
	for range maxOperatorCalls {
		go func() {
			var err error
			for h := range work {
				if err == nil {
					err = do(h)
				}
			}
			errs <- err
		}()
	}
	for _, h := range hosts {
		work <- h
	}
	close(work)
	var err error
	for range maxOperatorCalls {
		if e := <-errs; e != nil {
			err = e
		}
	}
	return err
}

// enrollAll enrolls every host. It starts the operator subprocess once the first host is enrolled,
// because that subprocess repeatedly fetches the first host's node.
func (f *fleet) enrollAll() (err error) {
	if err := f.hosts[0].enroll(f.ctx); err != nil {
		return err
	}
	if f.operator, err = newOperator(f.musterd, f.hosts[0].nodeID); err != nil {
		return err
	}
	return f.forEach(f.hosts[1:], func(h *simulatedHost) error { return h.enroll(f.ctx) })
}

func startAgents(hosts []*simulatedHost) {
	for _, h := range hosts {
		h.start()
	}
}

func (f *fleet) wait(d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-f.ctx.Done():
		return f.ctx.Err()
	}
}

// waitUntil calls done at the given interval until it returns true, for at most maxWait. conditionText
// describes the condition in errors.
func (f *fleet) waitUntil(conditionText string, interval time.Duration, done func() bool) error {
	for start := time.Now(); !done(); {
		if time.Since(start) > maxWait {
			return fmt.Errorf("waited %v in vain until %s", maxWait, conditionText)
		}
		if err := f.wait(interval); err != nil {
			return fmt.Errorf("waiting until %s: %w", conditionText, err)
		}
	}
	return nil
}

// callWithRetries sends an idempotent request, and retries it a few times if it fails. A request can
// time out although musterd has answered, because this process is also busy running the hosts.
func callWithRetries[Q, A any](f *fleet, call func(context.Context, Q) (A, error), request Q) error {
	const attempts = 5
	for i := 1; ; i++ {
		_, err := call(f.ctx, request)
		if err == nil {
			return nil
		}
		if i == attempts || f.ctx.Err() != nil {
			return err
		}
		fmt.Printf("  repeating a request: %v\n", err)
	}
}

// waitForHosts waits until done is true for every host. It reads only the hosts' own state, so the
// wait puts no load on musterd.
func (f *fleet) waitForHosts(what string, done func(h *simulatedHost) bool) error {
	return f.waitUntil("every host "+what, 100*time.Millisecond, func() bool { return f.countHosts(done) == len(f.hosts) })
}

func (f *fleet) countHosts(match func(h *simulatedHost) bool) (n int) {
	for _, h := range f.hosts {
		if match(h) {
			n++
		}
	}
	return n
}

// waitForPolls waits until every host has sent a poll since t. It does not count open polls,
// because in a large fleet some hosts are always between polls.
func (f *fleet) waitForPolls(t time.Time) error {
	return f.waitForHosts("has polled", func(h *simulatedHost) bool { return h.meter.lastPoll.Load() > t.UnixNano() })
}

// waitForDelivery waits until every host has received a change since t, has processed the change,
// and has sent its next poll.
func (f *fleet) waitForDelivery(t time.Time) error {
	return f.waitForHosts("has the change", func(h *simulatedHost) bool {
		news := h.meter.lastNews.Load()
		return news > t.UnixNano() && h.meter.lastPoll.Load() > news
	})
}

// waitForReturn waits until every host has polled since t, and musterd has dealt with those polls. musterd
// holds a poll without confirming it, so the only sign of that is a second in which the hosts send nothing
// new and musterd uses less than half a core. An overloaded fleet never shows it, so the wait is limited.
func (f *fleet) waitForReturn(t time.Time) error {
	const maxSeconds = 30
	if err := f.waitForPolls(t); err != nil {
		return err
	}
	for range maxSeconds {
		requests, cpu := f.countRequests(), f.cluster.readCPU()
		if err := f.wait(time.Second); err != nil {
			return err
		}
		if f.countRequests() == requests && f.cluster.readCPU()-cpu < time.Second/2 {
			break
		}
	}
	return nil
}

func (f *fleet) countRequests() (n int64) {
	for _, h := range f.hosts {
		n += h.meter.requests.Load()
	}
	return n
}

// connectAll starts all agents, and waits until they are connected.
func (f *fleet) connectAll() error {
	now := time.Now()
	startAgents(f.hosts)
	return f.waitForReturn(now)
}

// applyAgain brings each agent's periodic apply forward. Until that apply, musterd holds a report that lists
// the node's last changes. The node's next report differs from it, so the node is not yet at rest.
func (f *fleet) applyAgain() error {
	start := time.Now()
	for hosts := range slices.Chunk(f.hosts, maxTurns) {
		woken := time.Now().UnixNano()
		for _, h := range hosts {
			h.isApplyDue.Store(true)
			h.waker.Wake()
		}
		isBusy := func(h *simulatedHost) bool { return h.isApplyDue.Load() || h.meter.lastPoll.Load() < woken }
		isDone := func() bool { return !slices.ContainsFunc(hosts, isBusy) }
		if err := f.waitUntil("the hosts have applied", 100*time.Millisecond, isDone); err != nil {
			return err
		}
	}
	return f.waitForReturn(start)
}

// crashAndRestart kills every replica, calls duringOutage, restarts them, and waits until
// every host has polled again.
func (f *fleet) crashAndRestart(duringOutage func() error) error {
	if err := f.operator.send(msgDown); err != nil {
		return err
	}
	if err := f.cluster.kill(); err != nil {
		return err
	}
	if err := duringOutage(); err != nil {
		return err
	}
	if err := f.wait(2 * time.Second); err != nil { // long enough for every host to notice
		return err
	}
	up := time.Now() // no poll can reach musterd before this time
	if err := f.cluster.serve(f.ctx); err != nil {
		return err
	}
	if err := f.operator.send(msgUp); err != nil {
		return err
	}
	if err := f.waitForPolls(up); err != nil {
		return err
	}
	// musterd saves the connections in periodic batches, which belong to the cost of the return.
	if err := f.wait(presence.FlushInterval); err != nil {
		return err
	}
	return f.waitForReturn(up)
}

// powerLoss reboots all hosts at once. Their agents start with a new boot ID and their saved state.
func (f *fleet) powerLoss() error {
	stopAgents(f.hosts)
	for _, h := range f.hosts {
		h.boot()
	}
	startAgents(f.hosts)
	return nil
}

// renewCertificates restarts some agents with certificates that are due for renewal, and waits until each
// of them polls with a new one.
func (f *fleet) renewCertificates() error {
	hosts := f.hosts[:min(len(f.hosts), renewingHosts)]
	stopAgents(hosts)
	for _, h := range hosts {
		h.store.ageCertificate()
		h.store.certificates.Store(0)
	}
	start := time.Now()
	startAgents(hosts)
	for _, h := range hosts {
		err := f.waitUntil(h.hostname()+" has renewed its certificate", 100*time.Millisecond, func() bool {
			return h.store.certificates.Load() > 0 && h.meter.lastPoll.Load() > start.UnixNano()
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// verifyFleet checks with musterd that all nodes are connected and in service with their
// placements, and that the audit chain is intact. It retries, because musterd records a
// connection shortly after the poll.
func (f *fleet) verifyFleet() error {
	var summary string
	err := f.waitUntil("all nodes are connected and in service", time.Second, func() bool {
		nodes, err := api.All(f.ctx, f.musterd.Admin.Nodes, api.NodeFilter{})
		linked, serving := 0, 0
		for _, n := range nodes {
			if n.Link != nil && n.Link.Linked {
				linked++
			}
			if n.State == api.NodeInService {
				serving++
			}
		}
		summary = fmt.Sprintf("musterd reports %d nodes, %d connected, %d in service", len(nodes), linked, serving)
		if err != nil {
			summary = err.Error()
		}
		return min(linked, serving) == len(f.hosts)
	})
	fmt.Println(summary)
	if err != nil {
		return err
	}
	placed := 0
	for p, err := range api.Each(f.ctx, f.musterd.Admin.Placements, api.PlacementFilter{State: api.PlacementPlaced}) {
		if err != nil {
			return err
		}
		if p.Module != serviceModule || p.Version == 2 { // the rollout has updated the service to version 2
			placed++
		}
	}
	target, err := f.musterd.Admin.Target(f.ctx)
	if err != nil {
		return err
	}
	audit, err := f.musterd.Admin.VerifyAudit(f.ctx)
	if err != nil {
		return err
	}
	fmt.Printf("%d current placements, blueprint %d, audit chain of %d entries intact: %v\n",
		placed, target.Number, audit.VerifiedTo, audit.OK)
	want := baseModules*len(f.hosts) + f.serviceReplicas()
	if placed != want || !audit.OK {
		return fmt.Errorf("want %d placements and an intact audit chain", want)
	}
	return nil
}
