package lifecycle

import "muster.internal/api"

// An Actor is a kind of caller that can trigger events.
type Actor string

const (
	Operator  Actor = "operator"             // a person, or an API key acting for a person
	Anonymous Actor = "anonymous machine"    // has no credential
	Poller    Actor = "polling machine"      // has asked to join, and holds the token for polling for its approval
	Redeemer  Actor = "machine with a token" // holds an enrollment token issued by an operator
	Booter    Actor = "booter"
	Host      Actor = "host"          // the agent, authenticated by the machine's key
	Clock     Actor = "system"        // the control plane, when a deadline has passed
	Control   Actor = "control plane" // automatic decisions based on policy and reports
)

// Actors lists every actor in documentation order.
var Actors = []Actor{Operator, Anonymous, Poller, Redeemer, Booter, Host, Clock, Control}

// A Subject is the kind of object that an event applies to. It is also the first
// segment of the event's API path.
type Subject string

const (
	Registrations Subject = "registrations" // applies to the whole machine, so Apply's member argument is -1
	BootRecords   Subject = "boot-records"  // Apply's member argument indexes State.Boots
	Nodes         Subject = "nodes"         // applies to the whole machine, so Apply's member argument is -1
	Disks         Subject = "disks"         // Apply's member argument indexes State.Disks
)

// Events, named as in the audit log and the event feed.
const (
	Register      api.Event = "register"
	Redeem        api.Event = "redeem"
	Approve       api.Event = "approve"
	Deliver       api.Event = "deliver"
	Announce      api.Event = "announce"
	Survey        api.Event = "survey"
	ApproveSetup  api.Event = "approve_setup"
	Take          api.Event = "take"
	PermitWrite   api.Event = "permit_write"
	PermitReboot  api.Event = "permit_reboot"
	SetupComplete api.Event = "setup_complete"
	SetupFailed   api.Event = "setup_failed"
	Void          api.Event = "void"
	CancelSetup   api.Event = "cancel_setup"
	Refresh       api.Event = "refresh"
	Disable       api.Event = "disable"
	FactoryReset  api.Event = "factory_reset"
	Delete        api.Event = "delete"
	Readmit       api.Event = "readmit"
	Expire        api.Event = "expire"      // a setup timed out
	ExpireCode    api.Event = "expire_code" // an approval code was not approved in time
	ExpireKey     api.Event = "expire_key"  // a key was not fetched in time

	Sight        api.Event = "sight"
	Admit        api.Event = "admit"
	StartProbe   api.Event = "probe"
	Dismiss      api.Event = "dismiss"
	ExpireProbe  api.Event = "expire_probe"
	SetRecord    api.Event = "set"
	Enroll       api.Event = "enroll"
	Decommission api.Event = "decommission"
	Reactivate   api.Event = "reactivate"
	RescueOn     api.Event = "rescue_on"
	RescueOff    api.Event = "rescue_off"
	ExpireRescue api.Event = "expire_rescue"
	Pin          api.Event = "pin"
	Unpin        api.Event = "unpin"
	JoinNIC      api.Event = "join_nic"

	Confirm          api.Event = "confirm"
	Quiesced         api.Event = "quiesced"
	Resumed          api.Event = "resumed"
	DecommissionNode api.Event = "decommission_node"
	NoProvision      api.Event = "no_provision"
	Quiesce          api.Event = "quiesce"
	Resume           api.Event = "resume"
	GracefulRemove   api.Event = "graceful_remove"
	Expunge          api.Event = "expunge"

	AdoptDisk        api.Event = "adopt_disk"
	RemoveDisk       api.Event = "remove_disk"
	KeepDisk         api.Event = "keep_disk"
	ExpungeDisk      api.Event = "expunge_disk"
	DecommissionDisk api.Event = "decommission_disk"
)

// Info describes an event.
type Info struct {
	Event   api.Event
	By      Actor // who triggers the event
	Subject Subject
	Owner   string // the name of the lifecycle that accepts or rejects the event
	// Verb is the last segment of the API path with which an operator triggers the event, such as
	// "approve". If the HTTP method alone selects the event, Verb is "set" for PATCH and "delete" for
	// DELETE. It is empty if the event has no API path of its own.
	Verb string
	Doc  string
}

