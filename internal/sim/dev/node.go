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
// the real agent logic. workload.go decides which workloads run and are healthy.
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
	patched    bool // a patch has installed updates, and the apply that must follow has not run yet
	installing patchJob
	guests     *guestHost
	declared   *resource.Declaration         // the declaration that was last applied
	polling    atomic.Pointer[client.Client] // a copy of certClient from the last poll, which the goroutines that erase disks can read safely
}

var _ sim.Transport = (*nodeTransport)(nil)

// newNode returns a simulated Debian system on which nothing has been declared yet.
func (m *machine) newNode() *sim.Node {
	node := &sim.Node{Resources: sim.NewFakeResources(), Probe: m.probe, Profile: inventory.Profile{
		Arch: "amd64", Firmware: "bios", Kernel: "6.12.0",
		OS: "debian", OSVersion: simulatedOSVersion, OSCodename: simulatedCodename,
		ServiceManager: "systemd", PackageManager: "apt", ContainerRuntime: "podman", Hypervisor: hypervisor.Profile(),
	}}
	if m.hw.Firmware == sim.UEFI {
		node.Profile.Firmware = "uefi"
	}
	node.Resources.Start = m.startContainer
	node.Resources.Pool = savedPool{m}

	// Like a real system, the node has a file that the agent did not create.
	existing := resource.Resource{File: &resource.File{Path: "/etc/debian_version", Content: "13.0\n"}}
	state, _ := existing.DesiredState(nil) // this fails only for a file with a template
	node.Resources.Entries[existing.Ref()] = sim.Entry{State: state, From: &existing}
	return node
}

// runLink runs the agent's main loop, which polls for declarations and applies them,
// until ctx is done. The simulated resources exist only in memory, so the agent creates them
// again after the simulation is restarted.
func (m *machine) runLink(ctx context.Context, cancelBoot context.CancelCauseFunc, l *transport, cred setup.Credential) {
	if m.node == nil {
		m.node = m.newNode()
	}
	m.mu.Lock()
	m.node.Facts.UUID = m.hw.EffectiveUUID()
	m.node.Facts.Hostname = m.hw.Hostname
	m.node.Address = m.address
	if m.node.Packages == nil || m.node.Image != m.image {
		// Each image has its own root file system, so a new image brings its own packages.
		m.node.Packages = simulatedPackages(api.ParseImageRef(m.image).Name, m.securityUpdates)
	}
	m.node.Image = m.image
	m.hardwareSentAt = time.Time{}
	m.mu.Unlock()
	m.boots++

	// Start the subsystems that run beside the main loop.
	n := &nodeTransport{
		transport: &transport{ctx: ctx, m: m, api: l.api, attempt: l.attempt},
		cancel:    cancelBoot, cred: cred, bootedAt: time.Now(),
	}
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
		cancelBoot(err) // the main loop has ended by itself, which means that the node was retired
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
	if err != nil {
		return r, err
	}
	if r.Summary() != "" {
		resources := api.Count(len(d.Resources), "resource")
		l.transport.Log(fmt.Sprintf("applied declaration generation %d: %s, %s", d.Generation, resources, r.Outcome))
	}
	return r, nil
}

