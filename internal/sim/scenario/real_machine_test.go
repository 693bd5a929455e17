//go:build linux

package scenario

import (
	"context"
	"crypto/rand"
	"errors"
	"net/http"
	"net/url"
	"sync"
	"time"

	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/host/orderjob"
	"muster.internal/internal/sim"
	"muster.internal/internal/sys/ctxtime"
)

// A liveMachine runs a machine against a real musterd. It implements sim.Power.
type liveMachine struct {
	r      *liveFleet
	m      *machine
	ctx    context.Context // ends when the power is cut
	stop   context.CancelFunc
	reboot context.CancelFunc // ends the current boot
	done   sync.WaitGroup
	slow   time.Duration // delay per request
	mu     sync.Mutex    // guards the machine's resources, which the test reads
}

// powerOn starts the agent. Modify the machine only between powerOff and powerOn.
func (e *liveMachine) powerOn() {
	addresses, err := client.NewAddresses(e.r.m.URL(), nil, nil)
	e.r.must(err)
	// The client asks for a proxy before each request, which is the time to delay it.
	addresses.Proxy = func(r *http.Request) (*url.URL, error) { return nil, ctxtime.Sleep(r.Context(), e.slow) }
	e.ctx, e.stop = context.WithCancel(context.Background())
	e.done.Go(func() {
		for e.ctx.Err() == nil && e.runAgent(addresses) {
		}
	})
}

// runAgent runs the agent for one boot, and reports whether the machine ended it rather than the agent.
func (e *liveMachine) runAgent(addresses *client.Addresses) (wasStopped bool) {
	var ctx context.Context
	ctx, e.reboot = context.WithCancel(e.ctx)
	defer e.reboot()
	session := e.m.node.PowerOn(nodeclient.NewSystemClock(rand.Text()), e)
	config := session.Config(addresses, func(string) {})
	config.Machine, config.Checkpoint = lockedSession{session, e}, e.m.checkpoint
	config.Waker = new(nodeclient.Waker)
	orders := orderjob.NewRunner(ctx, orderjob.Config{Clock: config.Clock, System: session, Wake: config.Waker.Wake, Log: config.Log})
	config.Subsystems = append(config.Subsystems, nodeclient.Orders(orders))
	_ = nodeclient.Run(ctx, config) // the test checks the fleet's final state
	return ctx.Err() != nil
}

func (e *liveMachine) powerOff() {
	e.stop()
	e.done.Wait()
}

func (e *liveMachine) hasMounted(d *drive) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.m.isMounted(d)
}

func (e *liveMachine) Reboot() error {
	e.reboot()
	return nil
}

func (e *liveMachine) PowerOff() error { return errors.New("a shared machine must not power off") }

// lockedSession applies declarations under the machine's lock, and reports placements
// as healthy as soon as they run.
type lockedSession struct {
	*sim.Session
	e *liveMachine
}

func (l lockedSession) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	l.e.mu.Lock()
	defer l.e.mu.Unlock()
	r, err := l.Session.Apply(d, trigger)
	l.Probe(l.e.ctx)
	return r, err
}
