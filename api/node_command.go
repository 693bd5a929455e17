package api

import "time"

// An CommandKind asks a host for something. The list is closed: there is no way to
// have a host run anything.
type CommandKind string

const (
	CommandReportNow CommandKind = "report_now" // apply, and report, changed or not
	CommandRetire    CommandKind = "retire"     // give everything up, then drop the identity
	CommandRekey     CommandKind = "rekey"      // make a new key pair, with a new agent key
	CommandReboot    CommandKind = "reboot"     // restart the machine, once
	// CommandRebootDrained is OrderReboot for its host, which is told so once nothing
	// runs on the node any more; afterwards the node serves again.
	CommandRebootDrained CommandKind = "reboot_drained"
)

// CommandKinds are all of them.
var CommandKinds = []CommandKind{CommandReportNow, CommandRetire, CommandRekey, CommandReboot, CommandRebootDrained}

// Describe say what a host is asked for.
func (k CommandKind) Describe() string {
	switch k {
	case CommandReportNow:
		return "report"
	case CommandRetire:
		return "give everything up"
	case CommandRekey:
		return "make a new key pair"
	case CommandReboot:
		return "restart the machine"
	case CommandRebootDrained:
		return "restart the machine once nothing runs on it"
	}
	return string(k)
}

// A NodeCommand is what a host is asked for and has not done yet. It is told when
// it comes, and again until it has done it.
type NodeCommand struct {
	Kind        CommandKind `json:"kind"`
	RequestedAt time.Time   `json:"requested_at"`
	RequestedBy string      `json:"requested_by"`
	DeliveredAt *time.Time  `json:"delivered_at,omitempty"`
}
