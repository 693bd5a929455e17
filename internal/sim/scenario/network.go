package scenario

import (
	"errors"
	"net"
	"net/http"
	"time"
)

// A network describes the faults between machines and the control plane. The zero value
// has none.
type network struct {
	loss, duplicate float64       // probability per message, in each direction
	delay           time.Duration // maximum delay
}

const (
	baseLatency = 20 * time.Millisecond
	dialTimeout = 10 * time.Second // as in the real transport
)

var (
	errNoRoute = &net.OpError{Op: "dial", Net: "tcp", Err: errors.New("i/o timeout")}
	errRefused = &net.OpError{Op: "dial", Net: "tcp", Err: errors.New("connection refused")}
	errReset   = errors.New("connection reset by peer")
)

// hosts are the host names of the control plane. It advertises the second only after the step
// "second_address".
var hosts = []string{"control-1.test", "control-2.test"}

// randomLatency returns a random delay for one message. Independent delays reorder messages.
func (w *simulation) randomLatency() time.Duration {
	return w.randomDuration(time.Millisecond, max(baseLatency, w.network.delay))
}

// machineLatency returns a random delay for one message to or from m, including any extra delay that
// the scenario step "slow" has set for m.
func (w *simulation) machineLatency(m *machine) time.Duration {
	if m.slow == 0 {
		return w.randomLatency()
	}
	return w.randomLatency() + w.randomDuration(0, m.slow)
}

// sendCall delivers a request to the control plane once, twice or not at all.
func (w *simulation) sendCall(c *call) {
	copies := 1
	if w.withProbability(w.network.duplicate) {
		copies = 2
	}
	for range copies {
		if !w.withProbability(w.network.loss) {
			w.scheduleAfter(w.machineLatency(c.m), func() { w.plane.receiveCall(c) })
		}
	}
}

// sendReply delivers a response or the failure of its connection to an agent, unless the network loses it.
func (w *simulation) sendReply(c *call, response *http.Response, err error) {
	c.resumeTimers()
	if !c.hasRoute() || w.withProbability(w.network.loss) {
		return
	}
	if response != nil && c.m.losesCredential(c.request, response) {
		return
	}
	if c.m.losesPermission(c.request) {
		return
	}
	w.scheduleAfter(w.machineLatency(c.m), func() { c.complete(response, err) })
}

// addAddress makes the control plane advertise its second address. Like a new replica, that ends the polls.
func (p *controlPlane) addAddress() {
	p.addresses = []string{"https://" + hosts[0], "https://" + hosts[1]}
	for _, q := range p.parkedPolls() {
		p.timeOutPoll(q)
	}
}

// blockHost drops all messages to and from one address of the control plane for d.
func (w *simulation) blockHost(host string, d time.Duration) {
	w.blocked[host]++
	for _, m := range w.machines {
		if m.poll != nil && !m.poll.call.hasRoute() {
			m.abandonPoll()
		}
	}
	w.scheduleAfter(d, func() {
		w.blocked[host]--
		w.invariants.noteActivity(w)
	})
}
