package vm

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"time"

	"muster.internal/api/resource"
)

const (
	retryInterval = time.Second
	// crashInterval spaces the restarts of a guest that keeps stopping.
	crashInterval = 30 * time.Second
)

// An Agent is what migrations need from the rest of the agent. Its functions must not block.
type Agent struct {
	// Identity returns the node's current certificate, and the authorities of all nodes.
	Identity func() (*tls.Certificate, *x509.CertPool, error)
	// Changed is called when a guest's Status has changed.
	Changed func()
	// Apply asks for the declaration to be applied, because a guest must be booted.
	Apply func()
	Log   func(text string)
}

// A server carries out migrations in the background.
type server struct {
	*Host
	Agent
	ctx      context.Context
	running  sync.WaitGroup
	watching sync.Once // see watchAddresses

	listening sync.Mutex
	listener  net.Listener                  // nil unless a guest is expected
	expected  map[string]resource.Migration // by the guest's name
}

// Serve lets the host take part in migrations until stop is called, and continues the hand-overs
// that an earlier process began. Call it before any other method.
func (h *Host) Serve(ctx context.Context, a Agent) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	s := &server{Host: h, Agent: a, ctx: ctx, expected: map[string]resource.Migration{}}
	h.server = s
	for _, name := range h.names() {
		r, err := h.update(name, func(r *record) { r.Interrupt("the agent has restarted") })
		if err != nil {
			a.Log(err.Error())
		} else if r.Step != "" {
			s.expect(name, &r)
			s.wake(h.guest(name))
		}
	}
	return func() {
		cancel()
		s.running.Wait()
	}
}

// recordChanged is called with guest.saving held.
func (s *server) recordChanged(g *guest, before, after record) {
	if after.Step == "" {
		return
	}
	g.mu.Lock()
	if g.transfer != "" && (g.transfer != after.Migration.Attempt || after.Step == resource.MigrationFailed) {
		g.endTransfer(errors.New(after.Error))
	}
	g.mu.Unlock()
	s.expect(g.name, &after)
	if left := after.LeftBehind(&before.Record); len(left) > 0 && before.VM.HasLocalDisks() {
		s.Log(fmt.Sprintf("vm:%s: %s may hold the only copy of the guest's disks; it is neither booted nor deleted, so rescue or delete it", g.name, strings.Join(left, " or ")))
	}
	if before.Step != after.Step || before.Migration.Attempt != after.Migration.Attempt {
		text := fmt.Sprintf("vm:%s: migration %s, as the %s: %s", g.name, after.Migration.Attempt, after.Migration.Role, after.Step)
		if after.Error != "" {
			text += ": " + after.Error
		}
		s.Log(text)
		s.Changed()
	}
	s.wake(g)
}

// wake makes the guest's goroutine look at its record.
func (s *server) wake(g *guest) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.working && s.ctx.Err() == nil {
		g.working = true
		s.running.Go(func() { s.work(g) })
	}
	select {
	case g.wake <- struct{}{}:
	default:
	}
}

// work advances a guest's migration until nothing is left to do.
func (s *server) work(g *guest) {
	var retry <-chan time.Time
	logged := ""
	for retry != nil || g.keepWorking() {
		select {
		case <-g.wake:
		case <-retry:
		case <-s.ctx.Done():
			return
		}
		err := s.advance(g)
		if retry = nil; err == nil {
			logged = ""
			continue
		}
		retry = time.After(retryInterval)
		if err.Error() != logged {
			logged = err.Error()
			s.Log(fmt.Sprintf("vm:%s: %v; retrying", g.name, err))
		}
	}
}

// keepWorking reports whether the guest was woken. If not, the next call of wake starts a new goroutine.
func (g *guest) keepWorking() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.working = len(g.wake) > 0
	return g.working
}

