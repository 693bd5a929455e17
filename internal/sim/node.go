package sim

import (
	"bytes"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/host/agent"
)

// The calls from a node to the control plane, with their request types.
const (
	CallRefresh  = "refresh"  // api.RefreshRequest
	CallProfile  = "profile"  // api.Profile
	CallHardware = "hardware" // api.Hardware
	CallSoftware = "software" // api.Software; returns api.SoftwareReceipt
	CallServices = "services" // api.Services
	CallOwned    = "owned"    // []resource.Owned
	CallMirror   = "mirror"   // no request; returns the control plane's copy of the agent's list of managed resources, as []resource.Owned
	CallHealth   = "health"   // []api.PlacementHealth
	CallReport   = "report"   // resource.Report
	CallStored   = "stored"   // api.StoredQuery; returns api.StoredDocuments
	CallDigests  = "digests"  // api.DeclarationDigests
	CallNext     = "next"     // api.LinkPoll; returns api.LinkResponse
)

// A Transport provides a node with its connection to the control plane, its identity
// and its clock.
type Transport interface {
	// Call sends a request and waits for the response or a timeout.
	Call(what string, in, out any) error
	// Certify ensures that the node has a valid certificate. If renew is set, it gets a new one even
	// if the current one is fresh. If rekey is set, it also rotates the agent's API key.
	Certify(renew, rekey bool) error
	// Node returns the node ID in the certificate.
	Node() string
	// Expunged reports whether the node's CA signed this tombstone, the notice that the
	// node was expunged.
	Expunged(tombstone string) bool
	// ConfirmStopped tells the control plane that the workloads of an expunged node have stopped. It
	// identifies the node by its revoked key.
	ConfirmStopped() (api.StopReceipt, error)
	// PowerOff schedules a shutdown and returns.
	PowerOff() error
	// DeleteIdentity discards the node's credentials.
	DeleteIdentity() error
	// Reboot schedules a reboot and returns.
	Reboot() error
	// Sleep waits for d. It returns an error if the machine is stopping.
	Sleep(d time.Duration) error
	// Moment returns the machine's clock and uptime.
	Moment() agent.Moment
	Rand() float64 // in [0, 1)
	Log(text string)
}

// A Node is a simulated machine on which agent.Run runs. It survives a power cut; a
// Session does not.
type Node struct {
	Facts     inventory.Facts   // hardware facts
	Profile   inventory.Profile // operating system profile
	Address   string
	Image     string // the booted image, as in api.LinkPoll
	Resources *FakeResources
	// FirstBoot is set on a node that runs a cloud image.
	FirstBoot *api.FirstBoot
	// Packages, if set, is the software that the agent reports.
	Packages *Packages
	// SavedState is the agent.PersistedState, as JSON.
	SavedState []byte
	// Shared holds the agent's copies of the DNS zone and the overlay's peer list, by name.
	Shared map[string]shared.Set
	// Hardware, if set, returns the inventory that the agent reports.
	Hardware func() api.Hardware
	// OnSave, if set, is called with the old and new state before each save.
	OnSave func(was, is agent.PersistedState)
	// Probe, if set, probes one placement. By default every probe succeeds.
	Probe func(agent.Target) agent.Probe
	// Hypervisor, if set, runs the virtual machines among Resources.
	Hypervisor Hypervisor
	// OnTask, if set, is called after each run of a module command.
	OnTask func(*agent.Task, agent.TaskOutcome)

	evacuations map[string]time.Time // when each placement's evacuation began
}

// A Hypervisor runs and migrates simulated guests. Package hypervisor implements it.
type Hypervisor interface {
	Declare(*resource.Declaration)
	Status(placementID string) *resource.GuestStatus
}

