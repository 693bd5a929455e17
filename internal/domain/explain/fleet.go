package explain

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/work"
)

// A FleetInput is the input for explaining a node, disk or placement.
type FleetInput struct {
	Node           api.NodeDetail        // the node itself, or the node that has the disk or placement
	Disk           *api.NodeDisk         // set when explaining a disk
	OnDisk         []api.PlacementRecord // active placements on the disk's node
	Pool           *inventory.Pool       // the pool of the disk's node, or nil if it is unknown
	Placed         *api.PlacementDetail  // set when explaining a placement
	PlacedStatus   api.PlacementStatus   // the health of that placement
	DesiredVersion int64                 // desired version of the placement's module, or 0
	Remedies       []string              // commands for the problems in the agent's last report; see Remedies
	Reverted       string                // what the agent has reverted, if anything
	Unapplied      bool                  // the agent has not reported on the node's newest declaration
	OwnResources   int                   // the number of resources declared directly on the node, not by a module
	Power          api.MachinePower      // the power state of the node's machine
	Fitness        Fitness               // whether the hardware of the node's machine is fit for work
	Budget         api.BudgetStatus      // needed only if Fitness has a critical condition
	Target         api.BlueprintTarget
	Preview        api.PlanReport       // report of a plan preview made now
	Last           *api.PlanRun         // the last real planning run, or nil
	LastChange     *api.ExplainedChange // the most recent change to the node, disk or placement being explained
}

// Fleet explains a node, a disk or a placement.
func Fleet(in FleetInput) api.Explanation {
	var x api.Explanation
	var about func(l api.PlanLine) bool // selects the lines of a plan's report that concern the subject
	switch {
	case in.Placed != nil:
		x = api.Explanation{Kind: api.SubjectPlacement, ID: in.Placed.ID, Title: cmp.Or(in.Placed.Name, in.Placed.ID),
			Status: in.describePlacement()}
		about = func(l api.PlanLine) bool {
			// A line that names no placement applies if it is about the module, on this node or on all nodes.
			aboutModule := l.Placement == "" && l.Module == in.Placed.Module
			coversNode := l.Node == "" || l.Node == in.Node.ID
			return l.Placement == x.ID || aboutModule && coversNode
		}
	case in.Disk != nil:
		x = api.Explanation{Kind: api.SubjectDisk, ID: in.Disk.ID, Title: display.DiskRef(*in.Disk), Status: in.describeDisk()}
		about = func(l api.PlanLine) bool { return l.Disk == x.ID }
	default:
		x = api.Explanation{Kind: api.SubjectNode, ID: in.Node.ID, Title: cmp.Or(in.Node.Hostname, in.Node.ID), Status: in.describeNode()}
		about = func(l api.PlanLine) bool { return l.Node == x.ID }
	}
	if !in.Target.Planning {
		x.Status = append(x.Status, describePausedPlanning(in.Target))
	}
	x.LastChange = in.LastChange
	x.Next, x.Waits, x.Refused, x.Notes = planLines(in.Preview, in.Last, about)
	if in.Placed != nil {
		omitRepeatedErrors(&x, map[string]bool{x.ID: in.showsFailure()})
	}

	// Add what the node is waiting for that the planner's report does not mention.
	if slices.ContainsFunc(in.Node.Commands, func(o api.NodeCommand) bool { return o.Kind == api.CommandRetire }) {
		for _, remedy := range in.Remedies {
			x.Waits = append(x.Waits, api.PlanLine{Node: in.Node.ID, Text: remedy})
		}
		x.Waits = append(x.Waits, api.PlanLine{Node: in.Node.ID, Text: fmt.Sprintf(
			"node %s will be removed once its agent confirms that it has removed all resources (muster machine config report %s); "+
				"if it never does, expunge the node", in.Node.Title(), in.Node.Ref())})
	}
	for _, c := range in.Node.Commands {
		// Of the nodes that wait for their turn in a rollout, the planner's report mentions only the
		// next one. Add a line for any other such node.
		if c.Turn != nil && x.Kind == api.SubjectNode && len(x.Waits) == 0 {
			text := fmt.Sprintf("node %s is %s; see muster rollout status %s", in.Node.Title(), c.Turn.Describe(), c.Turn.Rollout)
			x.Waits = []api.PlanLine{{Node: x.ID, Rollout: c.Turn.Rollout, Text: text}}
		}
		if c.Unstoppable && x.Kind == api.SubjectNode {
			x.Waits = append(x.Waits, api.PlanLine{Node: x.ID, Text: c.DescribeUnstoppable(in.Node.Title())})
		}
		isHalted := slices.ContainsFunc(x.Refused, func(l api.PlanLine) bool { return l.Rollout != "" }) // that line has other advice
		if work.IsFailedInstallation(c) && x.Kind == api.SubjectNode && !isHalted {
			text := "node " + in.Node.Title() + ": " + work.DescribeFailedInstallation(c, in.Node.Ref())
			x.Waits = append(x.Waits, api.PlanLine{Node: x.ID, Text: text})
		}
	}
	if in.neverConnected() && in.Node.ImageProblem() == "" {
		x.Waits = append(x.Waits, api.PlanLine{Node: in.Node.ID, Text: in.neverConnectedAdvice()})
	}
	if x.Kind == api.SubjectNode && in.Node.State != api.NodeDecommissioned {
		in.describeFitness(&x)
	}
	return x
}

