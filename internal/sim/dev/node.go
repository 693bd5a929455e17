package dev

import (
	"context"
	"errors"
	"fmt"
	"time"

	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"

	"muster.internal/api"
)

// A linked is a simulated node that does what it is told: package host decides,
// what it makes stands on a sim.Ground. What is made runs and is healthy at once.
type linked struct {
	*sim.Life
	line *nodeLine
}

// A nodeLine is a node's line to its control plane from power-on to power-off,
// for package sim.
type nodeLine struct {
	*line
	cut  context.CancelCauseFunc // of the node's life
	cred setup.Credential
	by   *client.Client // with the certificate
	on   time.Time
}

var _ sim.Line = (*nodeLine)(nil)

// link lives by the link until ctx ends. What stands on the machine is memory: a
// new process finds nothing, and makes it again.
func (m *machine) link(ctx context.Context, cut context.CancelCauseFunc, l *line, cred setup.Credential) {
	if m.node == nil {
		m.node = &sim.Node{Ground: sim.NewGround(), Profile: inventory.Profile{Arch: "amd64", OS: "debian", OSVersion: "12", Kernel: "6.1.0",
			Firmware: "bios", ServiceManager: "systemd", PackageManager: "apt", ContainerRuntime: "podman"}}
		if m.hw.Firmware == sim.UEFI {
			m.node.Profile.Firmware = "uefi"
		}
	}
	m.mu.Lock()
	m.node.Facts.UUID, m.node.Facts.Hostname, m.node.Address = m.hw.Self(), m.hw.Hostname, m.address
	m.mu.Unlock()
	m.boots++
	n := &nodeLine{line: &line{ctx, m, l.api, l.epoch, nil}, cut: cut, cred: cred, on: time.Now()}
	err := agent.Run(&linked{m.node.Live(n), n})
	if n.by != nil {
		n.by.Close()
	}
	if ctx.Err() == nil {
		cut(err) // it was retired
	}
}

// Apply implements agent.Link, and says what came of it.
func (l *linked) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	r, err := l.Life.Apply(d, trigger)
	if err == nil && r.Summary() != "" {
		l.line.Log(fmt.Sprintf("makes what generation %d of its declaration says: %s, %s", d.Generation, counted(len(d.Resources), "resource"), r.Outcome))
	}
	return r, err
}

// Describe implements agent.Link. The machine's pool is as its host left it.
func (l *linked) Describe() error {
	m := l.line.m
	m.mu.Lock()
	if len(m.hw.Pools) > 0 {
		m.node.Profile.Pool = m.node.Pool(m.hw.Pools[0])
	}
	m.mu.Unlock()
	return l.Life.Describe()
}

// Health implements agent.Link: whatever is there is healthy.
func (l *linked) Health() error {
	found := make([]agent.Probe, len(l.Tracker.Checks()))
	for i := range found {
		found[i] = agent.Probe{Healthy: true, CaughtUp: true}
	}
	l.Tracker.Record(found, l.Moment().Wall)
	return l.Life.Health()
}

// Call implements sim.Line. What the machine is, was said before it linked.
func (n *nodeLine) Call(what string, in, out any) (err error) {
	switch v := in.(type) {
	case api.RefreshRequest:
	case api.Profile:
		if err = n.by.LinkProfile(n.ctx, v); err == nil {
			err = n.hardware()
		}
	case []resource.Owned:
		err = n.by.SetLinkOwned(n.ctx, v)
	case []api.PlacementHealth:
		err = n.by.SetLinkHealth(n.ctx, v)
	case resource.Report:
		err = n.by.LinkReport(n.ctx, v)
	case api.LinkPoll:
		*out.(*api.LinkResponse), err = n.by.LinkNext(n.ctx, v)
	case nil:
		*out.(*[]resource.Owned), err = n.by.LinkOwned(n.ctx)
	default:
		err = fmt.Errorf("a simulated node has no call %q", what)
	}
	return err
}