// Describe implements agent.Link. It first copies the current state of the storage pool and the EFI
// partitions into the node's profile, so that the report includes the agent's changes to them. It also
// sends the hardware inventory when that is due.
func (l *linkedNode) Describe() error {
	m := l.transport.m
	m.mu.Lock()
	m.faultsChanged = false
	m.node.Profile.Pool = m.hw.PoolStatus()
	m.node.Profile.LocalBoot = m.hw.LocalBoot(m.image)
	m.node.FirstBoot = m.hw.FirstBoot()
	err := m.updateEFIPartitions()
	m.mu.Unlock()
	if err != nil {
		return err
	}
	// A simulated node opens no WireGuard tunnel, so its overlay key need not be secret.
	key := overlaykey.Derive(sha256.Sum256([]byte(l.transport.cred.APIKey)), l.Node())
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

// taskPollLimit is the longest that a poll may last while modules have commands to repeat. The commands
// run only between polls.
const taskPollLimit = 4500 * time.Millisecond

// Next implements agent.Link.
func (l *linkedNode) Next(p api.LinkPoll) (api.LinkResponse, error) {
	l.transport.hasTasks = !l.Tasks.Idle() // keeps the poll short while modules have commands to repeat
	return l.Session.Next(p)
}

// Health implements agent.Link.
func (l *linkedNode) Health() error {
	l.transport.guests.markReported() // the report below covers any change in a virtual machine's status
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
		if err := n.certClient.LinkProfile(n.ctx, v); err != nil {
			return err
		}
		err = n.reportHardware(n.certClient)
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
		response := out.(*api.LinkResponse)
		v.Load = n.simulateLoad()
		v.Erasing = n.erasures.Erasing()
		v.BurnIn = n.burnIn.Current()
		v.Patching = n.installing.ID
		n.m.progress.reach(Polling)
		*response, err = n.poll(v)
		n.m.standing.Note(err) // records whether the control plane still accepts the node's credential
		// Pass the response on to the subsystems for log streams, burn-in tests and disk erasures.
		n.logs.Start(*response, n.cred, n.certClient)
		n.polling.Store(n.certClient)
		n.burnIn.Follow(response.BurnIn, n.certClient)
		n.erasures.Start(response.Erasures, n.certClient)
		if err != nil {
			return err
		}
		err = n.advancePatch(response.Patch, cmp.Or(response.Declaration, n.declared))
	case nil: // sim.CallMirror is the only call without a request
		*out.(*[]resource.Owned), err = n.certClient.LinkOwned(n.ctx)
	default:
		err = fmt.Errorf("simulated node does not support call %q", what)
	}
	return err
}

// mirrorDownFile names a file in the state directory. While the file exists, the package mirror is
// unreachable, so the preparation of a patch fails.
const mirrorDownFile = "mirror-down"

// patch carries out a patch instruction at once, and sends the result to the control plane.
func (n *nodeTransport) patch(i api.PatchInstruction, d *resource.Declaration) error {
	if _, err := os.Stat(n.m.mirrorDown); err == nil && i.Stage == api.PatchPrepare {
		problem := "refreshing the package lists: the mirror is down; delete " + n.m.mirrorDown
		return n.certClient.LinkPatch(n.ctx, api.PatchResult{ID: i.ID, Error: problem})
	}
	result := n.m.node.Packages.Patch(i, d, api.ParseImageRef(n.m.node.Image).Name)
	result.ID = i.ID
	// The real agent applies its declaration again before it sends the result, because a package may
	// have overwritten a managed file. Simulated packages overwrite nothing, so here the apply comes
	// afterward.
	n.patched = i.Stage == api.PatchInstall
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
		n.m.hardwareSentAt = time.Time{} // makes the next Describe try again
		n.m.mu.Unlock()
	}
	return err
}

// Certify implements sim.Transport.
func (n *nodeTransport) Certify(renew, rekey bool) error {
	id := n.m.identity
	switch {
	case n.certClient == nil:
		return n.requestCertificate(id, n.cred.APIKey)
	case rekey:
		return n.rekey()
	case renew || !id.Fresh(time.Now()):
		return n.requestCertificate(id, n.cred.APIKey)
	}
	return nil
}

// Expunged implements sim.Transport.
func (n *nodeTransport) Expunged(tombstone string) bool {
	n.m.standing.HasLeft.Store(true) // the control plane no longer accepts this machine's credential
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
			updated := *c
			updated.APIKey = next.APIKey
			n.m.hw.Pools[i].Credential = &updated
		}
	}
	n.cred.APIKey = next.APIKey
	n.m.rekeyed = n.cred
	n.cancel(errRekeyed)
	return n.m.save()
}

// requestCertificate uses apiKey to obtain a certificate for the key pair in id, and makes the node's
// later calls use that certificate. If id has no key pair, it generates one first.
func (n *nodeTransport) requestCertificate(id credential.Identity, apiKey string) (err error) {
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
	keyClient, err := client.New(n.cred.URL, apiKey, trust)
	if err != nil {
		return err
	}
	defer keyClient.Close()
	signed, err := keyClient.LinkCertificate(n.ctx, api.CertificateRequest{CSR: csr})
	n.m.standing.Note(err) // records whether the control plane still accepts the node's credential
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

// stopCause returns the cause of ctx's cancellation if the node stopped itself by rebooting, rekeying,
// powering off or retiring, and nil otherwise.
func stopCause(ctx context.Context) error {
	cause := context.Cause(ctx)
	for _, deliberate := range []error{busclient.ErrReboot, errRekeyed, errPoweredOff, agent.ErrRetired} {
		if errors.Is(cause, deliberate) {
			return cause
		}
	}
	return nil
}