// A Session is one boot of a Node, from power-on to power-off. It implements
// agent.Link.
type Session struct {
	node *Node
	// LastReport is the report of the most recent apply.
	LastReport resource.Report

	// Tracker evaluates the health probes of placements.
	Tracker agent.HealthTracker
	// Tasks schedules the commands of modules; see RunTasks.
	Tasks agent.TaskTracker

	declaredUnits map[string]bool // see agent.DeclaredUnits

	warnings    agent.WarningTracker
	sentDigests map[string]string
	transport   Transport
	uploads     agent.Uploads
	sent        map[string][]byte // the JSON last sent with CallRefresh and CallHardware, by call name
	refused     bool              // the control plane refuses this node's polls because its database was restored
	answered    bool              // whether the last poll got a response
}

var _ agent.Link = (*Session)(nil)

// PowerOn starts a new session on the node.
func (n *Node) PowerOn(l Transport) *Session {
	n.Resources.Clock = func() time.Time { return l.Moment().Wall }
	if n.Packages != nil {
		n.Packages.needsReboot = false
	}
	return &Session{node: n, transport: l, sent: map[string][]byte{}}
}

// Moment implements agent.Link.
func (l *Session) Moment() agent.Moment { return l.transport.Moment() }

// Rand implements agent.Link.
func (l *Session) Rand() float64 { return l.transport.Rand() }

// Log implements agent.Link.
func (l *Session) Log(text string) { l.transport.Log(text) }

// Pause implements agent.Link.
func (l *Session) Pause(d time.Duration) error { return l.transport.Sleep(d) }

// TakeTrigger implements agent.Link.
func (l *Session) TakeTrigger() string { return "" }

// Probe implements agent.Link.
func (l *Session) Probe() {
	found := make([]agent.Probe, len(l.Tracker.Checks()))
	for i, t := range l.Tracker.Checks() {
		probe := agent.Probe{Healthy: true, CaughtUp: true}
		if l.node.Probe != nil {
			probe = l.node.Probe(t)
		}
		// If the placement has a health command and it fails, that overrides the probe's result.
		found[i] = t.JudgeCommand(probe, runCommand(t.Command))
	}
	l.Tracker.Record(found, l.Moment().Wall)
}

// Health implements agent.Link. Like the real agent, it first probes if a placement has
// no health result yet. It also runs the module commands that are due, and then sends the health of
// all placements and the state of the node's services.
func (l *Session) Health() error {
	all, complete := l.Tracker.Health()
	if !complete {
		l.Probe()
		all, _ = l.Tracker.Health()
	}
	if l.node.Hypervisor != nil {
		for i := range all {
			h := &all[i]
			h.Guest = l.node.Hypervisor.Status(h.ID)
			if h.Guest != nil && h.Guest.State == resource.GuestStopped {
				h.Healthy, h.CaughtUp = false, false
				h.Reason = "its guest is not running"
			}
		}
	}
	l.RunTasks()
	l.runWarnings()
	all = l.warnings.Annotate(all)
	all = l.Tasks.Annotate(all, l.Moment().Up)
	// The copy turns a nil slice into an empty one, which is encoded as [] and not as null.
	if err := l.upload(CallHealth, append([]api.PlacementHealth{}, all...)); err != nil {
		return err
	}
	return l.sendServices()
}

// Load implements agent.Link.
func (l *Session) Load() (h agent.PersistedState, err error) {
	if l.node.SavedState != nil {
		err = json.Unmarshal(l.node.SavedState, &h)
	}
	return h, err
}

// Save implements agent.Link.
func (l *Session) Save(h agent.PersistedState) error {
	was, err := l.Load()
	if err != nil {
		return err
	}
	if l.node.OnSave != nil {
		l.node.OnSave(was, h)
	}
	if h.Declaration == nil {
		// The machine has just been enrolled, perhaps as a different node than before, so any copies
		// of the DNS zone and the overlay's peer list that it still has are not meant for it.
		l.node.Shared = nil
	}
	l.node.SavedState, err = json.Marshal(h)
	return err
}

// LedgerLost implements agent.Link. The ledger is the agent's list of the resources that it manages.
// As in the real agent, an empty ledger counts as lost.
func (l *Session) LedgerLost() (bool, error) { return len(l.node.Resources.All()) == 0, nil }

