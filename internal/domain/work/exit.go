package work

import (
	"cmp"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// LongWait is how long muster may wait for something, such as the end of a drain, before it reports the
// wait to operators. It does not apply to a wait that has a deadline of its own.
const LongWait = 10 * time.Minute

// ForcedRebootDeadline is how long a reboot without a drain stays queued. Such a reboot overrides the
// disruption budget because of an emergency, so it must not take effect after the emergency is over.
const ForcedRebootDeadline = 20 * time.Minute

// An Exit is the CLI command with which an operator can end a wait or a piece of work. The zero value
// means that there is no such command.
type Exit struct {
	Purpose string // such as "to cancel the drain"
	Command string // without the leading "muster"
}

func (e Exit) String() string { return e.Purpose + ", run muster " + e.Command }

// Suffix returns the advice as text to append to a message, as in "; to cancel the drain, run muster ...".
// It returns "" if there is no command.
func (e Exit) Suffix() string {
	if e.Command == "" {
		return ""
	}
	return "; " + e.String()
}

// In the functions below, ref is a name or an ID that is safe to paste into a shell.

// NodeExit returns the command that ends the wait for a node to reach the state that its policy asks for.
func NodeExit(n *api.Node, ref string) Exit {
	switch {
	case n.State == api.NodeDecommissioned, n.Policy == api.PolicyExpunged:
	case n.Policy == api.PolicyGracefulRemove:
		return RemovalExit(ref)
	case n.Policy == api.PolicyQuiesce && n.State != api.NodeQuiesced:
		return DrainExit(ref)
	case n.State == api.NodeInitializing:
		return NewNodeExit(ref)
	}
	return Exit{}
}

// DrainExit returns the command that cancels the drain of a node.
func DrainExit(ref string) Exit { return Exit{"to cancel the drain", "machine uncordon " + ref} }

// RemovalExit returns the command that cancels the removal of a node.
func RemovalExit(ref string) Exit { return Exit{"to cancel the removal", "machine uncordon " + ref} }

// NewNodeExit returns the command that ends the wait for a node to enter service for the first time, or
// to get its address.
func NewNodeExit(ref string) Exit { return Exit{"to give up the node", "machine remove " + ref} }

// CordonExit returns the command that uncordons a node for which a module is waiting.
func CordonExit(ref string) Exit { return Exit{"to end the cordon", "machine uncordon " + ref} }

// LostNodeExit returns the command that expunges a node, which ends any wait for its agent.
func LostNodeExit(ref string) Exit {
	return Exit{"if the machine is lost for good", "machine expunge " + ref + " --reason REASON"}
}

// IsFailedInstallation reports whether c is an installation of updates that has begun and failed.
func IsFailedInstallation(c api.NodeCommand) bool {
	return c.Kind == api.CommandPatchDrained && c.DeliveredAt != nil && c.Error != ""
}

// FailedInstallationExit returns the command that ends the drain after a failed installation that no rollout follows.
func FailedInstallationExit(ref string) Exit {
	return Exit{"once you have repaired its packages", "machine uncordon " + ref}
}

// DescribeFailedInstallation returns a clause about a node whose command c is a failed installation, with the way out.
func DescribeFailedInstallation(c api.NodeCommand, ref string) string {
	return "its updates could not be installed, so it stays drained: " + c.Error + FailedInstallationExit(ref).Suffix()
}

// DescribeCommand returns a clause about a node that has yet to carry out c.
func DescribeCommand(c api.NodeCommand) string {
	text := "its agent was asked to " + c.Kind.Describe()
	switch {
	case c.Error != "":
		return text + ", but " + c.Error
	case c.WaitsFor != "":
		return text + ", and waits for " + c.WaitsFor
	}
	return text
}

// CommandExit returns the CLI command that ends the wait for a node's agent to carry out c. It advises a
// restart only if mayBeDown is set, that is, if the node is not known to be running.
func CommandExit(c api.NodeCommand, ref string, mayBeDown, hasBMC bool) Exit {
	switch {
	case c.Kind == api.CommandRetire && c.DeliveredAt != nil:
		return LostNodeExit(ref)
	case c.Kind == api.CommandRetire:
		return RemovalExit(ref)
	case c.Kind.NeedsDrain() && !c.Unstoppable:
		return Exit{"to cancel that and the drain", "machine uncordon " + ref}
	case !mayBeDown:
		return Exit{"to see how far it has come", "machine explain " + ref}
	case hasBMC:
		return Exit{"if it is stuck", "machine power cycle " + ref + " --now"}
	}
	return stuckAgentExit(ref)
}

func stuckAgentExit(ref string) Exit {
	exit := LostNodeExit(ref)
	exit.Purpose = "if it is stuck, restart the machine by hand; " + exit.Purpose
	return exit
}

// DiskExit returns the command that ends the wait for the removal, replacement or expunge of a disk.
func DiskExit(d *api.NodeDisk) Exit {
	switch {
	case d.State == api.DiskDecommissioned:
	case d.Policy == api.DiskPolicyGracefulRemove:
		return Exit{"to cancel the disk's removal", "disk keep " + display.DiskRef(*d)}
	case d.Policy == api.DiskPolicyExpunged: // an expunge cannot be canceled, and waits only for the agent
		return stuckAgentExit(d.NodeID)
	}
	return Exit{}
}

// EpochExit returns the command that ends the wait for a trust quorum to commit a new epoch, that is, a new
// version of the secret from which its members' disk keys derive.
func EpochExit(quorum string) Exit {
	return Exit{"to abort the epoch", "disk encryption rotate " + quorum + " --cancel"}
}

// GrantExit returns the command that ends the wait for a provider to create or delete a node's account.
// The deletion of an account cannot be canceled, because the account would go on working. In that case the
// command corrects the provider's settings instead.
func GrantExit(g *api.Grant) Exit {
	if g.State == api.GrantRevoking {
		return ProviderExit(g.Provider)
	}
	return Exit{"to give up the grant", "machine credential revoke " + g.NodeID + " " + g.Provider}
}

// ProviderExit returns the command that ends the wait for a provider that muster can no longer use.
func ProviderExit(name string) Exit {
	return Exit{"if the provider's address or password has changed", "secret provider add " + name + " --replace"}
}

// ErasureExit returns the command that cancels an erasure, or abandons it if it is already running.
func ErasureExit(e *api.Erasure) Exit {
	if e.State == api.ErasureRunning {
		return Exit{"to abandon the erasure", "disk erasure cancel " + e.ID + " --force"}
	}
	return Exit{"to cancel the erasure", "disk erasure cancel " + e.ID}
}

// SetupExit returns the command that cancels a machine's setup.
func SetupExit(ref string) Exit { return Exit{"to cancel the setup", "machine cancel-setup " + ref} }

// BurnInExit returns the command that cancels a machine's burn-in.
func BurnInExit(ref string) Exit {
	return Exit{"to cancel the burn-in", "machine burn-in cancel " + ref}
}

// StepExit returns the command that cancels a run of an operator's step, or abandons it if it has begun.
func StepExit(run api.StepRun) Exit {
	if run.State == api.RunPending {
		return Exit{"to cancel the step", "machine step cancel " + run.ServerUUID}
	}
	return Exit{"to stop waiting for the step", "machine step cancel " + run.ServerUUID + " --force"}
}

// ModuleExit returns the command that ends the wait for a module to be placed or to come up. The command
// removes the module from every node, so do not suggest it for a module that is already serving.
func ModuleExit(name string) Exit { return Exit{"to give up the module", "module rm " + name} }

// VersionExit returns the command to suggest to an operator when the named module is stuck waiting for
// something that its current version needs. The command adds a new version of the module, and the wait
// ends if that version does without the missing thing.
func VersionExit(name string) Exit {
	return Exit{"if " + name + " itself is at fault and you have a corrected version", "module add FILE"}
}

// ValueExit returns the command that corrects a node's own values. inputs names them as api.Rollout.Inputs does.
func ValueExit(ref string, inputs []string) Exit {
	return Exit{"to correct the node's " + api.DescribeInputs(inputs), "machine config set " + ref + " FILE"}
}

// RequestExit returns the command that cancels an operator's request to restart or move a placement.
func RequestExit(p *api.BlueprintPlacement) Exit {
	switch {
	case p.RestartRequested:
		return Exit{"to cancel the restart", "module restart " + p.Name + " --cancel"}
	case p.MoveRequested:
		return Exit{"to cancel the move", "module move " + p.Name + " --cancel"}
	}
	return Exit{}
}

// PhaseExit returns the command that ends a placement's transitional phase, such as starting or stopping.
// nodeRef names the placement's node. isNew says that the placement's module has never served.
func PhaseExit(p *api.BlueprintPlacement, nodeRef string, isNew bool) Exit {
	if p.Progress == nil {
		return Exit{}
	}
	switch p.Progress.Phase {
	case api.PhasePending, api.PhaseStarting:
		if isNew {
			return ModuleExit(p.Module)
		}
		return cmp.Or(RequestExit(p), VersionExit(p.Module))
	case api.PhaseStopping, api.PhaseRemoving:
		return LostNodeExit(nodeRef)
	}
	// The remaining phases get a command only if an operator requested them. Any other cause, such as a drain
	// or a fence, is reported as a separate wait with its own command.
	return RequestExit(p)
}

// RolloutExit returns the command that continues or abandons a waiting rollout, depending on its state.
func RolloutExit(r *api.Rollout) Exit {
	ref := r.Ref()
	switch {
	case r.State.Ended():
		return Exit{}
	case r.State == api.RolloutPaused:
		return Exit{"to continue", "rollout resume " + ref}
	case r.State == api.RolloutHalted && r.Kind == api.RolloutInputs && !r.Automatic:
		return Exit{"correct the " + api.DescribeInputs(r.Inputs) + ", or once another cause is fixed", "rollout resume " + ref}
	case r.State == api.RolloutHalted:
		return Exit{"once the cause is fixed", "rollout resume " + ref}
	case r.Kind == api.RolloutModule && r.From.Version == 0:
		return ModuleExit(r.Module)
	case r.Own.Progress.Recovering: // it may be an undo itself, which cannot be undone
		return Exit{"to declare other resources", "machine config set " + r.Own.NodeID + " FILE"}
	case r.Automatic, r.Module != "" && !r.CanBeUndone(): // an earlier list names members that are gone or leaving
		return Exit{"to override the disruption budget", "rollout resume " + ref + " --force --reason REASON"}
	}
	return Exit{"to abandon the rollout", "rollout undo " + ref}
}

// HaltAdvice returns what an operator can do about the halted rollout of a module.
func HaltAdvice(r *api.Rollout) string {
	correct, undo := "add a corrected version", "rollout undo "+r.Ref()
	switch {
	case r.Automatic:
		correct = "it continues when that placement recovers or the list changes"
	case r.Kind == api.RolloutInputs:
		correct = "correct the " + api.DescribeInputs(r.Inputs)
	case r.From.Version == 0: // there is no version to return to
		return fmt.Sprintf(`%s, or run "muster rollout resume %s" or "muster module rm %[2]s"`, correct, r.Module)
	}
	advice := fmt.Sprintf(`%s, or run "muster rollout resume %s"`, correct, r.Ref())
	if r.CanBeUndone() {
		advice += fmt.Sprintf(` or "muster %s"`, undo)
	}
	return advice
}
