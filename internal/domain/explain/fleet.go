package explain

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// A FleetInput is the input for explaining a node, disk or placement.
type FleetInput struct {
	Node           api.NodeDetail        // the node itself, or the node that has the disk or placement
	Disk           *api.NodeDisk         // set when explaining a disk
	OnDisk         []api.PlacementRecord // active placements on the disk's node
	Placed         *api.PlacementDetail  // set when explaining a placement
	DesiredVersion int64                 // desired version of the placement's module, or 0
	Remedies       []string              // see Remedies
	Reverted       string                // what the agent has reverted, if anything
	Unapplied      bool                  // the agent has not reported on the node's newest declaration
	OwnResources   int                   // the number of resources in the node's own declaration
	Power          api.MachinePower      // of the node's machine
	Fitness        Fitness               // likewise
	Budget         api.BudgetStatus      // needed only if Fitness has a critical condition
	Target         api.BlueprintTarget
	Preview        api.PlanReport       // report of a plan preview made now
	Last           *api.PlanRun         // the last real planning run, or nil
	LastChange     *api.ExplainedChange // the most recent change to the subject
}

// Fleet explains a node, a disk or a placement.
func Fleet(k FleetInput) api.Explanation {
	var x api.Explanation
	var about func(l api.PlanLine) bool
	switch {
	case k.Placed != nil:
		x = api.Explanation{Kind: api.SubjectPlacement, ID: k.Placed.ID, Title: cmp.Or(k.Placed.Name, k.Placed.ID), Status: k.describePlacement()}
		about = func(l api.PlanLine) bool {
			return l.Placement == x.ID || l.Placement == "" && l.Module == k.Placed.Module && (l.Node == "" || l.Node == k.Node.ID)
		}
	case k.Disk != nil:
		x = api.Explanation{Kind: api.SubjectDisk, ID: k.Disk.ID, Title: display.DiskRef(*k.Disk), Status: k.describeDisk()}
		about = func(l api.PlanLine) bool { return l.Disk == x.ID }
	default:
		x = api.Explanation{Kind: api.SubjectNode, ID: k.Node.ID, Title: cmp.Or(k.Node.Hostname, k.Node.ID), Status: k.describeNode()}
		about = func(l api.PlanLine) bool { return l.Node == x.ID }
	}
	if !k.Target.Planning {
		x.Status = append(x.Status, describePausedPlanning(k.Target))
	}
	x.LastChange = k.LastChange
	x.Next, x.Waits, x.Refused, x.Notes = planLines(k.Preview, k.Last, about)
	if slices.ContainsFunc(k.Node.Commands, func(o api.NodeCommand) bool { return o.Kind == api.CommandRetire }) {
		for _, remedy := range k.Remedies {
			x.Waits = append(x.Waits, api.PlanLine{Node: k.Node.ID, Text: remedy})
		}
		x.Waits = append(x.Waits, api.PlanLine{Node: k.Node.ID, Text: fmt.Sprintf(
			"node %s will be removed once its agent confirms that it has removed all resources (muster machine config report %s); if it never does, expunge the node", k.Node.Title(), k.Node.Ref())})
	}
	for _, c := range k.Node.Commands {
		if c.Turn != nil && x.Kind == api.SubjectNode && len(x.Waits) == 0 { // a plan reports only the next node's wait
			text := fmt.Sprintf("node %s is %s; see muster rollout status %s", k.Node.Title(), c.Turn.Describe(), c.Turn.Rollout)
			x.Waits = []api.PlanLine{{Node: x.ID, Rollout: c.Turn.Rollout, Text: text}}
		}
	}
	if k.neverConnected() && k.Node.ImageProblem() == "" {
		x.Waits = append(x.Waits, api.PlanLine{Node: k.Node.ID, Text: k.neverConnectedAdvice()})
	}
	if x.Kind == api.SubjectNode && k.Node.State != api.NodeDecommissioned {
		k.describeFitness(&x)
	}
	return x
}

// neverConnected reports whether the node's agent has never connected but still could.
func (k *FleetInput) neverConnected() bool {
	return k.Node.Link == nil && !k.Node.SendsOnlyHeartbeats() && k.Node.Held == "" && k.Node.State != api.NodeDecommissioned && k.Node.Policy != api.PolicyExpunged
}