// neverConnected reports whether the node's agent has never connected but still could.
func (in *FleetInput) neverConnected() bool {
	n := &in.Node
	canConnect := n.Held == "" && n.State != api.NodeDecommissioned && n.Policy != api.PolicyExpunged
	return n.Link == nil && !n.SendsOnlyHeartbeats() && canConnect
}

// neverConnectedAdvice explains the wait for an agent's first connection.
func (in *FleetInput) neverConnectedAdvice() string {
	n := &in.Node
	return fmt.Sprintf("node %[1]s is waiting for its agent to connect for the first time and gets no declaration until then; "+
		"after a setup, see how far its reboot has come (muster boot explain %[2]s); "+
		"check that muster-host is running and can reach the control plane, and check the registration (muster machine show %[2]s); "+
		"if the machine will never connect, expunge it (muster machine expunge %[2]s)",
		n.Title(), n.Ref())
}

// LinesExcept returns the lines of the first list that are not in the second. The comparison ignores
// the field Since, which the lines of a plan preview lack.
func LinesExcept(all, exclude []api.PlanLine) []api.PlanLine {
	return Lines(all, func(l api.PlanLine) bool {
		return !slices.ContainsFunc(exclude, func(o api.PlanLine) bool {
			o.Since = l.Since
			return o == l
		})
	})
}

// Lines returns the lines of a plan's report for which the function about returns true.
func Lines(all []api.PlanLine, about func(api.PlanLine) bool) (found []api.PlanLine) {
	for _, l := range all {
		if about(l) {
			found = append(found, l)
		}
	}
	return found
}

// showsFailure reports whether the status lines of the placement say why it is unhealthy.
func (in *FleetInput) showsFailure() bool {
	h := in.Placed.Health
	hasFailedProbe := h != nil && h.Unknown == "" && !h.Healthy
	return hasFailedProbe && in.PlacedStatus.Health == api.Unhealthy && in.PlacedStatus.Reason != ""
}

// describePlacement returns the status lines of a placement: its state, version and health, and its node's agent.
func (in *FleetInput) describePlacement() (lines []string) {
	p := in.Placed
	name := api.PlacementName(cmp.Or(p.Name, p.ID), p.Module, p.NodeID)
	lines = append(lines, fmt.Sprintf("%s has been %s since %s on node %s",
		name, p.State, formatTime(p.ChangedAt), in.Node.Title()))
	lines = append(lines, Target(p.Target))
	if request, reversal := Request(*p); request != "" {
		lines = append(lines, request+"; "+reversal)
	}
	switch {
	case p.State == api.PlacementRemoved || p.State == api.PlacementLost:
	case in.DesiredVersion == 0:
		lines = append(lines, fmt.Sprintf("it has version %d of module %s, which has no desired version, "+
			"so it will be removed", p.Version, p.Module))
	case in.DesiredVersion != p.Version:
		lines = append(lines, fmt.Sprintf("it has version %d of module %s; the desired version is %d",
			p.Version, p.Module, in.DesiredVersion))
	default:
		lines = append(lines, fmt.Sprintf("it has the desired version %d of module %s", p.Version, p.Module))
	}
	if h := p.Health; h != nil {
		result := *h
		if in.showsFailure() {
			result.Reason = in.PlacedStatus.Reason // a resource that failed says more than the probe that failed after it
		}
		lines = append(lines, "the agent "+Health(result))
		for _, w := range h.Warnings {
			lines = append(lines, "its module reports the "+w.String())
		}
	}
	for _, c := range p.Hooks {
		lines = append(lines, Hook(c))
	}
	return append(lines, in.describeAgent()...)
}

