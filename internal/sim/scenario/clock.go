package scenario

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/clock"
)

// This file has the steps and checks for the control plane's clock.

// now returns the time by the control plane's clock.
func (p *controlPlane) now() time.Time { return p.w.now.Add(p.ahead) }

// setClock restarts the control plane, because a running one ignores the system clock. The error is
// in whole days, so that the daily windows stay where the invariants expect them.
func (p *controlPlane) setClock(daysAhead int) {
	p.crash(10 * time.Second)
	p.ahead = time.Duration(daysAhead) * day
}

func (p *controlPlane) confirmClock() error {
	p.confirmedAhead = max(p.confirmedAhead, p.ahead)
	return p.as(operator).ConfirmClock(p.w.ctx, api.ConfirmClockRequest{Time: p.now()})
}

// expire checks the clock and runs the expiry. A clock that has jumped must be in doubt, and must
// not delete the tokens with which the machines enrolled.
func (p *controlPlane) expire() {
	w := p.w
	w.must(p.c.Recovery.CheckClock(w.ctx))
	if hasJumped := p.ahead-p.confirmedAhead > 2*clock.MaxDowntime; !hasJumped {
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

// checkClockTrusted fails if a doubt has outlasted its cause. A wait for a time from the future
// needs no check of its own: it lasts a day or more, and so the fleet does not converge.
func (p *controlPlane) checkClockTrusted() {
	r, err := p.c.Core.ClockRecord(p.w.ctx)
	p.w.must(err)
	if r.Doubt.Exists() {
		p.w.fail("the clock is still in doubt: %s", r.Doubt)
	} else if r.MustRewind {
		p.w.fail("the times from the future have not been corrected")
	}
}
