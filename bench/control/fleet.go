//go:build linux

package main

import (
	"context"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/bench/plane"
	"muster.internal/client"
	"muster.internal/internal/host/agent"
)

const (
	maxOperatorCalls = 16 // maximum concurrent operator calls
	// maxHostCalls limits concurrent calls other than polls. The simulated hosts share
	// this machine's CPUs, so a higher limit would measure their own timeouts. Polls
	// are not limited, so hosts still reconnect all at once.
	maxHostCalls = 256
)

// A fleet holds the simulated hosts and the benchmark's measurements.
type fleet struct {
	ctx       context.Context
	stop      context.CancelFunc
	cluster   *cluster
	m         *plane.Musterd // the replica that operators use
	anonymous *client.Client
	operator  *operator // started once the first node exists
	hosts     []*simulatedHost
	callSlots chan struct{} // semaphore for maxHostCalls
	running   sync.WaitGroup
	powerOff  context.CancelFunc // powers off all hosts

	result result

	failedPolls atomic.Int64 // failed polls
	failed      atomic.Int64 // failed calls in this phase, excluding polls
	slowest     atomic.Int64 // slowest call in this phase, excluding polls
}

func newFleet(ctx context.Context, c *cluster, n int) *fleet {
	f := &fleet{cluster: c, m: c.replicas[0], callSlots: make(chan struct{}, maxHostCalls)}
	f.ctx, f.stop = context.WithCancel(ctx)
	for i := range n {
		f.hosts = append(f.hosts, &simulatedHost{f: f, n: i, replica: c.replicas[i%len(c.replicas)]})
	}
	return f
}

func (f *fleet) close() {
	f.stop()
	f.running.Wait()
	if f.operator != nil {
		f.operator.close()
	}
}

// timeCall makes a host's call within the concurrency limit and records the slowest.
func timeCall[T any](f *fleet, call func() (T, error)) (T, error) {
	f.callSlots <- struct{}{}
	defer func() { <-f.callSlots }()
	start := time.Now()
	v, err := call()
	if storeMax(&f.slowest, time.Since(start)); err != nil {
		f.failed.Add(1)
	}
	return v, err
}

func storeMax(to *atomic.Int64, d time.Duration) {
	for old := to.Load(); int64(d) > old && !to.CompareAndSwap(old, int64(d)); old = to.Load() {
	}
}

type phase struct {
	name string
	do   func() error
}

func (f *fleet) runPhases(all []phase) error {
	for _, p := range all {
		if err := f.runPhase(p.name, p.do); err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
	}
	return nil
}

// runPhase runs one phase and prints its cost.
func (f *fleet) runPhase(name string, do func() error) error {
	f.slowest.Store(0)
	f.failed.Store(0)
	before, err := f.cluster.readUsage()
	if err != nil {
		return err
	}
	pid := f.m.Pid()
	start := time.Now()
	err = do()
	took := time.Since(start)
	if err != nil {
		return err
	}
	worst, operatorFailures, err := f.operator.collectStats()
	if err != nil {
		return err
	}
	after, err := f.cluster.readUsage()
	if err != nil {
		return err
	}
	cpu := after.cpu
	if f.m.Pid() == pid {
		cpu -= before.cpu
	}
	line := fmt.Sprintf("%-22s %7.1f s  CPU %6.2f s (%5.1f %%)  memory %4.0f MB, peak %4.0f  store %5.1f MB  max latency: operator %v, host %v; failed: %d operator calls, %d host calls",
		name, took.Seconds(), cpu.Seconds(), 100*cpu.Seconds()/took.Seconds(), float64(after.resident)/1e6, float64(after.peak)/1e6,
		float64(after.databases)/1e6, worst.Round(time.Millisecond), time.Duration(f.slowest.Load()).Round(time.Millisecond), operatorFailures, f.failed.Load())
	if f.cluster.postgres != nil {
		line += fmt.Sprintf("; PostgreSQL used %.2f s", (after.postgresCPU - before.postgresCPU).Seconds())
	}
	fmt.Println(line)
	f.result.phases = append(f.result.phases, phaseCost{name, cpu.Seconds(), float64(after.peak) / 1e6})
	return nil
}

// forEach calls do for each host, with limited concurrency.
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

func (f *fleet) enrollAll() (err error) {
	if f.anonymous, err = f.m.Client("", client.Trust{CA: f.m.CA}); err != nil {
		return err
	}
	if err := f.hosts[0].enroll(f.ctx); err != nil {
		return err
	}
	if f.operator, err = newOperator(f.m, f.hosts[0].nodeID); err != nil {
		return err
	}
	return f.forEach(f.hosts[1:], func(h *simulatedHost) error { return h.enroll(f.ctx) })
}