// Request describes an operator's pending request to stop, restart or move a placement, or says that
// an operator has stopped it. The second result names the command that undoes the request. Both are
// "" if there is no such request.
func Request(d api.PlacementDetail) (request, reversal string) {
	switch p := d.Target; {
	case p == nil || p.HasEnded():
	case d.Guest != nil && d.Guest.Stopped && p.IsSuspended():
		return "an operator has stopped it", "to start it: muster module start " + d.Name
	case d.Guest != nil && d.Guest.Stopped:
		return "an operator has asked to stop it", "to cancel that: muster module start " + d.Name
	case p.RestartRequested:
		return "an operator has asked to restart it", "to cancel that: muster module restart " + d.Name + " --cancel"
	case p.MoveRequested:
		return "an operator has asked to move it", "to cancel that: muster module move " + d.Name + " --cancel"
	}
	return "", ""
}

// Target describes a placement's status in the target blueprint. p is nil if it is not
// in the target.
func Target(p *api.BlueprintPlacement) string {
	switch {
	case p == nil:
		return "it has ended and been cleaned up"
	case p.DeclaredStopped():
		return "it is declared as stopped, and keeps its files, accounts and data"
	case p.IsSuspended():
		return "its capacity is reserved, but it is not in its node's declaration yet"
	case p.Declared():
		return "it is in its node's declaration"
	case p.Gone():
		return "it has been fully removed from its node"
	}
	return "it was removed from its node's declaration; the agent has not confirmed the removal yet"
}

// Health describes a placement's health check result, as a phrase that follows "the
// agent".
func Health(h api.PlacementHealth) string {
	since := formatTime(h.Since)
	switch {
	case h.Unknown != "":
		return "has no current result for it: " + h.Unknown.String()
	case !h.Healthy:
		return fmt.Sprintf("reports it unhealthy since %s: %s", since, cmp.Or(h.Reason, "no response"))
	case !h.CaughtUp:
		return fmt.Sprintf("reports it healthy since %s, but not caught up: %s", since, cmp.Or(h.Reason, "no reason given"))
	}
	return "reports it healthy since " + since
}

// Hook describes the delivery status of a webhook call that announces the loss of a placement.
func Hook(c api.HookCall) string {
	prefix := fmt.Sprintf("hook call to %s about its loss (call %s): ", c.Receiver, c.ID)
	tries := api.Times(c.Attempts)
	switch {
	case c.State == api.HookDone:
		return prefix + fmt.Sprintf("delivered at %s, tried %s", formatTime(*c.DoneAt), tries)
	case c.State == api.HookGivenUp:
		return prefix + fmt.Sprintf("abandoned, tried %s: %s; notify the receiver manually", tries, c.Error)
	case c.Attempts == 0:
		return prefix + "pending"
	}
	return prefix + fmt.Sprintf("tried %s: %s; next attempt at %s", tries, cmp.Or(c.Error, "no response yet"),
		formatTime(*c.RetryAt))
}

// DeliveryFailure describes a failure to deliver a node's declaration.
func DeliveryFailure(u api.DeliveryFailure) string {
	return fmt.Sprintf("cannot deliver its newest configuration (tried %s): %s; next attempt at %s",
		api.Times(u.Attempts), u.Error, formatTime(u.RetryAt))
}

// Held describes a node whose registration is not approved, as a phrase that follows
// "the node is".
func Held(s api.RegistrationState) string {
	return fmt.Sprintf("held because its registration is %s: "+
		"it gets no declarations, and its workloads keep running but count as unavailable", s)
}

