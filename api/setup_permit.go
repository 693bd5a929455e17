package api

// SetupPermitCapability is the lowest Capability of an agent that asks for permission during a setup, and
// of a booter that passes the question on.
const SetupPermitCapability = 15

// A SetupPermit names the last step that cannot be undone which a running setup has been allowed to take.
// It is empty until the setup has begun, and a setup that ends before then leaves the disks unchanged.
type SetupPermit string

const (
	PermitWrite  SetupPermit = "write"  // the machine may write to the approved disks
	PermitReboot SetupPermit = "reboot" // the machine has written them, and may reboot
	// PermitUnasked is for a machine that cannot ask, because it runs SmartOS's stock agent or because its
	// agent or booter lacks SetupPermitCapability. Handing out its setup allows every step.
	PermitUnasked SetupPermit = "unasked"
)

// A SetupPermitRequest is a machine's request for permission to take a step of its setup.
type SetupPermitRequest struct {
	Permit SetupPermit `json:"permit" enum:"write,reboot"`
	// Ticket shows which approval the machine is carrying out. It is derived from a secret in that
	// approval's encrypted bundle, so no other machine and no run of another approval has it.
	Ticket string `json:"ticket" maxLength:"64"`
	MAC    string `json:"mac" maxLength:"64"` // the NIC from whose address the booter received the request
}