// powerOn starts the agent loop of every host.
func (f *fleet) powerOn() {
	var power context.Context
	power, f.powerOff = context.WithCancel(f.ctx)
	for _, h := range f.hosts {
		h.power = power
		f.running.Go(func() {
			if err := agent.Run(h); power.Err() == nil {
				fmt.Fprintf(os.Stderr, "host %d exited: %v\n", h.n, err)
			}
		})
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

// waitForAll waits up to 30 minutes for the number of pending hosts to reach zero.
func (f *fleet) waitForAll(pending func() int) error {
	missing := 0
	for range 18_000 {
		if missing = pending(); missing == 0 {
			return nil
		}
		if err := f.wait(100 * time.Millisecond); err != nil {
			return err
		}
	}
	return fmt.Errorf("%d of %d hosts are still pending after 30 minutes", missing, len(f.hosts))
}

func (f *fleet) countHosts(lacks func(h *simulatedHost) bool) (n int) {
	for _, h := range f.hosts {
		if lacks(h) {
			n++
		}
	}
	return n
}

// notPolledSince counts the hosts that have not sent a poll since t. It does not count
// open polls, because in a large fleet some hosts are always between polls.
func (f *fleet) notPolledSince(t time.Time) int {
	return f.countHosts(func(h *simulatedHost) bool { return h.lastPoll.Load() < t.UnixNano() })
}

// connectAll powers on all hosts and waits until each has sent a poll.
func (f *fleet) connectAll() error {
	now := time.Now()
	f.powerOn()
	return f.waitForAll(func() int { return f.notPolledSince(now) })
}

// deployVersion has the planner place a module version on every node, and waits until
// all nodes report it.
func (f *fleet) deployVersion(version int64) error {
	if err := f.addVersion(version); err != nil {
		return err
	}
	return f.waitForAll(func() int { return f.countHosts(func(h *simulatedHost) bool { return h.reported.Load() < version }) })
}

// addVersion adds a version of a module that runs on every node.
func (f *fleet) addVersion(version int64) error {
	// Measure the control plane, not the pace at which a rollout may disrupt placements.
	if _, err := f.m.Admin.SetBudget(f.ctx, api.BudgetChange{MaxUnavailable: new(module.Amount("100%")), MinHealthySeconds: new(0)}); err != nil {
		return err
	}
	m := module.Module{Name: "service", Version: version, Base: true, Place: module.Rule{EachNode: true}}
	if version > 1 { // a first version goes everywhere at once, unless it asks for batches
		m.Rollout = module.Rollout{Canary: new(0), Batch: "100%"}
	}
	for i := range 10 {
		m.Resources = append(m.Resources, resource.Resource{File: &resource.File{
			Path: fmt.Sprintf("/etc/service/%d.conf", i), Template: fmt.Sprintf("# of {{ node.hostname }}\nversion = %d\n%0200d\n", version, i)}})
	}
	_, err := f.m.Admin.AddModule(f.ctx, api.AddModuleRequest{Module: m, Confirm: []string{m.Name}})
	return err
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
	failed := f.failedPolls.Load()
	up := time.Now() // no poll can reach musterd before this time
	if err := f.cluster.serve(f.ctx); err != nil {
		return err
	}
	if err := f.operator.send(msgUp); err != nil {
		return err
	}
	if err := f.waitForAll(func() int { return f.notPolledSince(up) }); err != nil {
		return err
	}
	fmt.Printf("%d polls failed before musterd restarted; all %d hosts reconnected within %.1f s of the restart\n", failed, len(f.hosts), time.Since(up).Seconds())
	return nil
}

// powerLoss restarts all hosts at once. They keep their persistent state.
func (f *fleet) powerLoss() error {
	f.powerOff()
	f.running.Wait()
	for _, h := range f.hosts {
		h.boot()
	}
	f.powerOn()
	return nil
}

// verifyFleet checks with musterd that all nodes are connected and in service with one
// placement each, and that the audit chain is intact. It retries, because musterd
// records a connection shortly after the poll.
func (f *fleet) verifyFleet() error {
	var summary string
	err := f.waitForAll(func() int {
		nodes, err := api.All(f.ctx, f.m.Admin.Nodes, api.NodeFilter{})
		linked, serving := 0, 0
		for _, n := range nodes {
			if n.Link != nil && n.Link.Linked {
				linked++
			}
			if n.State == api.NodeInService {
				serving++
			}
		}
		summary = fmt.Sprintf("musterd reports %d nodes, %d connected, %d in service; %d polls failed in total", len(nodes), linked, serving, f.failedPolls.Load())
		if err != nil {
			summary = err.Error()
		}
		return len(f.hosts) - min(linked, serving)
	})
	fmt.Println(summary)
	if err != nil {
		return err
	}
	placed := 0
	for p, err := range api.Each(f.ctx, f.m.Admin.Placements, api.PlacementFilter{State: api.PlacementPlaced}) {
		if err != nil {
			return err
		}
		if p.Version == 2 {
			placed++
		}
	}
	target, err := f.m.Admin.Target(f.ctx)
	if err != nil {
		return err
	}
	audit, err := f.m.Admin.VerifyAudit(f.ctx)
	if err != nil {
		return err
	}
	fmt.Printf("%d placements of version 2, blueprint %d, audit chain of %d entries intact: %v\n", placed, target.Number, audit.VerifiedTo, audit.OK)
	if placed != len(f.hosts) || !audit.OK {
		return fmt.Errorf("want %d placements and an intact audit chain", len(f.hosts))
	}
	return nil
}

// printFirstStatus prints the cost of the first request for the fleet's status, which builds the
// status cache.
func (f *fleet) printFirstStatus() error {
	before, err := readUsage(f.m)
	if err != nil {
		return err
	}
	began := time.Now()
	if _, err := f.m.Admin.FleetStatus(f.ctx, api.StatusFilter{}); err != nil {
		return err
	}
	after, err := readUsage(f.m)
	fmt.Printf("the first status took %.1f s, and %.2f s of CPU time\n", time.Since(began).Seconds(), (after.cpu - before.cpu).Seconds())
	return err
}
