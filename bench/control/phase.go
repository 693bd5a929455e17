//go:build linux

package main

import (
	"fmt"
	"regexp"
	"sync"
	"time"

	"muster.internal/api"
)

// A phase is one measured step of the benchmark.
type phase struct {
	name string
	do   func() error
	// concerns reports whether the phase is meant to change a host. It is called after the phase has
	// ended. Declarations, applies, requests and bytes are counted only on the hosts for which it returns
	// false, to show what the phase costs hosts that are not involved. If it is nil, all hosts count.
	concerns func(h *simulatedHost) bool
}

// A cost holds the measurements of one phase. Sizes are in bytes.
type cost struct {
	Time, CPU, PostgresCPU time.Duration
	PeakMemory             int64
	Declarations, Applies  int64
	Requests               float64 // mean for one host; see hostMeter.requests
	MeanBytes, MostBytes   int64   // received by one host
	AuditEntries           int64
	Growth                 int64 // of the database
	Operator               operatorStats
}

// A snapshot holds the counters from which a cost is calculated.
type snapshot struct {
	usage
	pid       int
	auditHead int64
	hosts     []hostCounters
}

type hostCounters struct{ declarations, applies, requests, bytes int64 }

func (f *fleet) takeSnapshot() (s snapshot, err error) {
	for _, h := range f.hosts {
		m := &h.meter
		s.hosts = append(s.hosts, hostCounters{m.declarations.Load(), h.applies.Load(), m.requests.Load(), m.received()})
	}
	if s.usage, err = f.cluster.readUsage(); err != nil {
		return s, err
	}
	s.pid = f.musterd.Pid()
	s.auditHead, err = f.readAuditHead()
	return s, err
}

// readAuditHead returns the sequence number of the newest audit entry.
func (f *fleet) readAuditHead() (int64, error) {
	page, err := f.musterd.Admin.Audit(f.ctx, api.AuditFilter{Paging: api.Paging{Limit: 1}, NewestFirst: true})
	if err != nil {
		return 0, err
	}
	return page.Items[0].Seq, nil
}

func (f *fleet) runPhases(all []phase) error {
	fmt.Printf("%-18s %8s %8s %9s %8s %8s %8s %9s %7s %9s   %s\n",
		"phase", "time s", "CPU s", "peak", "declared", "applied", "requests", "per node", "audit", "growth", "operator: median, slowest")
	for _, p := range all {
		if err := f.runPhase(p); err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
	}
	return nil
}

// runPhase runs one phase, and records and prints its cost.
func (f *fleet) runPhase(p phase) error {
	f.slowest.Store(0)
	before, err := f.takeSnapshot()
	if err != nil {
		return err
	}
	start := time.Now()
	if err := p.do(); err != nil {
		return err
	}
	took := time.Since(start)
	after, err := f.takeSnapshot()
	if err != nil {
		return err
	}
	c := f.costBetween(before, after, p.concerns)
	c.Time = took
	if c.Operator, err = f.operator.collectStats(); err != nil {
		return err
	}
	f.result.Phases[p.name] = c
	f.printCost(p.name, c)
	return nil
}

// costBetween returns the difference between two snapshots. It leaves out the counters of the hosts
// for which the function excluded, which may be nil, returns true.
func (f *fleet) costBetween(before, after snapshot, excluded func(h *simulatedHost) bool) cost {
	c := cost{
		CPU: after.cpu, PostgresCPU: after.postgresCPU - before.postgresCPU, PeakMemory: after.peak,
		AuditEntries: after.auditHead - before.auditHead, Growth: after.database - before.database,
	}
	if after.pid == before.pid { // after a restart of musterd, its CPU time has begun again at zero
		c.CPU -= before.cpu
	}
	var hosts, requests, bytes int64
	for i, was := range before.hosts { // leaves out a host that has joined between the snapshots
		if excluded != nil && excluded(f.hosts[i]) {
			continue
		}
		is := after.hosts[i]
		c.Declarations += is.declarations - was.declarations
		c.Applies += is.applies - was.applies
		c.MostBytes = max(c.MostBytes, is.bytes-was.bytes)
		bytes += is.bytes - was.bytes
		requests += is.requests - was.requests
		hosts++
	}
	c.MeanBytes = bytes / max(hosts, 1)
	c.Requests = ratio(requests, max(hosts, 1))
	return c
}

func (f *fleet) printCost(name string, c cost) {
	fmt.Printf("%-18s %8.1f %8.2f %9s %8d %8d %8.2f %9s %7d %9s   %v, %v",
		name, c.Time.Seconds(), c.CPU.Seconds(), formatBytes(c.PeakMemory),
		c.Declarations, c.Applies, c.Requests, formatBytes(c.MeanBytes), c.AuditEntries, formatBytes(c.Growth),
		c.Operator.Median.Round(time.Millisecond), c.Operator.Slowest.Round(time.Millisecond))
	if f.cluster.postgres != nil {
		fmt.Printf("; PostgreSQL used %.2f s", c.PostgresCPU.Seconds())
	}
	if slowest := time.Duration(f.slowest.Load()); slowest > time.Second {
		fmt.Printf("; slowest upload %v", slowest.Round(time.Millisecond))
	}
	if c.Operator.Failed > 0 {
		fmt.Printf("; %d operator calls failed", c.Operator.Failed)
	}
	fmt.Println()
	for cause, n := range f.failures.take() {
		fmt.Printf("    %d polls or uploads failed: %s\n", n, cause)
	}
}

// causes counts error messages. Messages that differ only in numbers or IDs are counted together.
type causes struct {
	mu     sync.Mutex
	counts map[string]int
}

var numbers = regexp.MustCompile(`[0-9][0-9a-f-]*`)

func (c *causes) add(text string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.counts == nil {
		c.counts = map[string]int{}
	}
	c.counts[numbers.ReplaceAllString(text, "N")]++
}

// take returns the counts and resets them.
func (c *causes) take() (counts map[string]int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	counts, c.counts = c.counts, nil
	return counts
}

func formatBytes(n int64) string {
	if max(n, -n) < 1e6 {
		return fmt.Sprintf("%.1f kB", float64(n)/1e3)
	}
	return fmt.Sprintf("%.1f MB", float64(n)/1e6)
}
