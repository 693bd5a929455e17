package dev

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"time"

	"muster.internal/internal/host/quorumpeer"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/hypervisor"
)

// A Milestone is a stage that a machine reaches between its power-on and its first poll as a node.
type Milestone int

// The milestones, in order.
const (
	Offered      Milestone = iota // the machine's firmware received a DHCP offer
	Announced                     // the machine announced itself on the boot bus; an enrolled node skips this
	BootedAsNode                  // the machine started its assigned image and opened its pool
	Polling                       // the machine's agent is polling for declarations
	milestoneCount
)

// HallConfig describes a Hall and the booter that serves it.
type HallConfig struct {
	Machines           int
	Net                netip.Prefix // as in Config
	Speed              float64      // as in Config
	DHCPPort, TFTPPort int
}

// A Hall is a set of simulated machines that boot from a booter in another process. They
// retry as real firmware does, and keep their disks in memory.
type Hall struct {
	machines []*machine
	peers    quorumpeer.Switch
	guests   hypervisor.Network
	cut      context.CancelFunc
	running  sync.WaitGroup
}

// NewHall returns a hall of new machines that are off.
func NewHall(cfg HallConfig) *Hall {
	h := &Hall{cut: func() {}}
	for n := 1; n <= cfg.Machines; n++ {
		m := &machine{
			hw: sim.Hardware(n), log: slog.New(slog.DiscardHandler), emit: func(Event) {},
			linked: true, peers: &h.peers, guests: &h.guests, romTimeouts: sim.PXETimeouts,
		}
		m.hw.TrueTime = time.Now
		m.probe = m.probeWorkload
		m.wire = newWire(cfg.Net, cfg.DHCPPort, cfg.TFTPPort, m.hw.Name, cfg.Speed)
		m.wire.onReply = func() { m.progress.reach(Offered) }
		h.machines = append(h.machines, m)
	}
	return h
}

// PowerOn resets the hall's progress and starts its machines, spread evenly over a window
// of time. It does not wait for them. The hall must be off.
func (h *Hall) PowerOn(ctx context.Context, window time.Duration) {
	ctx, h.cut = context.WithCancel(ctx)
	began := time.Now()
	for i, m := range h.machines {
		at := began.Add(window * time.Duration(i) / time.Duration(len(h.machines)))
		m.progress = &progress{poweredOn: at}
		h.running.Go(func() {
			select {
			case <-time.After(time.Until(at)):
				m.run(ctx)
			case <-ctx.Done():
			}
		})
	}
}

// PowerOff cuts the power and waits until every machine has stopped.
func (h *Hall) PowerOff() {
	h.cut()
	h.running.Wait()
}

// Reached returns how long after its power-on each machine first reached a milestone, in
// ascending order. It omits the machines that have not reached it.
func (h *Hall) Reached(ms Milestone) (after []time.Duration) {
	for _, m := range h.machines {
		m.progress.mu.Lock()
		if at := m.progress.reached[ms]; !at.IsZero() {
			after = append(after, at.Sub(m.progress.poweredOn))
		}
		m.progress.mu.Unlock()
	}
	slices.Sort(after)
	return after
}

// Failures returns the cause of each boot that failed since PowerOn. A machine
// power-cycles after a failure.
func (h *Hall) Failures() (all []error) {
	for _, m := range h.machines {
		m.progress.mu.Lock()
		for _, err := range m.progress.failures {
			all = append(all, fmt.Errorf("%s: %w", m.hw.Name, err))
		}
		m.progress.mu.Unlock()
	}
	return all
}

// A progress records one machine's milestones and failures. A nil progress records nothing.
type progress struct {
	poweredOn time.Time

	mu       sync.Mutex
	reached  [milestoneCount]time.Time
	failures []error
}

func (p *progress) reach(ms Milestone) {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.reached[ms].IsZero() {
		p.reached[ms] = time.Now()
	}
}

func (p *progress) fail(err error) {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.failures = append(p.failures, err)
}