// OwnRemoval describes what a node's graceful removal does to the resources that are declared directly
// on the node, not by a module.
const OwnRemoval = "its own resources are removed from the machine: " +
	"what the agent created is deleted, services are stopped, adopted files are restored, and packages stay installed"

// nodeStatus describes a node's state and policy.
func nodeStatus(n *api.NodeDetail) string {
	if n.State == api.NodeDecommissioned && n.Expunged == nil {
		how := "it was removed gracefully"
		if n.Policy == api.PolicyExpunged {
			// The node was expunged, but the record that locked its machine out (the tombstone) is gone,
			// because the machine has since been deleted, reset or readmitted.
			how = "its machine has no tombstone and may rejoin"
		}
		return fmt.Sprintf("node %s is permanently decommissioned: %s", n.Title(), how)
	}
	isDisconnected := n.Link != nil && !n.Link.Linked
	isCordoned := n.Policy == api.PolicyNoProvision
	if n.Held == "" && (isDisconnected || isCordoned) {
		// The usual wording, "is in service", would contradict the status that the machine list shows.
		return fmt.Sprintf("node %s has the state %s and the policy %s", n.Title(), n.State, n.Policy)
	}
	state := n.State.Describe()
	if n.Held != "" {
		state += " but held"
	}
	return fmt.Sprintf("node %s is %s (policy %s)", n.Title(), state, n.Policy)
}

// describeAgent returns the facts about the node that affect its disks and placements.
func (in *FleetInput) describeAgent() (lines []string) {
	n := &in.Node
	title := n.Title()
	if n.Policy != api.PolicyInService || n.State != api.NodeInService {
		lines = append(lines, nodeStatus(n))
	}
	if n.Expunged != nil {
		lines = append(lines, fmt.Sprintf("it was expunged by %s at %s: %s; %s",
			n.Expunged.By, formatTime(n.Expunged.At), n.Expunged.Reason, FenceEvidence(n.Fence)))
	}
	if n.State == api.NodeDecommissioned {
		return lines
	}
	switch l := n.Link; {
	case n.Held != "" && in.Disk == nil && in.Placed == nil:
		lines = append(lines, "node "+title+" is "+Held(n.Held))
	case n.Held != "":
		lines = append(lines, "node "+title+" is "+Held(n.Held)+"; to restore or remove it, see muster machine explain "+n.Ref())
	case in.Power.State == api.PowerOff && (l == nil || !l.Linked):
		// If the agent is connected, the BMC's reading is outdated and is not shown.
		lines = append(lines, fmt.Sprintf("the machine of node %s is powered off (its BMC was read at %s); "+
			"to start it, run muster machine power on %s", title, formatTime(in.Power.ObservedAt), n.Ref()))
	case n.ImageProblem() != "":
		lines = append(lines, "node "+title+": "+n.ImageProblem())
	case n.SendsOnlyHeartbeats():
		lines = append(lines, fmt.Sprintf("the agent on node %s sends only heartbeats (the last at %s), "+
			"and applies no declarations", title, formatTime(*n.LastSeen)))
	case l == nil:
		lines = append(lines, fmt.Sprintf("the agent on node %s has never connected", title))
	case !l.Linked:
		lines = append(lines, fmt.Sprintf("the agent on node %s is disconnected (last connected at %s); "+
			"muster never assumes that a node is permanently lost, so reconnect it or expunge it",
			title, formatTime(l.LastLinked)))
	case in.Unapplied:
		lines = append(lines, fmt.Sprintf("the agent on node %s is connected, but has not applied its newest configuration", title))
	default:
		lines = append(lines, fmt.Sprintf("the agent on node %s is connected", title))
	}
	if in.Reverted != "" {
		lines = append(lines, "node "+title+": "+in.Reverted)
	}
	if n.DeliveryFailure != nil {
		lines = append(lines, "node "+title+": "+DeliveryFailure(*n.DeliveryFailure))
	}
	return lines
}