// hardware says what the machine is made of: a disk that was left out of its pool
// can be adopted then.
func (n *nodeLine) hardware() error {
	n.m.mu.Lock()
	h, err := n.m.hw.Hardware()
	n.m.mu.Unlock()
	if err != nil {
		return err
	}
	return n.by.LinkHardware(n.ctx, h)
}

// Certify implements sim.Line.
func (n *nodeLine) Certify(anew, rekey bool) error {
	switch id := n.m.identity; {
	case n.by == nil, anew && !rekey, !rekey && !id.Fresh(time.Now()):
		return n.certify(id, n.cred.APIKey)
	case rekey:
		return n.rekey()
	}
	return nil
}

// Expunged implements sim.Line.
func (n *nodeLine) Expunged(tombstone string) bool {
	return credential.VerifyTombstone([]byte(n.cred.CA), n.cred.APIKey, tombstone)
}

// errRekeyed ends a life that goes on by the next agent key.
var errRekeyed = errors.New("it has another agent key now")

// rekey takes the next agent key, and a certificate for a new key pair with it,
// which ends the old one.
func (n *nodeLine) rekey() error {
	next, err := n.by.LinkKey(n.ctx)
	if err != nil {
		return err
	}
	if err := n.certify(credential.Identity{}, next.APIKey); err != nil {
		return err
	}
	n.m.mu.Lock()
	defer n.m.mu.Unlock()
	for i := range n.m.hw.Pools {
		if c := n.m.hw.Pools[i].Credential; c != nil && c.APIKey == n.cred.APIKey {
			now := *c
			now.APIKey = next.APIKey
			n.m.hw.Pools[i].Credential = &now
		}
	}
	n.cred.APIKey = next.APIKey
	n.m.rekeyed = n.cred
	n.cut(errRekeyed)
	return n.m.save()
}

// certify has a certificate signed for a key pair, a new one if there is none.
func (n *nodeLine) certify(id credential.Identity, key string) (err error) {
	if id.Key == nil {
		if id, err = credential.NewIdentity(); err != nil {
			return err
		}
	}
	csr, err := id.Request()
	if err != nil {
		return err
	}
	trust := client.Trust{CA: []byte(n.cred.CA)}
	agent, err := client.New(n.cred.URL, key, trust)
	if err != nil {
		return err
	}
	defer agent.Close()
	signed, err := agent.LinkCertificate(n.ctx, api.CertificateRequest{CSR: csr})
	if err != nil {
		return err
	}
	if id, err = id.WithPEM(signed.Certificate); err != nil {
		return err
	}
	trust.Pair = id.TLS()
	by, err := client.New(n.cred.URL, "", trust)
	if err != nil {
		return err
	}
	if n.by != nil {
		n.by.Close()
	}
	n.m.identity, n.by = id, by
	return nil
}

// Node implements sim.Line.
func (n *nodeLine) Node() string { return n.m.identity.NodeID() }

// Forget implements sim.Line.
func (n *nodeLine) Forget() error {
	n.m.identity, n.m.node = credential.Identity{}, nil
	return nil
}

// Reboot implements sim.Line.
func (n *nodeLine) Reboot() error {
	n.cut(busclient.ErrReboot)
	return nil
}

// Sleep implements sim.Line.
func (n *nodeLine) Sleep(d time.Duration) error { return n.Pause(d) }

// Moment implements sim.Line.
func (n *nodeLine) Moment() agent.Moment {
	return agent.Moment{Wall: time.Now(), Boot: fmt.Sprint("boot ", n.m.boots), Up: time.Since(n.on)}
}

// gone tells why a node's life ended that its machine ended itself; nil: it did not.
func gone(ctx context.Context) error {
	if cause := context.Cause(ctx); errors.Is(cause, busclient.ErrReboot) || errors.Is(cause, errRekeyed) || errors.Is(cause, agent.ErrRetired) {
		return cause
	}
	return nil
}
