package dev

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/busclient"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/proto/overlaykey"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/hypervisor"
	"muster.internal/internal/sys/ctxtime"

	"muster.internal/api"
)

// A linkedNode is a simulated node that applies declarations to sim.FakeResources using
// the real agent logic. workload.go decides which of them run and are healthy.
type linkedNode struct {
	*sim.Session
	transport *nodeTransport
}

// A nodeTransport implements sim.Transport for one boot of a node.
type nodeTransport struct {
	*transport
	cancel     context.CancelCauseFunc // ends this boot
	cred       setup.Credential
	certClient *client.Client // authenticates with the node certificate
	bootedAt   time.Time
	journal    *journal
	logs       *logstream.Server
	erasures   *erasejob.Runner
	burnIn     *burnjob.Runner
	quorum     *diskLock
	hasTasks   bool // the declaration has module commands to repeat
	patched    bool // an installation awaits its apply
	installing patchJob
	guests     *guestHost
	declared   *resource.Declaration         // as last applied
	polling    atomic.Pointer[client.Client] // certClient as of the last poll, for erasures
}

var _ sim.Transport = (*nodeTransport)(nil)

// runLink runs the agent's main loop, which polls for declarations and applies them,
// until ctx is done. Resources exist only in memory, so a new process creates them
// again.
func (m *machine) runLink(ctx context.Context, cancelBoot context.CancelCauseFunc, l *transport, cred setup.Credential) {
	if m.node == nil {
		m.node = &sim.Node{Resources: sim.NewFakeResources(), Probe: m.probe, Profile: inventory.Profile{Arch: "amd64", OS: "debian", OSVersion: simulatedOSVersion, OSCodename: simulatedCodename, Kernel: "6.12.0",
			Firmware: "bios", ServiceManager: "systemd", PackageManager: "apt", ContainerRuntime: "podman", Hypervisor: hypervisor.Profile()}}
		// Like a real system, it has a file that the agent did not create.
		existing := resource.Resource{File: &resource.File{Path: "/etc/debian_version", Content: "13.0\n"}}
		state, _ := existing.DesiredState(nil) // only a template can fail
		m.node.Resources.Entries[existing.Ref()] = sim.Entry{State: state, From: &existing}
		m.node.Resources.Start, m.node.Resources.Pool = m.startContainer, savedPool{m}
		if m.hw.Firmware == sim.UEFI {
			m.node.Profile.Firmware = "uefi"
		}
	}
	m.mu.Lock()
	m.node.Facts.UUID, m.node.Facts.Hostname, m.node.Address = m.hw.EffectiveUUID(), m.hw.Hostname, m.address
	if m.node.Packages == nil || m.node.Image != m.image { // each image has a root of its own
		m.node.Packages = simulatedPackages(api.ParseImageRef(m.image).Name, m.securityUpdates)
	}
	m.node.Image, m.hardwareSentAt = m.image, time.Time{}
	m.mu.Unlock()
	m.boots++
	n := &nodeTransport{transport: &transport{ctx, m, l.api, l.attempt, nil}, cancel: cancelBoot, cred: cred, bootedAt: time.Now()}
	n.journal = newJournal(m.node.Facts.Hostname)
	n.logs = logstream.NewServer(ctx, n.journal.sources)
	n.erasures = erasejob.NewRunner(ctx, erasingNode{erasingMachine{m}, n}, eraseStep)
	n.burnIn = burnjob.NewRunner(ctx, burningMachine{m}, n.Log)
	n.quorum = m.startQuorum(ctx, n.Log)
	n.guests = m.startGuests(ctx, n.Node)
	n.logs.Console = n.guests.console
	m.node.Hypervisor = n.guests
	err := agent.Run(&linkedNode{m.node.PowerOn(n), n})
	n.guests.stop()
	n.quorum.Close()
	n.burnIn.Stop()
	n.erasures.Close()
	n.logs.Close()
	if n.certClient != nil {
		n.certClient.Close()
	}
	if ctx.Err() == nil {
		cancelBoot(err) // the node was retired
	}
}

// Apply implements agent.Link and logs the outcome.
func (l *linkedNode) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	l.transport.logs.SetDeclaration(d)
	l.transport.erasures.SetDeclaration(d)
	l.transport.declared = d
	if trigger == agent.TriggerCutOff {
		l.transport.m.disableLocalBoot()
	}
	end, err := l.transport.quorum.beginApply(d, trigger)
	defer end()
	if err != nil {
		return resource.Report{}, err
	}
	if err := l.transport.installDeclaredPackages(d); err != nil {
		return resource.Report{}, err
	}
	r, err := l.Session.Apply(d, trigger)
	l.transport.journal.recordApply(d, r)
	if err == nil && r.Summary() != "" {
		l.transport.Log(fmt.Sprintf("applied declaration generation %d: %s, %s", d.Generation, api.Count(len(d.Resources), "resource"), r.Outcome))
	}
	return r, err
}

