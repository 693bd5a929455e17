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
	loss, twice float64       // probability per message, in each direction
	delay       time.Duration // maximum delay
}

// Network delays and timeouts.
const (
	quick      = 20 * time.Millisecond
	patience   = 30 * time.Second // the agent's timeout for an ordinary call
	pollIsOver = 75 * time.Second // the agent's timeout for a long poll
)

var (
	errSilence = errors.New("no response from the control plane")
	errRefused = errors.New("cannot reach the control plane: connection refused")
	errReset   = errors.New("the control plane closed the connection")
)

// latency returns a random delay for one message. Independent delays reorder messages.
func (w *World) transit() time.Duration {
	return w.between(time.Millisecond, max(quick, w.network.delay))
}

func (w *World) transitOf(m *machine) time.Duration {
	if m.slow == 0 {
		return w.transit()
	}
	return w.transit() + w.between(0, m.slow)
}

// send delivers a call to the control plane once, twice or not at all.
func (w *World) send(m *machine, a ask) {
	turn, copies := m.turn, 1
	if w.chance(w.network.twice) {
		copies = 2
	}
	for range copies {
		if m.away || w.chance(w.network.loss) {
			w.unanswered(m, turn, a)
			continue
		}
		w.after(w.transitOf(m), func() { w.plane.hear(m, turn, a) })
	}
}

// scheduleTimeout fails the call after the agent's timeout, unless a reply arrives
// first.
func (w *World) unanswered(m *machine, turn int, a ask) {
	limit := patience
	if a.what == sim.CallNext {
		limit = pollIsOver
	}
	w.after(limit, func() { m.answer(turn, reply{err: errSilence}) })
}

// sendReply delivers a serialized response to an agent.
func (w *World) reply(m *machine, turn int, a ask, out any, err error) {
	if m.away || w.chance(w.network.loss) {
		w.unanswered(m, turn, a)
		return
	}
	r := reply{err: err}
	if err == nil {
		r.text, err = json.Marshal(out)
		w.must(err)
	} else {
		r.err = overTheWire(err)
	}
	w.after(w.transitOf(m), func() { m.answer(turn, r) })
}

// roundTripError returns err as a client would decode it.
func overTheWire(err error) error {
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