// neverConnectedAdvice explains the wait for an agent's first connection.
func (k *FleetInput) neverConnectedAdvice() string {
	n := &k.Node
	return fmt.Sprintf("node %[1]s is waiting for its agent to connect for the first time and gets no declaration until then; "+
		"after a setup, see how far its reboot has come (muster boot explain %[2]s); "+
		"check that muster-host is running and can reach the control plane, and check the registration (muster machine show %[2]s); "+
		"if the machine will never connect, expunge it (muster machine expunge %[2]s)",
		n.Title(), n.Ref())
}

// LinesExcept returns the lines of all that are not in exclude. It ignores Since, which a preview lacks.
func LinesExcept(all, exclude []api.PlanLine) []api.PlanLine {
	return Lines(all, func(l api.PlanLine) bool {
		return !slices.ContainsFunc(exclude, func(o api.PlanLine) bool { o.Since = l.Since; return o == l })
	})
}

// Lines returns the report lines for which about is true.
func Lines(all []api.PlanLine, about func(api.PlanLine) bool) (found []api.PlanLine) {
	for _, l := range all {
		if about(l) {
			found = append(found, l)
		}
	}
	return found
}

func (k *FleetInput) describePlacement() (is []string) {
	p := k.Placed
	name := cmp.Or(p.Name, p.ID)
	is = append(is, fmt.Sprintf("%s has been %s since %s on node %s", name, p.State, p.ChangedAt.UTC().Format(time.RFC3339), k.Node.Title()))
	is = append(is, Target(p.Target))
	if request := Request(*p); request != "" {
		is = append(is, request)
	}
	switch {
	case p.State == api.PlacementRemoved || p.State == api.PlacementLost:
	case k.DesiredVersion == 0:
		is = append(is, fmt.Sprintf("it has version %d of module %s, which has no desired version, so it will be removed", p.Version, p.Module))
	case k.DesiredVersion != p.Version:
		is = append(is, fmt.Sprintf("it has version %d of module %s; the desired version is %d", p.Version, p.Module, k.DesiredVersion))
	default:
		is = append(is, fmt.Sprintf("it has the desired version %d of module %s", p.Version, p.Module))
	}
	if h := p.Health; h != nil {
		is = append(is, "the agent "+Health(*h))
		for _, w := range h.Warnings {
			is = append(is, "its module reports the "+w.String())
		}
	}
	for _, c := range p.Hooks {
		is = append(is, Hook(c))
	}
	return append(is, k.describeAgent()...)
}

// Request describes an operator's request for a placement that is waiting or in force, or returns "".
func Request(d api.PlacementDetail) string {
	switch p := d.Target; {
	case p == nil || p.HasEnded():
	case d.Guest != nil && d.Guest.Stopped && p.IsSuspended():
		return "an operator has stopped it; to start it: muster module start " + d.Name
	case d.Guest != nil && d.Guest.Stopped:
		return "an operator has asked to stop it; to cancel that: muster module start " + d.Name
	case p.RestartRequested:
		return "an operator has asked to restart it; to cancel that: muster module restart " + d.Name + " --cancel"
	case p.MoveRequested:
		return "an operator has asked to move it; to cancel that: muster module move " + d.Name + " --cancel"
	}
	return ""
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
	since := h.Since.UTC().Format(time.RFC3339)
	switch {
	case h.Unknown != "":
		return "has no current result for it: " + string(h.Unknown)
	case !h.Healthy:
		return fmt.Sprintf("reports it unhealthy since %s: %s", since, cmp.Or(h.Reason, "no response"))
	case !h.CaughtUp:
		return fmt.Sprintf("reports it healthy since %s, but not caught up: %s", since, cmp.Or(h.Reason, "no reason given"))
	}
	return "reports it healthy since " + since
}

