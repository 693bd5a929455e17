package api

import "time"

// A CommandKind is a request to a node's agent. The set is closed: commands cannot run
// arbitrary programs.
type CommandKind string

const (
	// CommandReportNow makes the agent apply its declaration and report the result. The agent also
	// starts its count of recurring drift over, and retries the changes that it had reverted.
	CommandReportNow CommandKind = "report_now"
	CommandRetire    CommandKind = "retire" // remove all managed resources, then delete the node identity
	CommandRekey     CommandKind = "rekey"  // generate a new key pair and get a new agent key
	CommandReboot    CommandKind = "reboot" // reboot the machine once
	// The next three kinds stand for an Order; see OrderStage.Command. Only an agent that is too old for
	// orders is sent one of them, CommandRebootDrained.
	CommandRebootDrained CommandKind = "reboot_drained"
	CommandPatch         CommandKind = "patch"
	CommandPatchDrained  CommandKind = "patch_drained"
	// CommandGiveUp makes the agent stop managing the resources in LinkResponse.GiveUp.
	// DeclarationService.ResolveConflict queues it.
	CommandGiveUp CommandKind = "give_up"
)

// CommandKinds lists the kinds that an operator can send. The remaining kinds are queued only by
// rollouts and by other operations.
var CommandKinds = []CommandKind{CommandReportNow, CommandRetire, CommandRekey, CommandReboot}

// NeedsDrain reports whether the kind stands for an order that disrupts the node; see OrderStage.Disrupts.
func (k CommandKind) NeedsDrain() bool { return k == CommandRebootDrained || k == CommandPatchDrained }

// Describe returns a verb phrase that completes "the agent was asked to".
func (k CommandKind) Describe() string {
	switch k {
	case CommandReportNow:
		return "report"
	case CommandRetire:
		return "remove all managed resources"
	case CommandGiveUp:
		return "give up what it cannot remove or stop"
	case CommandRekey:
		return "generate a new key pair"
	case CommandReboot:
		return "restart the machine"
	case CommandRebootDrained:
		return "restart the machine once it is drained"
	case CommandPatch:
		return "check itself for a patch or reboot"
	case CommandPatchDrained:
		return "install its package updates once it is drained"
	}
	return string(k)
}

// A NodeCommand is a command that the agent has not completed. It is delivered
// immediately and redelivered until it is complete.
type NodeCommand struct {
	Kind        CommandKind `json:"kind"`
	RequestedAt time.Time   `json:"requested_at"`
	RequestedBy string      `json:"requested_by"`
	// DeliveredAt is when the agent first received the command. If the command stands for an Order, it is
	// instead when the agent got its Permission.
	DeliveredAt *time.Time `json:"delivered_at,omitempty"`
	// WaitsFor is the agent's latest OrderReport.WaitsFor.
	WaitsFor string `json:"waits_for,omitempty"`
	// Error is why the agent has failed to carry out the command, or empty.
	Error string `json:"error,omitempty"`
	// Unstoppable is set for an order that has its Permission and no result yet.
	Unstoppable bool `json:"unstoppable,omitempty"`
	// Turn is set if the command is not queued yet, because the node is still waiting for its turn
	// in a rollout.
	Turn *RebootTurn `json:"turn,omitempty"`
}

// DescribeUnstoppable says what the named node is doing for a command that has Unstoppable set.
func (c NodeCommand) DescribeUnstoppable(node string) string {
	text := "node " + node + " has begun to install its updates"
	if c.Kind == CommandRebootDrained {
		text = "node " + node + " has begun to reboot"
	}
	text += ", which can no longer be stopped"
	if c.WaitsFor != "" {
		text += "; it waits for " + c.WaitsFor
	}
	return text
}

// A RebootTurn describes the reboot or patch that a rollout will carry out on a node when the
// node's turn comes.
type RebootTurn struct {
	Rollout string `json:"rollout_id"`
	Image   string `json:"image,omitempty"` // name of the image that the node will boot, if the rollout selects an image
	Patch   bool   `json:"patch,omitempty"` // the node installs updates first
}

// Describe returns a phrase that says what the node is waiting for.
func (t RebootTurn) Describe() string {
	if t.Patch {
		return "waiting for its turn to be patched"
	}
	if t.Image == "" {
		return "waiting for its turn to reboot"
	}
	return "waiting for its turn to reboot into image " + t.Image
}
