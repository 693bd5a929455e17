package api

import "time"

// FenceEvidence says how muster knows that the workloads of an expunged node have stopped.
type FenceEvidence string

const (
	FencePending  FenceEvidence = "pending"   // there is no evidence yet
	FencePowerOff FenceEvidence = "power_off" // the machine was seen off after the expunge
	FenceAgent    FenceEvidence = "agent"     // its agent confirmed that it stopped its work
	FenceOperator FenceEvidence = "operator"  // an operator asserted that it is off
)

// A Fence records whether the workloads of an expunged node are known to have stopped. Until that
// is known, the planner does not replace those of the node's placements that must never run in two
// places at once. A Fence keeps the first evidence that it gets.
type Fence struct {
	Evidence FenceEvidence `json:"evidence"`
	Since    time.Time     `json:"since"` // when the node was expunged
	// At, By and Reason say when, by whom and why the evidence was recorded. They are empty while
	// Evidence is FencePending.
	At     *time.Time `json:"at,omitempty"`
	By     string     `json:"by,omitempty"`
	Reason string     `json:"reason,omitempty"`
}

// Unfenced reports whether the node was expunged and its work may still be running.
func (n Node) Unfenced() bool { return n.Fence != nil && n.Fence.Evidence == FencePending }

// A FenceRequest is an operator's assertion that an expunged node's machine is off.
type FenceRequest struct {
	ConfirmOff bool   `json:"confirm_off"` // must be true
	Reason     string `json:"reason"`      // one line, for the audit log
}

// FenceCommand returns the arguments of the muster command that sends a FenceRequest.
func FenceCommand(nodeID string) string {
	return "machine fence " + nodeID + " --confirm-off --reason REASON"
}

// A StopConfirmation is the report of an expunged node's agent that it has stopped the workloads.
type StopConfirmation struct {
	APIKey string `json:"api_key"` // the revoked agent key
}

// A StopReceipt acknowledges a StopConfirmation.
type StopReceipt struct {
	PowerOff bool `json:"power_off"` // the agent must power the machine off; set only if the fleet owns the machine
}

// An ExpungeStep is one step of an expunge, or of a MachineErasure.
type ExpungeStep struct {
	Name   ExpungeStepName `json:"name"`
	State  StepState       `json:"state"`
	Detail string          `json:"detail,omitempty"`
	// Command is what an operator can run to complete a waiting step, or to find out why it waits.
	Command string `json:"command,omitempty"`
}

// ExpungeStepName identifies a step of an expunge.
type ExpungeStepName string

// The steps of an expunge, in order.
const (
	StepPolicySet          ExpungeStepName = "policy_set"
	StepCredentialRevoked  ExpungeStepName = "credential_revoked"
	StepQuorumLeft         ExpungeStepName = "quorum_left" // only for a member of a trust quorum
	StepPowerOff           ExpungeStepName = "power_off"
	StepFenced             ExpungeStepName = "fenced"
	StepPlacementsReplaced ExpungeStepName = "placements_replaced"
	StepSecretsChanged     ExpungeStepName = "secrets_changed" // only while a secret that the node received is still in use
)

// StepState is the progress of an ExpungeStep.
type StepState string

const (
	StepDone    StepState = "done"
	StepWaiting StepState = "waiting"
	StepSkipped StepState = "skipped" // the step was not done, and nothing waits for it
	StepFailed  StepState = "failed"
)