// Apply implements agent.Link.
func (l *Session) Apply(d *resource.Declaration, trigger string) (r resource.Report, err error) {
	work := agent.Work{Declaration: d, Names: l.templateValues(d), Trigger: trigger, Version: api.Build}
	r, err = agent.Apply(work, l.node.Resources, l.node.Resources)
	if l.node.Hypervisor != nil {
		l.node.Hypervisor.Declare(l.activeGuests(d, r))
	}
	l.LastReport = r
	l.declaredUnits = agent.DeclaredUnits(d)
	l.Tracker.Applied(d, r, l.Moment())
	l.Tasks.Applied(d, trigger, l.Moment().Up)
	l.warnings.Applied(d)
	return r, err
}

// activeGuests returns d with only the virtual machines that the hypervisor must know about after the
// apply with report r: those that run, and those in a migration. A guest that a power cut halted
// during its migration does not run, but the hypervisor must still report what became of the
// migration.
func (l *Session) activeGuests(d *resource.Declaration, r resource.Report) *resource.Declaration {
	guests := &resource.Declaration{Workloads: d.Workloads}
	for _, res := range d.Resources {
		if res.VM == nil {
			continue
		}
		wasApplied := func(line resource.Line) bool { return line.Ref == res.Ref() && line.Outcome == resource.OutcomeOK }
		isMigrating := res.VM.Migration != nil && slices.ContainsFunc(r.Lines, wasApplied)
		if l.node.Resources.Entries[res.Ref()].Running() || isMigrating {
			guests.Resources = append(guests.Resources, res)
		}
	}
	return guests
}

// templateValues returns the agent's built-in template values, merged with those in the
// declaration.
func (l *Session) templateValues(d *resource.Declaration) map[string]string {
	p := l.node.Profile
	names := map[string]string{
		"address": l.node.Address, "hostname": l.node.Facts.Hostname,
		"node_id": l.transport.Node(), "server_uuid": l.node.Facts.UUID,
		"arch": p.Arch, "firmware": p.Firmware, "kernel": p.Kernel,
		"os": p.OS, "os_codename": p.OSCodename, "os_version": p.OSVersion,
	}
	maps.Copy(names, d.Values)
	for name, set := range l.node.Shared {
		if set.Version > 0 {
			names[name] = set.Text(l.transport.Node())
		}
	}
	return names
}

// Updated implements agent.Link. A simulated agent is never updated.
func (l *Session) Updated() bool { return false }

// MarkProven implements agent.Link.
func (l *Session) MarkProven() error { return nil }

// Reboot implements agent.Link.
func (l *Session) Reboot() error { return l.transport.Reboot() }

// IsPackageManagerRunning implements agent.Link. Only the agent changes a simulated machine's packages.
func (l *Session) IsPackageManagerRunning() bool { return false }

// DeleteIdentity implements agent.Link.
func (l *Session) DeleteIdentity() error { return l.transport.DeleteIdentity() }

// Certify implements agent.Link.
func (l *Session) Certify(renew, rekey bool) error { return l.transport.Certify(renew, rekey) }

// Node implements agent.Link.
func (l *Session) Node() string { return l.transport.Node() }

// Expunged implements agent.Link.
func (l *Session) Expunged(tombstone string) bool { return l.transport.Expunged(tombstone) }

// CheckCredential implements agent.Link. It accepts the credential without asking the control plane,
// because simulated workloads start with their machine, before the agent could keep them from starting.
func (l *Session) CheckCredential() error { return nil }

// ConfirmStopped implements agent.Link.
func (l *Session) ConfirmStopped() (api.StopReceipt, error) { return l.transport.ConfirmStopped() }

// PowerOff implements agent.Link.
func (l *Session) PowerOff() error { return l.transport.PowerOff() }

// Recover implements agent.Link. It rebuilds the agent's list of managed resources from the copy that
// the control plane keeps.
func (l *Session) Recover() ([]resource.Line, error) {
	var mirror []resource.Owned
	if err := l.transport.Call(CallMirror, nil, &mirror); err != nil && !api.IsCode(err, api.CodeNotFound) {
		return nil, err
	}
	_, left, err := agent.Recover(mirror, l.node.Resources, l.node.Resources, func(string) bool { return true })
	return left, err
}

