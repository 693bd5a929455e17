package api

import (
	"context"
	"time"
)

// MachineService manages the settings and identities of machines: the evidence (UUID, serial
// number, NICs and disks) that identifies each machine, conflicts between machines, and values
// that do not count as evidence.
type MachineService interface {
	// Machines returns one page of machines, ordered by machine ID.
	Machines(ctx context.Context, f MachineFilter) (Page[Machine], error)
	// ChangeMachines changes the settings of machines, and returns them in the order of c.IDs. If a field
	// is invalid or not permitted for one machine, nothing changes.
	ChangeMachines(ctx context.Context, c MachineChange) ([]MachineSettings, error)
	// TransitionMachine resolves an identity conflict with the event accept, separate, move_nic or
	// forget.
	TransitionMachine(ctx context.Context, id string, e Event) (Machine, error)
	// SharedIdentities returns one page of the UUIDs, serial numbers and MAC addresses that many
	// machines have in common, and that therefore identify none. The built-in values come first.
	SharedIdentities(ctx context.Context, f SharedIdentityFilter) (Page[SharedIdentity], error)
	// AddSharedIdentity stops a UUID, serial number or MAC address from being used to
	// identify machines.
	AddSharedIdentity(ctx context.Context, s SharedIdentity) (SharedIdentity, error)
	// RemoveSharedIdentity lets a UUID, serial number or MAC address identify machines
	// again.
	RemoveSharedIdentity(ctx context.Context, kind SharedKind, value string) error
}

// The operations of MachineService.
var (
	OpMachines = &Operation{
		Route: "GET /v1/machines", Actions: []Action{ActMachineRead},
		ID: "list-machines", Summary: "List machines, both registered and blocked by a conflict",
		Limited: LimitedFiltered,
	}
	OpChangeMachines = &Operation{
		Route: "PATCH /v1/machines", DryRun: true,
		Actions: []Action{ActMachineChange, ActNodeChange, ActPlanChange, ActBMCManage, ActRootPassword},
		ID:      "change-machines",
		Summary: "Change the name, note, labels, reserved capacity, ownership or root password of machines atomically; each has its own permission",
		Timeout: LongTimeout,
	}
	OpTransitionMachine = &Operation{
		Route: "POST /v1/machines/{id}/{event}", Actions: []Action{ActIdentityChange}, DryRun: true,
		ID: "transition-machine", Summary: "Resolve a conflict: accept, separate, move-nic or forget",
		Custom: true,
	}
	OpSharedIdentities = &Operation{
		Route: "GET /v1/shared-identities", Actions: []Action{ActMachineRead},
		ID: "list-shared-identities", Summary: "List UUIDs, serial numbers and MAC addresses that many machines share",
	}
	OpAddSharedIdentity = &Operation{
		Route: "POST /v1/shared-identities", Actions: []Action{ActIdentityChange},
		ID: "add-shared-identity", Summary: "Stop using a UUID, serial number or MAC address as identity evidence",
	}
	OpRemoveSharedIdentity = &Operation{
		Route: "DELETE /v1/shared-identities/{kind}/{value}", Actions: []Action{ActIdentityChange}, DryRun: true,
		ID: "remove-shared-identity", Summary: "Use a value as identity evidence again",
		Params: Params{"kind": `path:"kind" enum:"uuid,serial,mac"`, "value": `path:"value" maxLength:"128"`},
	}
)

// MachineState reports whether a machine has its own identity or conflicts with another
// machine.
type MachineState string

const (
	// MachineKnown is a machine with a registration.
	MachineKnown MachineState = "known"
	// MachineConflict is a new machine whose identity evidence matches another
	// machine's. It has no registration until an operator resolves the conflict.
	MachineConflict MachineState = "conflict"
)

// MachineStates lists every state.
var MachineStates = []MachineState{MachineKnown, MachineConflict}

