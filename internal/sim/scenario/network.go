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

// machineLatency returns a random delay for one message to or from m, including any extra delay that
// the scenario step "slow" has set for m.
func (w *simulation) machineLatency(m *machine) time.Duration {
	if m.slow == 0 {
		return w.randomLatency()
	}
	return w.randomLatency() + w.randomDuration(0, m.slow)
}

// sendCall delivers a call to the control plane once, twice or not at all.
func (w *simulation) sendCall(m *machine, req request) {
	waitID := m.waitID
	copies := 1
	if w.withProbability(w.network.duplicate) {
		copies = 2
	}
	for range copies {
		if m.isIsolated() || w.withProbability(w.network.loss) {
			w.scheduleTimeout(m, waitID, req)
			continue
		}
		w.scheduleAfter(w.machineLatency(m), func() { w.plane.receiveCall(m, waitID, req) })
	}
}

// scheduleTimeout fails the call after the agent's timeout, unless a reply arrives
// first.
func (w *simulation) scheduleTimeout(m *machine, waitID int, req request) {
	limit := callTimeout
	if req.call == sim.CallNext {
		limit = pollTimeout
	}
	w.scheduleAfter(limit, func() { m.deliverReply(waitID, reply{err: errTimeout}) })
}

// sendReply delivers a serialized response to an agent.
func (w *simulation) sendReply(m *machine, waitID int, req request, out any, err error) {
	if m.isIsolated() || w.withProbability(w.network.loss) {
		w.scheduleTimeout(m, waitID, req)
		return
	}
	var r reply
	if err != nil {
		r.err = roundTripError(err)
	} else {
		r.body, err = json.Marshal(out)
		w.must(err)
	}
	w.scheduleAfter(w.machineLatency(m), func() { m.deliverReply(waitID, r) })
}

// roundTripError returns err as a client would decode it.
func roundTripError(err error) error {
	problem, ok := errors.AsType[*api.Problem](err)
	if !ok {
		return err
	}
	text, err := json.Marshal(problem)
	if err != nil {
		return err
	}
	decoded := new(api.Problem)
	if err := json.Unmarshal(text, decoded); err != nil {
		return err
	}
	return decoded
}
