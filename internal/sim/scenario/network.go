package scenario

import (
	"encoding/json"
	"errors"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sim"
)

// A network describes the faults between machines and the control plane. The zero value
// has none.
type network struct {
	loss, duplicate float64       // probability per message, in each direction
	delay           time.Duration // maximum delay
}

// Network delays and timeouts.
const (
	baseLatency = 20 * time.Millisecond
	callTimeout = 30 * time.Second // the agent's timeout for an ordinary call
	pollTimeout = 75 * time.Second // the agent's timeout for a long poll
)

var (
	errTimeout = errors.New("no response from the control plane")
	errRefused = errors.New("cannot reach the control plane: connection refused")
	errReset   = errors.New("the control plane closed the connection")
)

// randomLatency returns a random delay for one message. Independent delays reorder messages.
func (w *simulation) randomLatency() time.Duration {
	return w.randomDuration(time.Millisecond, max(baseLatency, w.network.delay))
}

func (w *simulation) machineLatency(m *machine) time.Duration {
	if m.slow == 0 {
		return w.randomLatency()
	}
	return w.randomLatency() + w.randomDuration(0, m.slow)
}

// sendCall delivers a call to the control plane once, twice or not at all.
func (w *simulation) sendCall(m *machine, a request) {
	turn, copies := m.turn, 1
	if w.withProbability(w.network.duplicate) {
		copies = 2
	}
	for range copies {
		if m.isIsolated() || w.withProbability(w.network.loss) {
			w.scheduleTimeout(m, turn, a)
			continue
		}
		w.scheduleAfter(w.machineLatency(m), func() { w.plane.receiveCall(m, turn, a) })
	}
}

// scheduleTimeout fails the call after the agent's timeout, unless a reply arrives
// first.
func (w *simulation) scheduleTimeout(m *machine, turn int, a request) {
	limit := callTimeout
	if a.call == sim.CallNext {
		limit = pollTimeout
	}
	w.scheduleAfter(limit, func() { m.deliverReply(turn, reply{err: errTimeout}) })
}

// sendReply delivers a serialized response to an agent.
func (w *simulation) sendReply(m *machine, turn int, a request, out any, err error) {
	if m.isIsolated() || w.withProbability(w.network.loss) {
		w.scheduleTimeout(m, turn, a)
		return
	}
	r := reply{err: err}
	if err == nil {
		r.body, err = json.Marshal(out)
		w.must(err)
	} else {
		r.err = roundTripError(err)
	}
	w.scheduleAfter(w.machineLatency(m), func() { m.deliverReply(turn, r) })
}

// roundTripError returns err as a client would decode it.
func roundTripError(err error) error {
	var p *api.Problem
	if !errors.As(err, &p) {
		return err
	}
	q := new(api.Problem)
	text, err := json.Marshal(p)
	if err == nil {
		err = json.Unmarshal(text, q)
	}
	if err != nil {
		return err
	}
	return q
}
