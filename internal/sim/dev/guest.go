package dev

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/sim/hypervisor"
	"muster.internal/internal/sys/ctxtime"
)

// guestStepTime makes a simulated migration last about five seconds.
const guestStepTime = 500 * time.Millisecond

// A guestHost implements sim.Hypervisor for one boot of a node.
type guestHost struct {
	network *hypervisor.Network
	nodeID  func() string
	host    atomic.Pointer[hypervisor.Host] // nil until the first declaration

	declared chan struct{} // wakes run
	changed  chan struct{} // has a value while the agent has a change to report
	stop     func()
}

// startGuests advances the node's migrations until stop is called, which ends its guests.
func (m *machine) startGuests(ctx context.Context, nodeID func() string) *guestHost {
	ctx, cancel := context.WithCancel(ctx)
	g, done := &guestHost{network: m.guests, nodeID: nodeID, declared: make(chan struct{}, 1), changed: make(chan struct{}, 1)}, make(chan struct{})
	go func() {
		defer close(done)
		g.run(ctx)
	}()
	g.stop = func() {
		cancel()
		<-done
		if h := g.host.Load(); h != nil {
			h.PowerOff()
		}
	}
	return g
}

func (g *guestHost) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.declared:
		}
		for h := g.host.Load(); h.IsMigrating() && ctxtime.Sleep(ctx, guestStepTime) == nil; {
			if h.Step() {
				notify(g.changed)
			}
		}
	}
}

func notify(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Declare implements sim.Hypervisor.
func (g *guestHost) Declare(d *resource.Declaration) {
	h := g.host.Load()
	if id := g.nodeID(); id != "" { // it is empty until the node has a certificate
		h = g.network.Host(id)
	}
	if h != nil {
		g.host.Store(h)
		h.Declare(d)
		notify(g.declared)
	}
}

// Status implements sim.Hypervisor.
func (g *guestHost) Status(placementID string) *resource.GuestStatus {
	if h := g.host.Load(); h != nil {
		s := h.Status(placementID)
		if s != nil && s.State == resource.GuestRunning {
			s.Addresses = []string{fmt.Sprint("192.0.2.", 10+crc32.ChecksumIEEE([]byte(h.NameOf(placementID)))%240)}
		}
		return s
	}
	return nil
}

// console is a logstream.ConsoleFunc. A simulated guest has a login prompt that admits nobody.
func (g *guestHost) console(ctx context.Context, name string, in io.Reader, out io.Writer) error {
	runs := func() bool { return slices.Contains(g.network.Running(name), g.nodeID()) }
	if !runs() {
		return errors.New("the guest is not running")
	}
	go func() {
		for keys := bufio.NewReader(in); ; {
			switch key, err := keys.ReadByte(); {
			case err != nil:
				return
			case key == '\r' || key == '\n':
				fmt.Fprintf(out, "\r\nA simulated guest has no shell.\r\n%s login: ", name)
			default:
				out.Write([]byte{key})
			}
		}
	}()
	for runs() && ctxtime.Sleep(ctx, guestStepTime) == nil {
	}
	return nil
}

func (g *guestHost) markReported() {
	select {
	case <-g.changed:
	default:
	}
}

// pollUntilChange ends a poll early when a guest has something to report, as the real agent does.
func (g *guestHost) pollUntilChange(parent context.Context, poll func(context.Context) (api.LinkResponse, error)) (api.LinkResponse, error) {
	ctx, cancel := context.WithCancel(parent)
	defer cancel()
	go func() {
		select {
		case <-g.changed:
			cancel()
			notify(g.changed) // in case the poll had already ended
		case <-ctx.Done():
		}
	}()
	a, err := poll(ctx)
	if err != nil && ctx.Err() != nil && parent.Err() == nil {
		return api.LinkResponse{NextSeconds: 1}, nil
	}
	return a, err
}
