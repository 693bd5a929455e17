package api

import (
	"context"
	"time"
)

// MachineService manages machine identities: the evidence that identifies each machine,
// conflicts between machines, and values that do not count as evidence.
type MachineService interface {
	// Machines returns one page of machines, ordered by machine ID.
	Machines(ctx context.Context, f MachineFilter) ([]Machine, error)
	// Machine returns one machine.
	Machine(ctx context.Context, id string) (Machine, error)
	// TransitionMachine resolves an identity conflict with the event accept, separate, move_nic or
	// forget.
	TransitionMachine(ctx context.Context, id string, e Event) (Machine, error)
	// NoteMachine sets a machine's note. An empty note removes it.
	NoteMachine(ctx context.Context, machineID string, n Note) (Machine, error)
	// SharedIdentities returns the values that do not identify a machine, built-in ones first.
	SharedIdentities(ctx context.Context) ([]SharedIdentity, error)
	// AddSharedIdentity stops a value from counting as identity evidence.
	AddSharedIdentity(ctx context.Context, s SharedIdentity) (SharedIdentity, error)
	// RemoveSharedIdentity makes a value count as identity evidence again.
	RemoveSharedIdentity(ctx context.Context, kind SharedKind, value string) error
}

// MachineState says whether a machine is one by itself, or claims to be one
// that is there already.
type MachineState string

const (
	// MachineKnown is a machine with a registration.
	MachineKnown MachineState = "known"
	// MachineConflict is a newcomer that the evidence takes for another
	// machine, or for one whose identity another machine holds. It has no
	// registration, and waits for an operator.
	MachineConflict MachineState = "conflict"
)

// MachineStates lists every state.
var MachineStates = []MachineState{MachineKnown, MachineConflict}

// A Machine is a piece of hardware with the evidence of which one it is.
type Machine struct {
	ID    string       `json:"machine_id"` // a UUIDv7 of ours
	State MachineState `json:"state"`
	// ServerUUID is its registration; empty while it waits.
	ServerUUID string `json:"server_uuid,omitempty"`

	// The evidence, as the machine reported it last.
	UUID    string   `json:"uuid"` // of its hardware, or the one that it was given
	Serial  string   `json:"serial,omitempty"`
	MACs    []string `json:"macs,omitempty"`
	Disks   []string `json:"disks,omitempty"` // identities: WWN, EUI, NGUID, or vendor, model and serial
	KeyID   string   `json:"key_id,omitempty"`
	Product string   `json:"product,omitempty"`

	// Case names what is odd, Reason says it for people, and Verbs are what an
	// operator can do about it.
	Case    string   `json:"case,omitempty"`
	Reason  string   `json:"reason,omitempty"`
	Actions []string `json:"actions,omitempty"`
	// Incumbent is the registration that a newcomer is in conflict with.
	Incumbent string `json:"incumbent,omitempty"`
	// ConflictingMachines are the machines that wait because of this one.
	ConflictingMachines []string `json:"conflicting_machines,omitempty"`

	BootMAC   string    `json:"boot_mac,omitempty"`
	Source    string    `json:"source,omitempty"` // address that it spoke from
	FirstSeen time.Time `json:"first_seen"`
	LastSeen  time.Time `json:"last_seen"`
	Note      string    `json:"note,omitempty"` // of people
}

// A MachineFilter with a zero field does not filter by it. Lists come ordered
// by machine id; After is the last one of the page before.
type MachineFilter struct {
	State MachineState
	After string
	Limit int // 0: 1000
}

// SharedKind is a kind of evidence that may be on many machines.
type SharedKind string

const (
	SharedUUID   SharedKind = "uuid"   // a vendor's default
	SharedSerial SharedKind = "serial" // a placeholder
	SharedMAC    SharedKind = "mac"    // of a dock or dongle; a prefix is given by its octets
)

// SharedKinds lists every kind.
var SharedKinds = []SharedKind{SharedUUID, SharedSerial, SharedMAC}

// A SharedIdentity is a value that says nothing of which machine this is.
type SharedIdentity struct {
	Kind    SharedKind `json:"kind"`
	Value   string     `json:"value"`
	Vendor  string     `json:"vendor,omitempty"`
	Comment string     `json:"comment,omitempty"` // for those that come with muster: where it is known from
	Builtin bool       `json:"builtin,omitempty"`
	AddedBy string     `json:"added_by,omitempty"`
	AddedAt *time.Time `json:"added_at,omitempty"`
}