// upload sends a document with the named call, unless the control plane has already stored the same
// document.
func (l *Session) upload(name string, document any) error {
	return l.uploads.Send(document, l.askStored, func() error { return l.transport.Call(name, document, nil) })
}

// askStored asks the control plane which of the node's documents it has stored.
func (l *Session) askStored(q api.StoredQuery) (stored api.StoredDocuments, err error) {
	err = l.transport.Call(CallStored, q, &stored)
	return stored, err
}

// sendIfChanged uploads a document, unless this session has already sent the same document with this
// call.
func (l *Session) sendIfChanged(name string, in any) error {
	text, err := json.Marshal(in)
	if err != nil {
		return err
	}
	if bytes.Equal(text, l.sent[name]) {
		return nil
	}
	if err := l.upload(name, in); err != nil {
		return err
	}
	l.sent[name] = text
	return nil
}

// Describe implements agent.Link. It sends the sysinfo, the profile, the software and the
// hardware inventory, in that order.
func (l *Session) Describe() error {
	f := l.node.Facts
	refresh := api.RefreshRequest{Hostname: f.Hostname, Sysinfo: f.Sysinfo(), Disks: f.Disks, Version: api.Build, FirstBoot: l.node.FirstBoot}
	if err := l.sendIfChanged(CallRefresh, refresh); err != nil {
		return err
	}
	system, err := json.Marshal(l.node.Profile)
	if err != nil {
		return err
	}
	if err := l.upload(CallProfile, api.Profile{Profile: system, Facts: map[string]string{"address": l.node.Address}}); err != nil {
		return err
	}
	if err := l.sendSoftware(); err != nil {
		return err
	}
	if l.node.Hardware == nil {
		return nil
	}
	return l.sendIfChanged(CallHardware, l.node.Hardware())
}

// Mirror implements agent.Link. It sends the control plane the list of resources that the agent manages.
func (l *Session) Mirror() error {
	return l.upload(CallOwned, append([]resource.Owned{}, l.node.Resources.All()...))
}

// Report implements agent.Link.
func (l *Session) Report(r resource.Report) error { return l.upload(CallReport, r) }

// Next implements agent.Link.
func (l *Session) Next(poll api.LinkPoll) (response api.LinkResponse, err error) {
	poll.Version, poll.Capability = api.Build, api.Capability
	poll.BootID = l.Moment().Boot
	poll.Image = l.node.Image
	poll.Missed = !l.answered
	err = l.transport.Call(CallNext, poll, &response)
	l.answered = err == nil
	l.uploads.Polled(response, err) // updates which documents the control plane is assumed to have
	l.Tasks.Polled(response, err)   // module commands run only while the declaration is known to be current
	if p, ok := errors.AsType[*api.Problem](err); ok && (p.Type == api.TypeRecovery || p.Type == api.TypeHeld) {
		l.handleRecovery(p)
	} else if err == nil {
		l.refused, l.sentDigests = false, nil
	}
	return response, err
}

// handleRecovery reacts like the real agent to a poll that was refused because the control plane's
// database was restored. The node will send its inventory again, and now sends the digests of its
// declaration, so that an operator can compare them with the restored state.
func (l *Session) handleRecovery(p *api.Problem) {
	if !l.refused {
		l.refused = true
		clear(l.sent)
	}
	h, err := l.Load()
	if err != nil {
		return
	}
	digests := h.DigestsToSend(p, l.sentDigests, l.SharedCopy(resource.SharedPeers), l.readGuest)
	if digests == nil {
		return
	}
	if err := l.transport.Call(CallDigests, api.DeclarationDigests{Digests: digests}, nil); err != nil {
		return // the next refused poll tries again
	}
	l.sentDigests = digests
}

func (l *Session) readGuest(_, placement string) *resource.GuestStatus {
	if l.node.Hypervisor == nil {
		return nil
	}
	return l.node.Hypervisor.Status(placement)
}
