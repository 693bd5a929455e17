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

// A linkedNode is a simulated node that applies declarations to sim.FakeResources using
// the real agent logic. Its resources run and are healthy immediately.
type linked struct {
	*sim.Life
	line *nodeLine
}

// A nodeTransport implements sim.Transport for one boot of a node.
type nodeLine struct {
	*line
	cut  context.CancelCauseFunc // ends this boot
	cred setup.Credential
	by   *client.Client // authenticates with the node certificate
	on   time.Time
}

var _ sim.Line = (*nodeLine)(nil)

// runLink runs the link until ctx is done. Resources exist only in memory, so a new
// process creates them again.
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
		cut(err) // the node was retired
	}
}

// Apply implements agent.Link and logs the outcome.
func (l *linked) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	r, err := l.Life.Apply(d, trigger)
	if err == nil && r.Summary() != "" {
		l.line.Log(fmt.Sprintf("applied declaration generation %d: %s, %s", d.Generation, counted(len(d.Resources), "resource"), r.Outcome))
	}
	return r, err
}

// Describe implements agent.Link. The reported pool reflects the agent's changes to it.
func (l *linked) Describe() error {
	m := l.line.m
	m.mu.Lock()
	if len(m.hw.Pools) > 0 {
		m.node.Profile.Pool = m.node.Pool(m.hw.Pools[0])
	}
	m.mu.Unlock()
	return l.Life.Describe()
}

// Health implements agent.Link. Every check passes.
func (l *linked) Health() error {
	found := make([]agent.Probe, len(l.Tracker.Checks()))
	for i := range found {
		found[i] = agent.Probe{Healthy: true, CaughtUp: true}
	}
	l.Tracker.Record(found, l.Moment().Wall)
	return l.Life.Health()
}

// Call implements sim.Transport. It skips refresh requests, because the node sent one
// before it started the link.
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
		err = fmt.Errorf("simulated node does not support call %q", what)
	}
	return err
}

// reportHardware sends the hardware inventory, so that a disk outside the pool can be
// adopted.
func (n *nodeLine) hardware() error {
	n.m.mu.Lock()
	h, err := n.m.hw.Hardware()
	n.m.mu.Unlock()
	if err != nil {
		return err
	}
	return n.by.LinkHardware(n.ctx, h)
}

// Certify implements sim.Transport.
func (n *nodeLine) Certify(anew, rekey bool) error {
	switch id := n.m.identity; {
	case n.by == nil, anew && !rekey, !rekey && !id.Fresh(time.Now()):
		return n.certify(id, n.cred.APIKey)
	case rekey:
		return n.rekey()
	}
	return nil
}

// Expunged implements sim.Transport.
func (n *nodeLine) Expunged(tombstone string) bool {
	return credential.VerifyTombstone([]byte(n.cred.CA), n.cred.APIKey, tombstone)
}

// errRekeyed stops runNode so that it restarts with the new agent key.
var errRekeyed = errors.New("agent key was rotated")

// rekey fetches the next agent key and uses it to certify a new key pair, which revokes
// the old key.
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

// requestCertificate obtains a certificate for the key pair in id, generating one if id
// has none.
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

// Node implements sim.Transport.
func (n *nodeLine) Node() string { return n.m.identity.NodeID() }

// DeleteIdentity implements sim.Transport.
func (n *nodeLine) Forget() error {
	n.m.identity, n.m.node = credential.Identity{}, nil
	return nil
}

// Reboot implements sim.Transport.
func (n *nodeLine) Reboot() error {
	n.cut(busclient.ErrReboot)
	return nil
}

// Sleep implements sim.Transport.
func (n *nodeLine) Sleep(d time.Duration) error { return n.Pause(d) }

// Moment implements sim.Transport.
func (n *nodeLine) Moment() agent.Moment {
	return agent.Moment{Wall: time.Now(), Boot: fmt.Sprint("boot ", n.m.boots), Up: time.Since(n.on)}
}

// stopCause returns the cause if the node stopped itself by rebooting, rekeying or
// retiring, and nil otherwise.
func gone(ctx context.Context) error {
	if cause := context.Cause(ctx); errors.Is(cause, busclient.ErrReboot) || errors.Is(cause, errRekeyed) || errors.Is(cause, agent.ErrRetired) {
		return cause
	}
	return nil
}
