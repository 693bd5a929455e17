package inventory

import "slices"

// A Case names a kind of identity conflict, so that operators can look it up.
type Case string

const (
	OneUUID       Case = "one_uuid"
	OneChassis    Case = "one_chassis"
	SerialChanged Case = "serial_changed"
	DisksMoved    Case = "disks_moved"
	UUIDChanged   Case = "uuid_changed"
	BoardSwapped  Case = "board_swapped"
	NICMoved      Case = "nic_moved"
	NICTwice      Case = "nic_twice"
	DefaultUUID   Case = "default_uuid"
	KeyMoved      Case = "key_moved"
	ImportDiffers Case = "import_differs"
)

// Actions that resolve a conflict. Each is the last segment of POST
// /v1/machines/{id}/{verb}.
const (
	VerbAccept   = "accept"
	VerbSeparate = "separate"
	VerbMoveNIC  = "move-nic"
	VerbForget   = "forget"
)

// A CaseRow describes one kind of identity conflict and lists the actions that resolve
// it, most likely first.
type CaseRow struct {
	Case        Case
	Description string   // what was observed, and its likely cause
	Verbs       []string // operator actions that resolve the conflict
}

// Cases describes every kind of identity conflict between two machines. Error messages,
// the CLI and the documentation all use it.
var Cases = []CaseRow{
	{
		Case:        OneUUID,
		Description: "two machines have the same UUID",
		Verbs:       []string{VerbSeparate, VerbAccept, VerbForget},
	},
	{
		Case:        OneChassis,
		Description: "two machines have the same UUID and serial number, as blades in some chassis do",
		Verbs:       []string{VerbSeparate, VerbAccept, VerbForget},
	},
	{
		Case:        SerialChanged,
		Description: "the UUID and a NIC match but the serial number changed: a firmware update or a replaced board",
		Verbs:       []string{VerbAccept, VerbSeparate, VerbForget},
	},
	{
		Case:        DisksMoved,
		Description: "a machine's disks are in different hardware, which takes its UUID from them",
		Verbs:       []string{VerbAccept, VerbSeparate, VerbForget},
	},
	{
		Case:        UUIDChanged,
		Description: "only the UUID changed: a BMC fault or changed firmware settings",
		Verbs:       []string{VerbAccept, VerbForget},
	},
	{
		Case:        BoardSwapped,
		Description: "a known machine's disks or pool are in hardware with a different UUID",
		Verbs:       []string{VerbAccept, VerbSeparate, VerbForget},
	},
	{
		Case:        NICMoved,
		Description: "a known machine's NIC is in hardware with a different UUID, or machines share a USB adapter",
		Verbs:       []string{VerbMoveNIC, VerbAccept, VerbForget},
	},
	{
		Case:        NICTwice,
		Description: "two registered machines report the same NIC: it was moved, or a MAC address is duplicated",
		Verbs:       []string{VerbMoveNIC, VerbSeparate, VerbForget},
	},
	{
		Case:        DefaultUUID,
		Description: "the UUID is a vendor default, and nothing else identifies the machine",
		Verbs:       []string{VerbSeparate, VerbForget},
	},
	{
		Case:        ImportDiffers,
		Description: "the serial number and MAC addresses only partly match an imported machine: the table is wrong, or a board or NIC was swapped",
		Verbs:       []string{VerbAccept, VerbSeparate, VerbForget},
	},
	{
		Case:        KeyMoved,
		Description: "a node's credential is in use on different hardware than it was issued to, or its serial number changed",
		Verbs:       []string{VerbAccept, VerbForget},
	},
}

// Row returns the entry of Cases for c, or the zero CaseRow if c is unknown.
func (c Case) Row() CaseRow {
	if i := slices.IndexFunc(Cases, func(r CaseRow) bool { return r.Case == c }); i >= 0 {
		return Cases[i]
	}
	return CaseRow{}
}

// Verbs returns the actions that resolve this kind of identity conflict, most likely
// first.
func (c Case) Verbs() []string { return c.Row().Verbs }