// A Machine is a physical server and the hardware identifiers (evidence) by which
// muster recognizes it.
type Machine struct {
	ID    string       `json:"machine_id"` // UUIDv7 assigned by muster
	State MachineState `json:"state"`
	// ServerUUID is the key of the machine's registration. It is empty during a
	// conflict.
	ServerUUID string `json:"server_uuid,omitempty"`

	// Identity evidence, as last reported by the machine.
	UUID    string   `json:"uuid"` // the firmware's UUID, or the UUID that muster has assigned in its place
	Serial  string   `json:"serial,omitempty"`
	MACs    []string `json:"macs,omitempty"`
	Disks   []string `json:"disks,omitempty"` // see Disk.Identity
	KeyID   string   `json:"key_id,omitempty"`
	Product string   `json:"product,omitempty"`

	// Case names the kind of identity conflict that the machine is in, such as "nic_moved". Reason
	// explains the conflict, and Actions lists the events of TransitionMachine that resolve it.
	Case    string   `json:"case,omitempty"`
	Reason  string   `json:"reason,omitempty"`
	Actions []string `json:"actions,omitempty"`
	// Incumbent is the registration that this machine conflicts with.
	Incumbent string `json:"incumbent,omitempty"`
	// ConflictingMachines lists the machines that are blocked by a conflict with this machine.
	ConflictingMachines []string `json:"conflicting_machines,omitempty"`

	BootMAC   string    `json:"boot_mac,omitempty"`
	Source    string    `json:"source,omitempty"` // network address of its last request
	FirstSeen time.Time `json:"first_seen"`
	LastSeen  time.Time `json:"last_seen"`
	Note      string    `json:"note,omitempty"` // set by operators
	// Kept holds the name and labels of the machine's former node. It is zero while the machine has
	// a node, and after an expunge.
	Kept Kept `json:"kept,omitzero"`
}

// Kept holds the name and labels that a machine had when it stopped being a node. They have no effect by
// themselves. The plan of the machine's next setup offers them, and they apply again only if an
// operator approves that plan.
type Kept struct {
	Hostname string            `json:"hostname"`
	Labels   map[string]string `json:"labels,omitempty"`
}

// IsZero reports whether nothing was kept. Checking the name is enough, because every node has one.
func (k Kept) IsZero() bool { return k.Hostname == "" }

// OfferedLabels returns the labels to propose in the plan of the machine's next setup: those of its
// former node or, if k is zero, the labels passed in, which are those that an operator has
// imported for the machine. The two sets need no merging, because the former node's labels already
// include every change that an import has made.
func (k Kept) OfferedLabels(imported map[string]string) map[string]string {
	if k.IsZero() {
		return imported
	}
	return k.Labels
}

// A MachineFilter selects machines.
type MachineFilter struct {
	Paging
	State  MachineState `query:"state" enum:"known,conflict" doc:"State"`
	Search string       `query:"search" maxLength:"256" doc:"Text in the ID, UUID, serial number, product or a MAC address, ignoring case"`
}

// SharedKind is a kind of identity evidence that many machines may share.
type SharedKind string

const (
	SharedUUID   SharedKind = "uuid"   // a default UUID that a vendor gives many boards
	SharedSerial SharedKind = "serial" // placeholder text in place of a serial number
	SharedMAC    SharedKind = "mac"    // the address of a dock or dongle, or a prefix of whole octets
)

// SharedKinds lists every kind.
var SharedKinds = []SharedKind{SharedUUID, SharedSerial, SharedMAC}

// A SharedIdentity is a value that many machines share, so it does not identify any of
// them.
type SharedIdentity struct {
	Kind    SharedKind `json:"kind"`
	Value   string     `json:"value"`
	Vendor  string     `json:"vendor,omitempty"`
	Comment string     `json:"comment,omitempty"` // for a built-in value, how it is known that many machines share it
	Builtin bool       `json:"builtin,omitempty"`
	AddedBy string     `json:"added_by,omitempty"`
	AddedAt *time.Time `json:"added_at,omitempty"`
}

// A SharedIdentityFilter selects shared identities.
type SharedIdentityFilter struct {
	Paging
	Kind SharedKind `query:"kind" enum:"uuid,serial,mac" doc:"Kind"`
}