// allEvents returns every event in documentation order.
func allEvents() []Info {
	return append([]Info{
		{Register, Anonymous, Registrations, "registration", "",
			"request to join; approved at once in an auto-approve window, otherwise the machine shows an approval code"},
		{Redeem, Redeemer, Registrations, "registration", "",
			"join with an enrollment token; the response contains the agent key"},
		{Approve, Operator, Registrations, "registration", "approve", "approve the machine that shows this approval code"},
		{Deliver, Poller, Registrations, "credential", "",
			"deliver the new agent key, once, to the machine that polls for it"},
		{Announce, Booter, Registrations, "registration", "", "a bare machine reports its hardware over the boot bus"},
		{Survey, Booter, Registrations, "registration", "",
			"report the result of a read-only inspection of the machine's disks"},
		{ApproveSetup, Operator, Registrations, "registration", "approve-setup",
			"destroy the data on the planned disks and install the machine"},
		{Take, Booter, Registrations, "registration", "",
			"fetch the credential bundle for the boot bus session that the approval is bound to"},
		{PermitWrite, Booter, Registrations, "permit", "", "allow the machine its first write to a disk, which begins the setup"},
		{PermitReboot, Booter, Registrations, "permit", "", "allow the machine to reboot at the end of its setup"},
		{SetupComplete, Booter, Registrations, "registration", "", "report a successful install, with proof"},
		{SetupFailed, Booter, Registrations, "registration", "", "report a failed install and its reason"},
		{Void, Control, Registrations, "registration", "",
			"cancel a setup approval because another boot bus connection claims the machine's name, " +
				"or its session ended before the credential bundle was fetched"},
		{CancelSetup, Operator, Registrations, "registration", "cancel-setup",
			"cancel the setup and revoke its key; the disks stay unchanged unless it has a permit"},
		{Expire, Clock, Registrations, "registration", "", "cancel a setup that did not report in time"},
		{Refresh, Host, Registrations, "registration", "", "the installed machine reports in with its agent key"},
		{Disable, Operator, Registrations, "registration", "disable", "take the machine out of service and revoke its key"},
		{FactoryReset, Operator, Registrations, "registration", "factory-reset",
			"reset the machine so that it is set up again as a new node; no data is destroyed until the next approval"},
		{Delete, Operator, Registrations, "registration", "delete",
			"delete the registration and decommission its boot records"},
		{Readmit, Operator, Registrations, "tombstone", "readmit",
			"remove the tombstone of an expunged machine so that it can register again"},
		{ExpireCode, Clock, Registrations, "approval code", "", "expire an approval code that was not approved in time"},
		{ExpireKey, Clock, Registrations, "registration", "", "cancel an approval whose key was not fetched in time"},

		{Sight, Booter, BootRecords, "boot record", "", "a NIC sent a network boot request"},
		{Admit, Control, BootRecords, "boot record", "", "enroll the NIC automatically, according to the boot policy"},
		{StartProbe, Control, BootRecords, "probe", "", "let the NIC boot just far enough to report its service tag"},
		{Dismiss, Control, BootRecords, "probe", "", "release the address because the service tag is not on the allowlist"},
		{ExpireProbe, Clock, BootRecords, "probe", "", "stop probing a NIC that did not report its service tag in time"},
		{SetRecord, Operator, BootRecords, "boot record", "set", "set kernel arguments or networking"},
		{Enroll, Operator, BootRecords, "boot record", "enroll", "serve the enrollment image to this NIC"},
		{Decommission, Operator, BootRecords, "boot record", "decommission", "stop serving this NIC"},
		{Reactivate, Operator, BootRecords, "boot record", "reactivate",
			"return a decommissioned NIC to the discovered state"},
		{RescueOn, Operator, BootRecords, "mode", "set", "boot the rescue image for a limited time"},
		{RescueOff, Operator, BootRecords, "mode", "set", "return to normal boot"},
		{ExpireRescue, Clock, BootRecords, "mode", "", "end rescue mode after its timeout"},
		{Pin, Operator, BootRecords, "assigned image", "set", "assign an image to the record"},
		{Unpin, Operator, BootRecords, "assigned image", "set", "remove the record's assigned image"},
		{JoinNIC, Operator, BootRecords, "boot record", "",
			"attach the NIC to this machine and serve it the same image as the machine's other NICs. " +
				"Automatic if an approved machine boots from a NIC that it has reported"},

		{Confirm, Control, Nodes, "node state", "", "put the node in service once its inventory has arrived"},
		{NoProvision, Operator, Nodes, "node policy", "no-provision", "cordon the node: schedule nothing new on it"},
		{Quiesce, Operator, Nodes, "node policy", "quiesce",
			"drain the node: move the workloads that can move and stop the rest, except host configuration"},
		{Quiesced, Control, Nodes, "node state", "", "mark the node quiesced once all its workloads have stopped"},
		{Resume, Operator, Nodes, "node policy", "resume", "return the node to service"},
		{Resumed, Control, Nodes, "node state", "", "mark a resumed node as in service"},
		{GracefulRemove, Operator, Nodes, "node policy", "graceful-remove",
			"move all workloads off the node, then decommission it"},
		{Expunge, Operator, Nodes, "node policy", "expunge", "remove a lost or untrusted node immediately and permanently"},
		{DecommissionNode, Control, Nodes, "node state", "", "decommission a node marked for removal once it is empty"},

		{AdoptDisk, Operator, Disks, "disk policy", "", "add the disk to the fleet"},
		{RemoveDisk, Operator, Disks, "disk policy", "graceful-remove",
			"move all workloads off the disk, then decommission it"},
		{KeepDisk, Operator, Disks, "disk policy", "keep", "cancel an unfinished removal"},
		{ExpungeDisk, Operator, Disks, "disk policy", "expunge", "remove a lost or failed disk permanently"},
		{DecommissionDisk, Control, Disks, "disk state", "",
			"decommission the disk once the agent confirms that it is unused"},
	}, append(identityEvents(), replaceEvents()...)...)
}
