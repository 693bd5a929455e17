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

	"muster.internal/api/resource"
	"muster.internal/internal/sim/hypervisor"
	"muster.internal/internal/sys/ctxtime"
)

// guestStepTime is the duration of one step of a simulated migration. A whole migration lasts about
// five seconds.
const guestStepTime = 500 * time.Millisecond

// A guestHost implements sim.Hypervisor for one boot of a node.
type guestHost struct {
	network *hypervisor.Network
	nodeID  func() string
	host    atomic.Pointer[hypervisor.Host] // nil until the first declaration

	declared chan struct{} // wakes guestHost.run after each declaration
	onChange func()        // is called when a guest's status has changed
	stop     func()
}

// startGuests returns the node's hypervisor for this boot, and advances its migrations in the background.
// Calling stop on the result ends that work and powers the guests off.
func (m *machine) startGuests(ctx context.Context, nodeID func() string) *guestHost {
	ctx, cancel := context.WithCancel(ctx)
	g := &guestHost{network: m.guests, nodeID: nodeID, declared: make(chan struct{}, 1), onChange: m.waker.Wake}
	done := make(chan struct{})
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

// run waits for a declaration, advances the node's migrations until none is left, and waits again.
func (g *guestHost) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.declared:
		}
		h := g.host.Load()
		for h.IsMigrating() && ctxtime.Sleep(ctx, guestStepTime) == nil {
			if h.Step() {
				g.onChange()
			}
		}
	}
}

// notify sends on c unless c is full.
func notify(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Declare implements sim.Hypervisor.
func (g *guestHost) Declare(d *resource.Declaration) {
	h := g.host.Load()
	if id := g.nodeID(); id != "" { // the ID is empty until the node has a certificate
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
	h := g.host.Load()
	if h == nil {
		return nil
	}
	status := h.Status(placementID)
	if status != nil && status.State == resource.GuestRunning {
		// The address is derived from the guest's name, so that it stays the same across migrations.
		hash := crc32.ChecksumIEEE([]byte(h.NameOf(placementID)))
		status.Addresses = []string{fmt.Sprint("192.0.2.", 10+hash%240)}
	}
	return status
}

// console implements logstream.ConsoleFunc. It echoes the input and answers each line with a login
// prompt, until ctx is done or the guest no longer runs on this node.
func (g *guestHost) console(ctx context.Context, name string, in io.Reader, out io.Writer) error {
	isRunning := func() bool { return slices.Contains(g.network.Running(name), g.nodeID()) }
	if !isRunning() {
		return errors.New("the guest is not running")
	}
	go func() {
		keys := bufio.NewReader(in)
		for {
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
	for isRunning() {
		if ctxtime.Sleep(ctx, guestStepTime) != nil {
			break
		}
	}
	return nil
}