// describeNode returns the status lines of a node: its state, its agent, the resources declared
// directly on it, and its placements.
func (in *FleetInput) describeNode() (lines []string) {
	n := &in.Node
	lines = append(lines, nodeStatus(n))
	for _, line := range in.describeAgent() {
		if !slices.Contains(lines, line) {
			lines = append(lines, line)
		}
	}
	switch {
	case in.OwnResources == 0:
	case n.State == api.NodeDecommissioned, n.Policy == api.PolicyExpunged:
		lines = append(lines, "it had its own resources, and some may remain on the machine; "+
			"for the agent's last report, see muster machine config report "+n.Ref())
	case n.Policy == api.PolicyGracefulRemove:
		lines = append(lines, "before it is decommissioned, "+OwnRemoval)
	default:
		lines = append(lines, fmt.Sprintf("its own declaration has %s (muster machine config show %s)",
			api.Count(in.OwnResources, "resource"), n.Ref()))
	}
	counts := map[api.PlacementState]int{}
	for _, p := range n.Placements {
		counts[p.State]++
	}
	var words []string
	for _, s := range api.PlacementStates {
		if counts[s] > 0 && s != api.PlacementRemoved {
			words = append(words, fmt.Sprintf("%d %s", counts[s], s))
		}
	}
	if len(words) == 0 {
		return append(lines, "it has no placements")
	}
	return append(lines, "placements: "+strings.Join(words, ", "))
}

// diskTitle returns the display name of one of the node's disks.
func (in *FleetInput) diskTitle(id string) string {
	for _, d := range in.Node.Disks {
		if d.ID == id {
			return d.Disk.Name()
		}
	}
	return id
}

// describeDisk returns the status lines of a disk: its state and health, its use, and its node's agent.
func (in *FleetInput) describeDisk() (lines []string) {
	d := in.Disk
	if d.State == api.DiskDecommissioned {
		return in.describeFormerDisk()
	}
	lines = append(lines, fmt.Sprintf("disk %s of node %s is %s (policy %s)",
		d.Disk.Name(), in.Node.Title(), d.State.Describe(), d.Policy))
	if d.FoundIn != nil {
		lines = append(lines, Misplaced(*d.FoundIn, "node "+in.Node.Title()))
	}
	if reason := display.WhyUnusable(*d); reason != "" {
		lines = append(lines, "it is unusable ("+reason+"), and counts as missing")
	} else if d.MissingSince != nil {
		lines = append(lines, "it is missing: its node has not seen it since "+formatTime(*d.MissingSince))
	} else if d.Health.Failing() {
		lines = append(lines, "it is failing ("+d.Health.Reason+"), so nothing new is placed on it")
	} else if d.Health.Faulty() {
		lines = append(lines, "it has a warning ("+d.Health.Reason+"), and is still used")
	}
	if d.Member {
		lines = append(lines, "it is a member of its node's pool and gets no placements of its own")
	}
	if d.ReplacedBy != "" {
		lines = append(lines, "disk "+in.diskTitle(d.ReplacedBy)+" is replacing it; "+
			"it is removed once the agent reports that all data has been copied")
	}
	lines = append(lines, in.describeRebuild()...)
	var names []string
	for _, p := range in.OnDisk {
		if p.Disk == d.ID || p.Transient == d.ID {
			names = append(names, cmp.Or(p.Name, p.ID))
		}
	}
	if len(names) > 0 {
		lines = append(lines, "placements: "+strings.Join(names, ", "))
	}
	return append(lines, in.describeAgent()...)
}

// describeFormerDisk returns the status lines of a decommissioned disk. It omits the policy, which would
// mislead: a disk that was decommissioned with its node always has the policy expunged.
func (in *FleetInput) describeFormerDisk() (lines []string) {
	d := in.Disk
	lines = append(lines, fmt.Sprintf("disk %s of node %s is permanently decommissioned; decommissioning does not erase it",
		d.Disk.Name(), in.Node.Title()))
	if d.Member {
		lines = append(lines, "it was a member of its node's pool")
	}
	for _, other := range in.Node.Disks {
		if other.ID != d.ReplacedBy {
			continue
		}
		switch {
		case other.Replaces != d.ID && other.Member: // the replacement has finished
			lines = append(lines, "disk "+other.Disk.Name()+" replaced it")
		case other.Replaces == d.ID && other.Policy == api.DiskPolicyInService:
			lines = append(lines, "disk "+other.Disk.Name()+" will replace it; the agent has not confirmed the replacement yet")
		}
	}
	return append(lines, in.describeAgent()...)
}