// Describe implements agent.Link. The reported pool reflects the agent's changes to it.
func (l *linkedNode) Describe() error {
	m := l.transport.m
	m.mu.Lock()
	m.node.Profile.Pool, m.faultsChanged = m.hw.PoolStatus(), false
	m.node.Profile.LocalBoot, m.node.FirstBoot = m.hw.LocalBoot(m.image), m.hw.FirstBoot()
	err := m.updateEFIPartitions()
	m.mu.Unlock()
	if err != nil {
		return err
	}
	key := overlaykey.Derive(sha256.Sum256([]byte(l.transport.cred.APIKey)), l.Node()) // no tunnel uses it
	m.node.Profile.OverlayKey, m.node.Profile.OverlayProof = key.Public, key.Proof
	if err := l.Session.Describe(); err != nil {
		return err
	}
	m.mu.Lock()
	due := m.isHardwareDue()
	m.mu.Unlock()
	if due {
		return l.transport.reportHardware(l.transport.certClient)
	}
	return nil
}

// A savedPool implements sim.PoolMembership, and saves each change with the machine.
type savedPool struct{ m *machine }

func (p savedPool) ReadMembership(ref resource.Ref) resource.State {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	return p.m.hw.ReadMembership(ref)
}

func (p savedPool) ChangeMembership(r *resource.Resource) error {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	return errors.Join(p.m.hw.ChangeMembership(r), p.m.save())
}

func (p savedPool) Reattach(identity string) error {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	p.m.hw.Reattach(identity)
	return p.m.save()
}

// taskPollLimit ends a poll in time for the next run of the modules' commands.
const taskPollLimit = 4500 * time.Millisecond

// Next implements agent.Link.
func (l *linkedNode) Next(p api.LinkPoll) (api.LinkResponse, error) {
	l.transport.hasTasks = !l.Tasks.Idle()
	return l.Session.Next(p)
}

// Health implements agent.Link.
func (l *linkedNode) Health() error {
	l.transport.guests.markReported()
	l.Probe()
	return l.Session.Health()
}

// Call implements sim.Transport. It skips refresh requests, because the node sent one
// before it started the agent's main loop.
func (n *nodeTransport) Call(what string, in, out any) (err error) {
	if err := n.m.checkNetwork(); err != nil {
		return err
	}
	switch v := in.(type) {
	case api.StoredQuery:
		*out.(*api.StoredDocuments), err = n.certClient.LinkStored(n.ctx, v)
	case api.RefreshRequest:
	case api.Profile:
		if err = n.certClient.LinkProfile(n.ctx, v); err == nil {
			err = n.reportHardware(n.certClient)
		}
	case api.Software:
		*out.(*api.SoftwareReceipt), err = n.certClient.LinkSoftware(n.ctx, v)
	case api.Services:
		err = n.certClient.LinkServices(n.ctx, v)
	case []resource.Owned:
		err = n.certClient.SetLinkOwned(n.ctx, v)
	case api.DeclarationDigests:
		err = n.certClient.SetLinkDigests(n.ctx, v)
	case []api.PlacementHealth:
		n.journal.recordHealth(v)
		err = n.certClient.SetLinkHealth(n.ctx, n.logs.AnnotateHealth(v))
	case resource.Report:
		err = n.certClient.LinkReport(n.ctx, n.logs.AnnotateReport(v))
	case api.LinkPoll:
		a := out.(*api.LinkResponse)
		v.Load, v.Erasing, v.BurnIn = n.simulateLoad(), n.erasures.Erasing(), n.burnIn.Current()
		v.Patching = n.installing.ID
		n.m.progress.reach(Polling)
		*a, err = n.poll(v)
		n.m.standing.Note(err)
		n.logs.Start(*a, n.cred, n.certClient)
		n.polling.Store(n.certClient)
		n.burnIn.Follow(a.BurnIn, n.certClient)
		n.erasures.Start(a.Erasures, n.certClient)
		if err == nil {
			err = n.advancePatch(a.Patch, cmp.Or(a.Declaration, n.declared))
		}
	case nil:
		*out.(*[]resource.Owned), err = n.certClient.LinkOwned(n.ctx)
	default:
		err = fmt.Errorf("simulated node does not support call %q", what)
	}
	return err
}

// mirrorDownFile makes the downloads of patches fail while it exists.
const mirrorDownFile = "mirror-down"

