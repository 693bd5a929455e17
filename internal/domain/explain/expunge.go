package explain

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// ExpungeInput holds what the steps of an expunge are derived from.
type ExpungeInput struct {
	Node    *api.NodeDetail    // the expunged node; its Fence must not be nil
	Planned *api.BlueprintNode // the node in the target blueprint, or nil
	Power   api.MachinePower   // the machine's power state; zero once the machine is no longer locked out
	// Placements holds all placements, including ended ones, of each service that the node lost.
	Placements map[string][]api.PlacementRecord
	Secrets    []string // the names of the secrets that the node knows and that are still in use
}

// ExpungeSteps returns the progress of a node's expunge, as a checklist. It returns nil once the
// machine is no longer locked out, unless the replacement of a placement still waits for the node to be
// fenced, that is, for evidence that its workloads have stopped.
func ExpungeSteps(in ExpungeInput) []api.ExpungeStep {
	awaited := in.remainingServices()
	if in.Node.Expunged == nil && len(awaited) == 0 {
		return nil
	}
	steps := []api.ExpungeStep{
		{Name: api.StepPolicySet, State: api.StepDone},
		{Name: api.StepCredentialRevoked, State: api.StepDone},
		in.powerStep(),
		in.fenceStep(awaited),
		in.replacementStep(awaited),
	}
	if len(in.Secrets) > 0 {
		// Only an operator can change secrets, so the step counts as skipped and the expunge does not wait.
		steps = append(steps, api.ExpungeStep{Name: api.StepSecretsChanged, State: api.StepSkipped,
			Detail: "it still knows " + api.JoinList(in.Secrets), Command: "muster status"})
	}
	return steps
}

// remainingServices returns the names of the service placements that the target blueprint
// still lists on the node, and that are not yet confirmed to be gone.
func (in *ExpungeInput) remainingServices() (names []string) {
	if in.Planned == nil {
		return nil
	}
	for i := range in.Planned.Placements {
		if p := &in.Planned.Placements[i]; p.Kind == api.PlacementService && !p.Gone() {
			names = append(names, p.Name)
		}
	}
	return names
}

// isPlanned reports whether the target blueprint reflects the expunge.
func (in *ExpungeInput) isPlanned() bool {
	return in.Planned == nil || in.Planned.State == api.NodeDecommissioned
}

// powerStep returns the step in which muster powers the expunged machine off through its BMC. The step is
// skipped if muster cannot or need not do that.
func (in *ExpungeInput) powerStep() api.ExpungeStep {
	n, power := in.Node, &in.Power
	failure := power.Error
	if o := power.Operation; o != nil && failure == "" {
		if o.Outcome == api.PowerFailed && o.FinishedAt.After(n.Fence.Since) {
			failure = o.Error
		}
	}
	step := api.ExpungeStep{Name: api.StepPowerOff, State: api.StepSkipped}
	switch {
	case n.Expunged == nil:
		step.Detail = "the machine is not locked out, so it may be on"
	case power.Ownership != api.FleetOwned:
		step.Detail = "the machine is shared, and muster never powers it"
	case power.BMC == nil:
		step.Detail = "the machine has no confirmed BMC"
	case n.Erasure.IsDue() && !n.Unfenced() && n.Fence.Evidence != api.FencePowerOff:
		step.Detail = "the machine is powered off after its erasure"
	case n.Erasure.IsDue() && !n.Unfenced():
		step.State, step.Detail = api.StepDone, "it is powered on again only to be erased"
	case power.State == api.PowerOff && !power.ObservedAt.Before(n.Fence.Since),
		power.State != api.PowerOn && n.Fence.Evidence == api.FencePowerOff:
		step.State = api.StepDone
	case failure == "" && (n.Unfenced() || power.State == api.PowerOn):
		step.State, step.Detail = api.StepWaiting, "asking the BMC at "+power.BMC.Address
	case n.Unfenced():
		step.State, step.Detail = api.StepWaiting, "will retry: "+failure
		step.Command = "muster " + api.FenceCommand(n.ID)
	default:
		step.Detail = "the machine is powered off whenever it is seen on; " + cmp.Or(failure, "its state is "+string(power.State))
	}
	return step
}