// Hook describes the delivery status of a hook call.
func Hook(c api.HookCall) string {
	prefix := fmt.Sprintf("hook call to %s about its loss (call %s): ", c.Receiver, c.ID)
	tries := api.Times(c.Attempts)
	switch {
	case c.State == api.HookDone:
		return prefix + fmt.Sprintf("delivered at %s, tried %s", c.DoneAt.UTC().Format(time.RFC3339), tries)
	case c.State == api.HookGivenUp:
		return prefix + fmt.Sprintf("abandoned, tried %s: %s; notify the receiver manually", tries, c.Error)
	case c.Attempts == 0:
		return prefix + "pending"
	}
	return prefix + fmt.Sprintf("tried %s: %s; next attempt at %s", tries, cmp.Or(c.Error, "no response yet"), c.RetryAt.UTC().Format(time.RFC3339))
}

// DeliveryFailure describes a failure to deliver a node's declaration.
func DeliveryFailure(u api.DeliveryFailure) string {
	return fmt.Sprintf("cannot deliver its newest configuration (tried %s): %s; next attempt at %s", api.Times(u.Attempts), u.Error, u.RetryAt.UTC().Format(time.RFC3339))
}

// Held describes a node whose registration is not approved, as a phrase that follows
// "the node is".
func Held(s api.RegistrationState) string {
	return fmt.Sprintf("held because its registration is %s: it gets no declarations, and its workloads keep running but count as unavailable", s)
}

// OwnRemoval describes what a graceful removal does to a node's own resources.
const OwnRemoval = "its own resources are removed from the machine: what the agent created is deleted, services are stopped, adopted files are restored, and packages stay installed"

// nodeStatus describes a node's state and policy.
func nodeStatus(n *api.NodeDetail) string {
	if n.State == api.NodeDecommissioned && n.Expunged == nil {
		how := "it was removed gracefully"
		if n.Policy == api.PolicyExpunged { // after a deletion, factory reset or readmission
			how = "its machine has no tombstone and may rejoin"
		}
		return fmt.Sprintf("node %s is permanently decommissioned: %s", n.Title(), how)
	}
	isDisconnected := n.Link != nil && !n.Link.Linked
	isCordoned := n.Policy == api.PolicyNoProvision
	if n.Held == "" && (isDisconnected || isCordoned) { // "is in service" would contradict its status
		return fmt.Sprintf("node %s has the state %s and the policy %s", n.Title(), n.State, n.Policy)
	}
	is := n.State.Describe()
	if n.Held != "" {
		is = is + " but held"
	}
	return fmt.Sprintf("node %s is %s (policy %s)", n.Title(), is, n.Policy)
}

// describeAgent returns the facts about the node that affect its disks and placements.
func (k *FleetInput) describeAgent() (is []string) {
	n := &k.Node
	title := n.Title()
	if n.Policy != api.PolicyInService || n.State != api.NodeInService {
		is = append(is, nodeStatus(n))
	}
	if n.Expunged != nil {
		is = append(is, fmt.Sprintf("it was expunged by %s at %s: %s; %s", n.Expunged.By, n.Expunged.At.UTC().Format(time.RFC3339), n.Expunged.Reason, FenceEvidence(n.Fence)))
	}
	if n.State == api.NodeDecommissioned {
		return is
	}
	switch l := n.Link; {
	case n.Held != "" && k.Disk == nil && k.Placed == nil:
		is = append(is, "node "+title+" is "+Held(n.Held))
	case n.Held != "":
		is = append(is, "node "+title+" is "+Held(n.Held)+"; to restore or remove it, see muster machine explain "+n.Ref())
	case k.Power.State == api.PowerOff && (l == nil || !l.Linked): // a connection is newer evidence
		is = append(is, fmt.Sprintf("the machine of node %s is powered off (its BMC was read at %s); to start it, run muster machine power on %s", title, k.Power.ObservedAt.UTC().Format(time.RFC3339), n.Ref()))
	case n.ImageProblem() != "":
		is = append(is, "node "+title+": "+n.ImageProblem())
	case n.SendsOnlyHeartbeats():
		is = append(is, fmt.Sprintf("the agent on node %s sends only heartbeats (the last at %s), and applies no declarations", title, n.LastSeen.UTC().Format(time.RFC3339)))
	case l == nil:
		is = append(is, fmt.Sprintf("the agent on node %s has never connected", title))
	case !l.Linked:
		is = append(is, fmt.Sprintf("the agent on node %s is disconnected (last connected at %s); muster never assumes that a node is permanently lost, so reconnect it or expunge it", title, l.LastLinked.UTC().Format(time.RFC3339)))
	case k.Unapplied:
		is = append(is, fmt.Sprintf("the agent on node %s is connected, but has not applied its newest configuration", title))
	default:
		is = append(is, fmt.Sprintf("the agent on node %s is connected", title))
	}
	if k.Reverted != "" {
		is = append(is, "node "+title+": "+k.Reverted)
	}
	if n.DeliveryFailure != nil {
		is = append(is, "node "+title+": "+DeliveryFailure(*n.DeliveryFailure))
	}
	return is
}