// patch carries out an instruction at once, and reports the result.
func (n *nodeTransport) patch(i api.PatchInstruction, d *resource.Declaration) error {
	if _, err := os.Stat(n.m.mirrorDown); err == nil && i.Stage == api.PatchPrepare {
		return n.certClient.LinkPatch(n.ctx, api.PatchResult{ID: i.ID, Error: "refreshing the package lists: the mirror is down; delete " + n.m.mirrorDown})
	}
	result := n.m.node.Packages.Patch(i, d, api.ParseImageRef(n.m.node.Image).Name)
	result.ID = i.ID
	n.patched = i.Stage == api.PatchInstall // simulated packages overwrite nothing, so the result need not wait for the apply
	return n.certClient.LinkPatch(n.ctx, result)
}

// Log implements sim.Transport.
func (n *nodeTransport) Log(text string) {
	n.journal.logAgent(text)
	n.transport.Log(text)
}

// reportHardware sends the hardware inventory, so that a disk outside the pool can be
// adopted.
func (n *nodeTransport) reportHardware(c *client.Client) error {
	n.m.mu.Lock()
	h, err := n.m.hw.Hardware()
	n.m.hardwareSentAt = time.Now()
	n.m.mu.Unlock()
	if err == nil {
		err = c.LinkHardware(n.ctx, h)
	}
	if err != nil {
		n.m.mu.Lock()
		n.m.hardwareSentAt = time.Time{}
		n.m.mu.Unlock()
	}
	return err
}

// Certify implements sim.Transport.
func (n *nodeTransport) Certify(renew, rekey bool) error {
	switch id := n.m.identity; {
	case n.certClient == nil, renew && !rekey, !rekey && !id.Fresh(time.Now()):
		return n.requestCertificate(id, n.cred.APIKey)
	case rekey:
		return n.rekey()
	}
	return nil
}

// Expunged implements sim.Transport.
func (n *nodeTransport) Expunged(tombstone string) bool {
	n.m.standing.HasLeft.Store(true)
	return credential.VerifyTombstone([]byte(n.cred.CA), n.cred.APIKey, tombstone)
}

// ConfirmStopped implements sim.Transport.
func (n *nodeTransport) ConfirmStopped() (api.StopReceipt, error) {
	return n.api.ConfirmStopped(n.ctx, api.StopConfirmation{APIKey: n.cred.APIKey})
}

// errPoweredOff stops a machine that was expunged or erased.
var errPoweredOff = errors.New("powered off")

// PowerOff implements sim.Transport.
func (n *nodeTransport) PowerOff() error {
	n.cancel(fmt.Errorf("%w after its expunge", errPoweredOff))
	return nil
}

// errRekeyed stops runNode so that it restarts with the new agent key.
var errRekeyed = errors.New("agent key was rotated")

// rekey fetches the next agent key and uses it to certify a new key pair, which revokes
// the old key.
func (n *nodeTransport) rekey() error {
	next, err := n.certClient.LinkKey(n.ctx)
	if err != nil {
		return err
	}
	if err := n.requestCertificate(credential.Identity{}, next.APIKey); err != nil {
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
	n.cancel(errRekeyed)
	return n.m.save()
}

// requestCertificate obtains a certificate for the key pair in id, generating one if id
// has none.
func (n *nodeTransport) requestCertificate(id credential.Identity, key string) (err error) {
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
	n.m.standing.Note(err)
	if err != nil {
		return err
	}
	if id, err = id.WithPEM(signed.Certificate); err != nil {
		return err
	}
	trust.Pair = id.TLS()
	certClient, err := client.New(n.cred.URL, "", trust)
	if err != nil {
		return err
	}
	if n.certClient != nil {
		n.certClient.Close()
	}
	n.m.identity, n.certClient = id, certClient
	return nil
}

// Node implements sim.Transport.
func (n *nodeTransport) Node() string { return n.m.identity.NodeID() }

// DeleteIdentity implements sim.Transport.
func (n *nodeTransport) DeleteIdentity() error {
	n.m.identity, n.m.node = credential.Identity{}, nil
	n.m.disableLocalBoot()
	return n.quorum.Leave()
}

// Reboot implements sim.Transport.
func (n *nodeTransport) Reboot() error {
	n.cancel(busclient.ErrReboot)
	return nil
}

// Sleep implements sim.Transport.
func (n *nodeTransport) Sleep(d time.Duration) error {
	_, err := n.quorum.interruptible(n.ctx, func(ctx context.Context) error { return ctxtime.Sleep(ctx, d) })
	return err
}

// Moment implements sim.Transport.
func (n *nodeTransport) Moment() agent.Moment {
	return agent.Moment{Wall: time.Now(), Boot: fmt.Sprint("boot ", n.m.boots), Up: time.Since(n.bootedAt)}
}

// stopCause returns the cause if the node stopped itself by rebooting, rekeying or
// retiring, and nil otherwise.
func stopCause(ctx context.Context) error {
	if cause := context.Cause(ctx); errors.Is(cause, busclient.ErrReboot) || errors.Is(cause, errRekeyed) || errors.Is(cause, errPoweredOff) || errors.Is(cause, agent.ErrRetired) {
		return cause
	}
	return nil
}