// fenceStep returns the step in which muster gets evidence that the node's workloads have stopped.
// awaitedPlacements names the placements whose replacements wait for that evidence.
func (in *ExpungeInput) fenceStep(awaitedPlacements []string) api.ExpungeStep {
	n := in.Node
	if !n.Unfenced() {
		return api.ExpungeStep{Name: api.StepFenced, State: api.StepDone, Detail: FenceEvidence(n.Fence)}
	}
	step := api.ExpungeStep{Name: api.StepFenced, State: api.StepWaiting, Detail: FenceEvidence(n.Fence),
		Command: "muster " + api.FenceCommand(n.ID)}
	if len(awaitedPlacements) == 0 && in.powerStep().State == api.StepSkipped {
		step.State, step.Detail = api.StepSkipped, step.Detail+"; no replacement waits for that"
	}
	return step
}

// FenceEvidence says how an expunged node is known to have stopped.
func FenceEvidence(f *api.Fence) string {
	if f == nil || f.At == nil {
		return "there is no evidence that its workloads have stopped"
	}
	at := formatTime(*f.At)
	switch f.Evidence {
	case api.FencePowerOff:
		return "its BMC reported it off at " + at
	case api.FenceAgent:
		if f.Reason != "" {
			return f.Reason + " at " + at
		}
		return "its agent confirmed at " + at + " that its workloads have stopped"
	}
	return fmt.Sprintf("%s asserted at %s that it is off: %s", f.By, at, f.Reason)
}

// replacementStep returns the step in which the node's service placements are replaced on other nodes.
// awaitedPlacements names the placements that the target blueprint does not yet consider gone from the
// expunged node.
func (in *ExpungeInput) replacementStep(awaitedPlacements []string) api.ExpungeStep {
	step := api.ExpungeStep{Name: api.StepPlacementsReplaced, State: api.StepWaiting, Command: "muster rollout plan"}
	switch {
	case len(awaitedPlacements) > 0 && in.Node.Unfenced() && in.isPlanned():
		step.Detail = strings.Join(awaitedPlacements, ", ") + " must not run twice, so the node must be fenced first"
		step.Command = ""
		return step
	case len(awaitedPlacements) > 0:
		step.Detail = "the next plan has not been made"
		return step
	}
	var lines []string
	starting, missing := false, false
	for _, p := range in.Node.Placements {
		if p.Kind != api.PlacementService {
			continue
		}
		switch r := in.takeReplacement(p.Module); {
		case r == nil:
			lines = append(lines, p.Module+" has no replacement")
			missing = true
		case r.State == api.PlacementReserved:
			lines = append(lines, r.Name+" is not up yet on "+api.NodeTitle(r.NodeID, r.NodeName, ""))
			starting = true
		default:
			lines = append(lines, r.Name+" on "+api.NodeTitle(r.NodeID, r.NodeName, ""))
		}
	}
	step.Detail = cmp.Or(strings.Join(lines, ", "), "it ran no services")
	switch {
	case starting: // the step is still waiting
	case missing:
		step.State = api.StepSkipped
	default:
		step.State, step.Command = api.StepDone, ""
	}
	return step
}

// takeReplacement returns the module's oldest placement that was created on another node since the expunge,
// or nil. It removes that placement from in.Placements, so that it counts as only one replacement.
func (in *ExpungeInput) takeReplacement(module string) *api.PlacementRecord {
	later := slices.DeleteFunc(in.Placements[module], func(p api.PlacementRecord) bool {
		return p.CreatedAt.Before(in.Node.Fence.Since) || p.NodeID == in.Node.ID
	})
	if len(later) == 0 {
		in.Placements[module] = nil
		return nil
	}
	slices.SortStableFunc(later, func(a, b api.PlacementRecord) int { return a.CreatedAt.Compare(b.CreatedAt) })
	in.Placements[module] = later[1:]
	return &later[0]
}
