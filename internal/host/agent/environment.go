package agent

import (
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// An Environment is everything that Run uses. Package nodeclient has the only implementation of
// Credentials and ControlPlane. Errors are shown to operators and must not contain secrets.
type Environment struct {
	Clock        Clock
	Store        Store
	Applier      Applier
	System       System
	Credentials  Credentials
	ControlPlane ControlPlane
	Log          func(text string)
}

// A Clock tells the time and waits.
type Clock interface {
	Moment() Moment
	Rand() float64 // in [0, 1)
	// Pause sleeps for d. It returns an error if the program is asked to stop, or ErrReplaced. Like
	// ControlPlane.Next, it returns early on a local event, such as a disk that disappears.
	Pause(d time.Duration) error
}

// A Store keeps the agent's state across restarts.
type Store interface {
	// Load returns the last saved state. Save replaces it, and the new state is durable
	// when Save returns.
	Load() (PersistedState, error)
	Save(h PersistedState) error
	// LoadPause returns the node's pause. It is cheap, and notices the changes of local commands.
	LoadPause() (Pause, error)
	// UpdatePause durably replaces the node's pause with the result of change. No local command can come between.
	UpdatePause(change func(Pause) Pause) error
	// SharedCopy returns the version of the node's copy of a shared set (the DNS zone or the
	// overlay's peers), or zero if the node has no copy.
	SharedCopy(name string) api.SharedVersion
	// UpdateShared applies an update to the node's copy of the DNS zone or of the overlay's peer list, and
	// saves the copy durably. It returns shared.ErrMismatch if the update does not fit the copy.
	UpdateShared(u api.SharedUpdate) error
}

// An Applier changes the machine's resources.
type Applier interface {
	// Apply makes the machine match d. If the report is still in progress, TakeTrigger later returns
	// TriggerJob, with which the caller continues the apply.
	Apply(d *resource.Declaration, trigger string) (resource.Report, error)
	// WouldChange returns false if the machine is known to match d. It changes nothing.
	WouldChange(d *resource.Declaration) bool
	// ApplyShared writes the node's copy of the DNS zone or of the overlay's peer list, as selected by name,
	// into the files that d declares for it. See the function ApplyShared. Apply does the same for both.
	ApplyShared(d *resource.Declaration, name string) error
	// TakeTrigger returns the trigger, such as TriggerMonitor, of a local event that calls for a reconcile, and
	// then forgets the event. It returns "" if there was none.
	TakeTrigger() (trigger string)
	// Deaths returns the result of Watcher.Deaths.
	Deaths() map[resource.Ref]Death
	// LedgerLost reports whether the ledger, the agent's record of the resources that it manages on this
	// machine, is missing or incomplete.
	LedgerLost() (bool, error)
}

// A System restarts the machine, and follows updates of the agent itself.
type System interface {
	// Reboot starts an orderly reboot and returns without waiting for it.
	Reboot() error
	// PowerOff starts an orderly shutdown and returns without waiting for it.
	PowerOff() error
	// Updated reports whether another agent version has been installed, and a service manager will start
	// that version when this process exits.
	Updated() bool
	// MarkProven records that this agent version has reached the control plane. If a later
	// version fails, the node rolls back to this one.
	MarkProven() error
	// Rollback returns the rollback of an update of the agent that is in effect, or nil. The second result
	// reports whether any update was ever rolled back on this machine.
	Rollback() (current *resource.AgentRollback, ever bool)
}

// Credentials maintains what the node authenticates with.
type Credentials interface {
	// Certify ensures that the node has a valid certificate. Setting the first argument forces a new
	// certificate, and setting the second forces a new key pair as well.
	Certify(renew, rekey bool) error
	// Node returns the ID of this node. It is valid after Certify succeeds.
	Node() string
	// CheckCredential asks the control plane whether it accepts this node's credential. It
	// gives up after a few seconds.
	CheckCredential() error
	// Expunged reports whether tombstone, a notice that the machine was expunged, was
	// signed by this node's CA for this node's identity.
	Expunged(tombstone string) bool
	// ConfirmStopped tells the control plane that this expunged machine has stopped its workloads. It
	// authenticates with the node's credential, although that has been revoked.
	ConfirmStopped() (api.StopReceipt, error)
	// DeleteIdentity deletes the node's key pair, certificate and credential.
	DeleteIdentity() error
}

// A ControlPlane receives the node's documents and answers its polls. The methods that send a document skip
// it if the control plane probably has it. The next poll checks that; see api.SkippedUploads.
type ControlPlane interface {
	// Probe runs every placement's health check once, so that the next call of Health sends current results.
	Probe()
	// Health sends the results of the placements' health checks, and the state of the machine's units.
	Health() error
	// Report sends the report of an apply. It never skips the report if mustSend is set. The caller
	// offers a skipped report again until Next has returned a response without missing documents.
	Report(r resource.Report, mustSend bool) (skipped bool, err error)
	// Mirror sends a copy of the ledger of owned resources.
	Mirror() error
	// Recover rebuilds the ledger from the control plane's copy, using only entries that are still
	// accurate. It returns a report line for each entry that it left out.
	Recover() ([]resource.Line, error)
	// Describe sends the machine's inventory: its profile, hardware and software.
	Describe() error
	// Next long-polls for a newer declaration, for changes to the DNS zone or the overlay's peer list, and
	// for commands. The caller fills in the fields CurrentGeneration, Shared, Pause and Probed of p, and Next
	// fills in the rest. It returns ErrInterrupted if a local event ends the poll.
	Next(p api.LinkPoll) (api.LinkResponse, error)
}