// advance takes the guest's migration as far as this node can.
func (s *server) advance(g *guest) error {
	g.changing.Lock()
	r, err := s.settleAndReport(g)
	if err == nil && r.Send() {
		s.send(g)
		r, err = s.settleAndReport(g)
	}
	g.changing.Unlock()
	switch {
	case err != nil:
		return err
	case r.Send():
		return errors.New("cannot record the start of the migration")
	case r.Step == resource.MigrationReleased && r.Instruction != nil:
		return s.repeatRelease(&r)
	}
	return s.emptyTrash(&r)
}

func (s *server) settleAndReport(g *guest) (record, error) {
	// A transfer has ended if the caller holds guest.changing, even if it could not record that.
	r, err := s.update(g.name, func(r *record) {
		if r.Step == resource.MigrationCopying && (r.Started || r.Migration.Role == resource.MigrationDestination) {
			r.Fail("the transfer was interrupted")
		}
	})
	if err != nil {
		return r, err
	}
	r, d, err := s.settle(g.name)
	if err != nil && r.Step == resource.MigrationCopying { // the control plane must not wait for a hung libvirtd
		_, _ = s.update(g.name, func(r *record) { r.Fail(err.Error()) })
	}
	if err == nil && !d.exists() && r.hasCrashed() {
		s.reportCrash(g)
	}
	s.Changed()
	return r, err
}

// reportCrash asks for an apply, which boots the guest again.
func (s *server) reportCrash(g *guest) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if time.Since(g.crashReported) >= crashInterval {
		g.crashReported = time.Now()
		s.Apply()
	}
}

// beginTransfer returns a context that ends when the attempt fails or its time is up. The caller
// must hold guest.changing, and must call it before it records the start.
func (g *guest) beginTransfer(ctx context.Context, r *record) (_ context.Context, end func()) {
	limit := r.VM.MigrationDuration()
	ctx, stop := context.WithTimeoutCause(ctx, limit, fmt.Errorf("it did not finish within %v; raise migration_timeout, or reduce the guest's load", limit))
	ctx, cancel := context.WithCancelCause(ctx)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.transfer, g.streams, g.endTransfer, g.copied, g.total = r.Migration.Attempt, ctx, cancel, 0, 0
	return ctx, func() {
		cancel(nil)
		stop()
		g.mu.Lock()
		defer g.mu.Unlock()
		g.transfer = ""
	}
}

// endWith makes the guest's current transfer end with the connection to p.
func (g *guest) endWith(p *peer) {
	g.mu.Lock()
	defer g.mu.Unlock()
	end := g.endTransfer
	context.AfterFunc(p.ctx, func() { end(context.Cause(p.ctx)) })
}

// interrupt ends the guest's transfer, if it has one.
func (g *guest) interrupt(cause error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.transfer != "" {
		g.endTransfer(cause)
	}
}

// step records a step of an attempt, or returns why that is no longer possible.
func (s *server) step(name, attempt string, take func(*record) bool) (record, error) {
	taken := false
	r, err := s.update(name, func(r *record) { taken = r.Migration.Attempt == attempt && take(r) })
	if err == nil && !taken {
		err = fmt.Errorf("attempt %s is over or already under way", attempt)
	}
	return r, err
}

// endAttempt fails an attempt whose transfer has ended with err, and tells the other end why.
func (s *server) endAttempt(ctx context.Context, name, attempt string, p *peer, err error) {
	if s.ctx.Err() != nil {
		err = errors.New("the agent was stopped")
	} else if ctx.Err() != nil {
		err = context.Cause(ctx) // err is only its effect
	}
	r, _ := s.update(name, func(r *record) { // settleAndReport repeats this after an error
		if _, isFinal := errors.AsType[peerFailure](err); isFinal && r.Migration.Attempt == attempt {
			r.Fail(err.Error())
		} else if r.Migration.Attempt == attempt {
			r.Interrupt(cleanText(describe(err).Error()))
		}
	})
	if p != nil && r.Migration.Attempt == attempt && r.Step == resource.MigrationFailed {
		_ = p.send(message{Kind: kindFailed, Error: r.Error}) // the other end also notices the closed connection
	}
}
