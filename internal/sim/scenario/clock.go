package scenario

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/clock"
)

// This file has the steps and checks for the control plane's clock.

// now returns the time by the control plane's clock.
func (p *controlPlane) now() time.Time { return p.w.now.Add(p.ahead) }

// setClock makes the control plane's clock run ahead of the true time. It restarts the control plane,
// because a running control plane ignores steps of the system clock. The offset is in whole days, so
// that the daily maintenance windows stay at the time of day where the invariants expect them.
func (p *controlPlane) setClock(daysAhead int) {
	p.crash(10 * time.Second)
	p.ahead = time.Duration(daysAhead) * day
}

// confirmClock has the operator confirm that the control plane's clock is right, even if it is not.
func (p *controlPlane) confirmClock() error {
	p.confirmedAhead = max(p.confirmedAhead, p.ahead)
	return p.as(operator).ConfirmClock(p.w.ctx, api.ConfirmClockRequest{Time: p.now()})
}

// expire runs the control plane's clock check and its expiry of old records. If the clock has jumped
// far ahead without an operator's confirmation, the control plane must doubt the clock, and must not
// delete the machines' enrollment tokens as expired.
func (p *controlPlane) expire() {
	w := p.w
	w.must(p.c.Recovery.CheckClock(w.ctx))
	hasJumped := p.ahead-p.confirmedAhead > 2*clock.MaxDowntime
	if !hasJumped {
		w.must(p.c.Expiry.Tick(w.ctx))
		return
	}
	before := p.countTokens()
	w.must(p.c.Expiry.Tick(w.ctx))
	if p.countTokens() < before {
		w.fail("a clock that is %v ahead has deleted enrollment tokens", p.ahead)
	}
	doubt, err := p.c.Core.ClockDoubt(w.ctx)
	w.must(err)
	if !doubt.Exists() {
		w.fail("the control plane trusts a clock that is %v ahead", p.ahead)
	}
}

func (p *controlPlane) countTokens() int {
	tokens, err := api.All(p.w.ctx, p.c.Registration.EnrollmentTokens, api.EnrollmentTokenFilter{})
	p.w.must(err)
	return len(tokens)
}

// checkClockTrusted fails if, at the end of a scenario, the control plane still doubts its clock or
// has yet to correct the future timestamps that it stored while its clock was wrong. It does not
// look for work that is blocked until such a timestamp. That work would stay blocked for a day or
// more, so checkConverged reports it as unfinished.
func (p *controlPlane) checkClockTrusted() {
	r, err := p.c.Core.ClockRecord(p.w.ctx)
	p.w.must(err)
	if r.Doubt.Exists() {
		p.w.fail("the clock is still in doubt: %s", r.Doubt)
	} else if r.MustRewind {
		p.w.fail("the times from the future have not been corrected")
	}
}
