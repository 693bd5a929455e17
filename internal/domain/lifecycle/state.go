// Package lifecycle defines a machine's state machines (registration, keys, boot
// records, node, disks) as one transition table. The table drives validation in the
// store, rejection messages, API routes and the documentation. The tests model-check it
// exhaustively.
//
// The package is pure: it uses no clock, randomness or I/O. The caller loads the state,
// evaluates the conditions (facts) that transitions depend on, and saves the result in one
// transaction.
package lifecycle

import (
	"slices"

	"muster.internal/api"
)

// A State is the input to the transition table for one machine: the data keyed by its
// server UUID, its NICs' boot records, and its disks. The zero value is an unknown
// machine.
type State struct {
	Registration api.RegistrationState // NoRegistration if there is none
	Code         Code
	Credential   Credential
	Bundle       Bundle
	Permit       api.SetupPermit
	Image        Image
	Tombstone    Tombstone
	Machine      api.MachineState
	Past         Past
	NodePolicy   api.NodePolicy // policy of the machine's newest node
	NodeState    api.NodeState  // NoNode if it never had a node
	// Boots holds the boot records that are bound to this machine. It also holds the record of every
	// MAC address that the machine reported, even if that record is bound to another machine.
	Boots []Boot
	// Disks holds the disks of the machine's newest node and of its approved setup plan.
	Disks []Disk
}

// A Boot is the lifecycle state of one boot record.
type Boot struct {
	State    api.BootState // Unseen if no record is stored; displayed as "discovered"
	Mode     api.BootMode
	Bound    Binding
	Address  Address
	Assigned Image // the record's assigned image
	Probe    Probe
}

// A Disk is the lifecycle state of one disk.
type Disk struct {
	Policy  api.DiskPolicy // NoDiskPolicy if not adopted
	State   api.DiskState
	Planned bool // in the approved setup plan; transitions never change it
}

// The empty state of each lifecycle means that the object does not exist.
const (
	NoRegistration api.RegistrationState = ""
	NoPermit       api.SetupPermit       = ""
	NoNode         api.NodeState         = ""
	NoPolicy       api.NodePolicy        = ""
	Unseen         api.BootState         = ""
	NoDisk         api.DiskState         = ""
	NoDiskPolicy   api.DiskPolicy        = ""
)

// Code tells whether a pending registration has an approval code.
type Code string

const (
	NoCode   Code = ""
	CodeOpen Code = "open" // a code has been issued and can be approved
)

// Credential is the state of the key with which the machine's agent authenticates.
type Credential string

const (
	NoCredential Credential = ""
	Reserved     Credential = "reserved"    // the key has an ID; its secret is generated when the booter fetches the setup's credential bundle
	Undelivered  Credential = "undelivered" // the key has an ID; its secret is generated when the machine polls
	Live         Credential = "live"        // valid for authentication
)

// Bundle is the delivery state of the credential bundle of an approved setup. The
// booter can fetch it only once.
type Bundle string

const (
	NoBundle    Bundle = ""
	BundleReady Bundle = "ready"
	BundleTaken Bundle = "taken"
)

// Image records whether an image is assigned, either to a registration, when that is approved, or to
// a boot record.
type Image string

const (
	NoImage  Image = ""
	Assigned Image = "assigned"
)

// Tombstone marks a machine that was permanently removed from the fleet (expunged).
type Tombstone string

const (
	NoTombstone Tombstone = ""
	Tombstoned  Tombstone = "tombstoned"
)

// Past records whether a machine was disabled before, which excludes it from
// auto-approval.
type Past string

const (
	NoPast      Past = ""
	WasDisabled Past = "was disabled"
)

// Binding tells whether a boot record belongs to the State's machine, to another
// machine or to none.
type Binding string

const (
	Unbound    Binding = ""
	BoundHere  Binding = "this machine"
	BoundOther Binding = "another machine"
)

// Address tells whether an IP address is reserved for a boot record.
type Address string

const (
	NoAddress       Address = ""
	AddressReserved Address = "reserved"
)

// Probe tells whether the booter serves a machine only the first-stage boot script. The booter does
// so to learn the machine's service tag (serial number), if the allowlist needs the tag to decide
// whether the machine may boot.
type Probe string

const (
	ProbeOff Probe = ""
	ProbeOn  Probe = "on"
)

// Equal reports whether s and o are the same state.
func (s State) Equal(o State) bool {
	return s.core() == o.core() && slices.Equal(s.Boots, o.Boots) && slices.Equal(s.Disks, o.Disks)
}

// core is a State without its slices, so that it can be compared with == and used as a map key.
type core struct {
	registration api.RegistrationState
	code         Code
	credential   Credential
	bundle       Bundle
	permit       api.SetupPermit
	image        Image
	tombstone    Tombstone
	past         Past
	machine      api.MachineState
	nodePolicy   api.NodePolicy
	nodeState    api.NodeState
}

func (s State) core() core {
	return core{s.Registration, s.Code, s.Credential, s.Bundle, s.Permit, s.Image, s.Tombstone, s.Past, s.Machine, s.NodePolicy, s.NodeState}
}

func (s State) clone() State {
	s.Boots, s.Disks = slices.Clone(s.Boots), slices.Clone(s.Disks)
	return s
}