func (k *FleetInput) describeNode() (is []string) {
	n := &k.Node
	is = append(is, nodeStatus(n))
	for _, line := range k.describeAgent() {
		if !slices.Contains(is, line) {
			is = append(is, line)
		}
	}
	switch {
	case k.OwnResources == 0:
	case n.State == api.NodeDecommissioned, n.Policy == api.PolicyExpunged:
		is = append(is, "it had its own resources, and some may remain on the machine; for the agent's last report, see muster machine config report "+n.Ref())
	case n.Policy == api.PolicyGracefulRemove:
		is = append(is, "before it is decommissioned, "+OwnRemoval)
	default:
		is = append(is, fmt.Sprintf("its own declaration has %s (muster machine config show %s)", api.Count(k.OwnResources, "resource"), n.Ref()))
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
		return append(is, "it has no placements")
	}
	return append(is, "placements: "+strings.Join(words, ", "))
}

// diskTitle returns the display name of one of the node's disks.
func (k *FleetInput) diskTitle(id string) string {
	for _, d := range k.Node.Disks {
		if d.ID == id {
			return d.Disk.Name()
		}
	}
	return id
}

func (k *FleetInput) describeDisk() (is []string) {
	d := k.Disk
	if d.State == api.DiskDecommissioned {
		return k.describeFormerDisk()
	}
	is = append(is, fmt.Sprintf("disk %s of node %s is %s (policy %s)", d.Disk.Name(), k.Node.Title(), d.State.Describe(), d.Policy))
	if d.FoundIn != nil {
		is = append(is, Misplaced(*d.FoundIn, "node "+k.Node.Title()))
	}
	if reason := display.WhyUnusable(*d); reason != "" {
		is = append(is, "it is unusable ("+reason+"), and counts as missing")
	} else if d.MissingSince != nil {
		is = append(is, "it is missing: its node has not seen it since "+d.MissingSince.UTC().Format(time.RFC3339))
	} else if d.Health.Failing() {
		is = append(is, "it is failing ("+d.Health.Reason+"), so nothing new is placed on it")
	} else if d.Health.Faulty() {
		is = append(is, "it has a warning ("+d.Health.Reason+"), and is still used")
	}
	if d.Member {
		is = append(is, "it is a member of its node's pool and gets no placements of its own")
	}
	if d.ReplacedBy != "" {
		is = append(is, "disk "+k.diskTitle(d.ReplacedBy)+" is replacing it; it is removed once the agent reports that all data has been copied")
	}
	var names []string
	for _, p := range k.OnDisk {
		if p.Disk == d.ID || p.Transient == d.ID {
			names = append(names, cmp.Or(p.Name, p.ID))
		}
	}
	if len(names) > 0 {
		is = append(is, "placements: "+strings.Join(names, ", "))
	}
	return append(is, k.describeAgent()...)
}

// describeFormerDisk omits the policy, because a disk that was decommissioned with its
// node always has the policy expunged.
func (k *FleetInput) describeFormerDisk() (is []string) {
	d := k.Disk
	is = append(is, fmt.Sprintf("disk %s of node %s is permanently decommissioned; decommissioning does not erase it", d.Disk.Name(), k.Node.Title()))
	if d.Member {
		is = append(is, "it was a member of its node's pool")
	}
	for _, by := range k.Node.Disks {
		switch {
		case by.ID != d.ReplacedBy:
		case by.Replaces != d.ID && by.Member:
			is = append(is, "disk "+by.Disk.Name()+" replaced it")
		case by.Replaces == d.ID && by.Policy == api.DiskPolicyInService:
			is = append(is, "disk "+by.Disk.Name()+" will replace it; the agent has not confirmed the replacement yet")
		}
	}
	return append(is, k.describeAgent()...)
}
