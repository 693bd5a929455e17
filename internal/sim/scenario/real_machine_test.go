//go:build linux

package scenario

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim"
)

// A liveMachine runs a machine against a real musterd. It implements sim.Transport.
type liveMachine struct {
	r        *liveFleet
	m        *machine
	ctx      context.Context
	stop     context.CancelFunc
	done     sync.WaitGroup
	began    time.Time
	reboots  bool
	slow     time.Duration // delay per call
	identity credential.Identity
	byKey    *client.Client
	byCert   *client.Client
	mu       sync.Mutex // guards the machine's resources, which the test reads
}

// powerOn starts the agent. Modify the machine only between powerOff and powerOn.
func (e *liveMachine) powerOn() {
	e.ctx, e.stop = context.WithCancel(context.Background())
	e.done.Go(func() {
		for e.reboots = true; e.reboots; {
			e.began, e.reboots = time.Now(), false
			_ = agent.Run(&lockedSession{e.m.node.PowerOn(e), e})
		}
	})
}

func (e *liveMachine) powerOff() {
	e.stop()
	e.done.Wait()
}

// lockedSession applies declarations under the machine's lock, and reports placements
// as healthy as soon as they run.
type lockedSession struct {
	*sim.Session
	e *liveMachine
}

func (l *lockedSession) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	l.e.mu.Lock()
	defer l.e.mu.Unlock()
	r, err := l.Session.Apply(d, trigger)
	l.Probe()
	return r, err
}

func (e *liveMachine) Moment() agent.Moment {
	return agent.Moment{Wall: time.Now(), Boot: fmt.Sprint(e.began.UnixNano()), Up: time.Since(e.began)}
}
func (e *liveMachine) Rand() float64         { return rand.Float64() }
func (e *liveMachine) Log(string)            {}
func (e *liveMachine) Node() string          { return e.identity.NodeID() }
func (e *liveMachine) Reboot() error         { e.reboots = true; return nil }
func (e *liveMachine) DeleteIdentity() error { return nil }

func (e *liveMachine) PowerOff() error { return errors.New("a shared machine must not power off") }

func (e *liveMachine) ConfirmStopped() (api.StopReceipt, error) {
	return e.byKey.ConfirmStopped(e.ctx, api.StopConfirmation{APIKey: e.m.key})
}

func (e *liveMachine) Expunged(tombstone string) bool {
	return credential.VerifyTombstone(e.r.m.CA, e.m.key, tombstone)
}

func (e *liveMachine) Sleep(d time.Duration) error {
	if e.reboots {
		return errors.New("rebooting")
	}
	select {
	case <-time.After(d):
		return nil
	case <-e.ctx.Done():
		return e.ctx.Err()
	}
}

func (e *liveMachine) Certify(anew, rekey bool) (err error) {
	if e.byCert != nil && !anew && !rekey {
		return nil
	}
	if rekey {
		k, err := e.byCert.LinkKey(e.ctx)
		if err != nil {
			return err
		}
		e.m.key, e.byKey, e.identity = k.APIKey, e.byKey.WithToken(k.APIKey), credential.Identity{}
	}
	if e.identity.Key == nil {
		if e.identity, err = credential.NewIdentity(); err != nil {
			return err
		}
	}
	csr, err := e.identity.Request()
	if err != nil {
		return err
	}
	c, err := e.byKey.LinkCertificate(e.ctx, api.CertificateRequest{CSR: csr})
	if err != nil {
		return err
	}
	if e.identity, err = e.identity.WithPEM(c.Certificate); err != nil {
		return err
	}
	e.byCert, err = e.r.m.Client("", client.Trust{CA: e.r.m.CA, Pair: e.identity.TLS()})
	return err
}

func (e *liveMachine) Call(name string, in, out any) (err error) {
	if err := e.Sleep(e.slow); err != nil {
		return err
	}
	switch v := in.(type) {
	case api.StoredQuery:
		*out.(*api.StoredDocuments), err = e.byCert.LinkStored(e.ctx, v)
	case api.RefreshRequest:
		_, err = e.byKey.Refresh(e.ctx, v)
	case api.Profile:
		err = e.byCert.LinkProfile(e.ctx, v)
	case api.Hardware:
		err = e.byCert.LinkHardware(e.ctx, v)
	case api.Services:
		err = e.byCert.LinkServices(e.ctx, v)
	case []resource.Owned:
		err = e.byCert.SetLinkOwned(e.ctx, v)
	case []api.PlacementHealth:
		err = e.byCert.SetLinkHealth(e.ctx, v)
	case resource.Report:
		err = e.byCert.LinkReport(e.ctx, v)
	case api.LinkPoll:
		*out.(*api.LinkResponse), err = e.byCert.LinkNext(e.ctx, v)
	default:
		*out.(*[]resource.Owned), err = e.byCert.LinkOwned(e.ctx)
	}
	return err
}
