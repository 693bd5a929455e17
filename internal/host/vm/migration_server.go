package vm

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	"muster.internal/api/resource"
)

const retryInterval = time.Second

// An Agent is what migrations need from the rest of the agent. Its functions must not block.
type Agent struct {
	// Identity returns the node's current certificate, and the CAs that verify other nodes' certificates.
	Identity func() (*tls.Certificate, *x509.CertPool, error)
	// Changed is called when a guest's Status has changed.
	Changed func()
	Log     func(text string)
}

// A server carries out migrations in the background.
type server struct {
	*Host
	Agent
	ctx      context.Context
	running  sync.WaitGroup
	watching sync.Once // see watchAddresses
	arp      *os.File  // the socket of listenForARP; nil if it could not be opened

	listening sync.Mutex
	listener  net.Listener                  // nil unless a guest is migrating to this node
	expected  map[string]resource.Migration // the incoming migrations, by the guest's name
}

// Serve lets the host take part in migrations until stop is called, and resumes the handling of
// migrations that an earlier agent process began. Call it before any other method.
func (h *Host) Serve(ctx context.Context, a Agent) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	s := &server{Host: h, Agent: a, ctx: ctx, expected: map[string]resource.Migration{}}
	h.server = s
	for _, name := range h.names() {
		r, err := h.update(name, func(r *record) { r.Interrupt("the agent has restarted") })
		if err != nil {
			a.Log(err.Error())
		} else if r.Step != "" {
			// The guest has a migration. Let its source connect if necessary, and continue the work.
			s.expect(name, &r)
			s.wake(h.guest(name))
		}
	}
	return func() {
		cancel()
		s.running.Wait()
	}
}

// recordChanged reacts to a saved change of a guest's record. It ends a transfer that is now obsolete,
// opens or closes the migration port, logs the new step, and wakes the guest's goroutine. The caller must
// hold g.saving.
func (s *server) recordChanged(g *guest, before, after record) {
	if after.Step == "" {
		return
	}
	g.mu.Lock()
	isObsolete := g.transfer != after.Migration.Attempt || after.Step == resource.MigrationFailed
	if g.transfer != "" && isObsolete {
		g.endTransfer(errors.New(after.Error))
	}
	g.mu.Unlock()
	s.expect(g.name, &after)
	if left := after.LeftBehind(&before.Record); len(left) > 0 && before.VM.HasLocalDisks() {
		s.Log(fmt.Sprintf("vm:%s: %s may hold the only copy of the guest's disks; it is neither booted nor deleted, so rescue or delete it",
			g.name, strings.Join(left, " or ")))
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

// wake makes the guest's goroutine check the guest's record again, and starts that goroutine if necessary.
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
		if err == nil {
			retry = nil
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

// keepWorking reports whether a signal is pending on g.wake, so that the guest's goroutine must go on.
// If none is, that goroutine must exit, and the next call of server.wake starts a new one.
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
	// r.Send reports whether this node may begin to copy the guest. It also modifies r, but r is a copy that
	// is never saved, so both calls only test that condition.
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
		return s.repeatRelease(&r) // tell the destination again that this node has given the guest up
	}
	return s.emptyTrash(&r) // delete the stale or incomplete copies of the guest's disks
}

// settleAndReport brings the guest's libvirt domain into the state that its record requires (see settle).
// It marks a migration attempt as failed if it cannot continue, and notifies the agent of the guest's
// new status. The caller must hold g.changing.
func (s *server) settleAndReport(g *guest) (record, error) {
	// A transfer holds g.changing, so none is running now. If the record still shows one, that transfer
	// ended without being able to record its outcome.
	r, err := s.update(g.name, func(r *record) {
		if r.Step == resource.MigrationCopying && (r.Started || r.Migration.Role == resource.MigrationDestination) {
			r.Fail("the transfer was interrupted")
		}
	})
	if err != nil {
		return r, err
	}
	r, _, err = s.settle(g.name)
	if err != nil && r.Step == resource.MigrationCopying {
		// Fail the attempt, so that the control plane does not keep waiting for a hung libvirtd.
		_, _ = s.update(g.name, func(r *record) { r.Fail(err.Error()) })
	}
	s.Changed()
	return r, err
}

// beginTransfer returns the context for copying the guest in the migration attempt that r describes. The
// context ends when the attempt fails or its time is up. The caller must hold g.changing, and must save
// the start of the transfer in the guest's record only after this call.
func (g *guest) beginTransfer(ctx context.Context, r *record) (_ context.Context, end func()) {
	limit := r.VM.MigrationDuration()
	ctx, stop := context.WithTimeoutCause(ctx, limit, fmt.Errorf("it did not finish within %v; raise migration_timeout, or reduce the guest's load", limit))
	ctx, cancel := context.WithCancelCause(ctx)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.transfer = r.Migration.Attempt
	g.streams, g.endTransfer = ctx, cancel
	g.copied, g.total = 0, 0
	return ctx, func() {
		cancel(nil)
		stop()
		g.mu.Lock()
		defer g.mu.Unlock()
		g.transfer = ""
	}
}

// endWith arranges for the guest's current transfer to be canceled when the connection to p ends.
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

// step advances a migration by calling the function take on the named guest's record, and saving the
// result. It fails if the record no longer describes the given attempt, or if take returns false.
func (s *server) step(name, attempt string, take func(*record) bool) (record, error) {
	taken := false
	r, err := s.update(name, func(r *record) { taken = r.Migration.Attempt == attempt && take(r) })
	if err != nil {
		return r, err
	}
	if !taken {
		return r, fmt.Errorf("attempt %s is over or already under way", attempt)
	}
	return r, nil
}

// endAttempt marks a migration attempt as failed because its transfer has ended with err. It sends the
// reason to p, the other node of the migration, unless p is nil.
func (s *server) endAttempt(ctx context.Context, name, attempt string, p *peer, err error) {
	if s.ctx.Err() != nil {
		err = errors.New("the agent was stopped")
	} else if ctx.Err() != nil {
		err = context.Cause(ctx) // the transfer was interrupted, and err is only a symptom of that
	}
	// If the failure cannot be saved now, settleAndReport fails the attempt later.
	r, _ := s.update(name, func(r *record) {
		if r.Migration.Attempt != attempt {
			return
		}
		if _, peerFailed := errors.AsType[peerFailure](err); peerFailed {
			r.Fail(err.Error())
		} else {
			r.Interrupt(cleanText(describeLibvirtError(err).Error()))
		}
	})
	if p != nil && r.Migration.Attempt == attempt && r.Step == resource.MigrationFailed {
		_ = p.send(message{Kind: kindFailed, Error: r.Error}) // the other end also notices the closed connection
	}
}
