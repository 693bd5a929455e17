package explain

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// A Known is everything that is known of one thing of the fleet.
type Known struct {
	Node      api.NodeDetail        // that it is, or is on
	Disk      *api.NodeDisk         // of a disk
	OnDisk    []api.PlacementRecord // what has not ended on its node
	Placed    *api.PlacementDetail  // of a placement
	Wanted    int64                 // the version of its module that is wanted; 0: none
	TakenBack int64                 // the generation that stands, if the node's host has taken that back
	Target    api.BlueprintTarget
	Dry       api.PlanReport       // of a plan made now
	Last      *api.PlanRun         // the last that was made in earnest; nil: none
	Why       *api.ExplainedChange // the newest that was done about it
}

// Fleet explains a node, a disk or a placement.
func Fleet(k Known) api.Explanation {
	var x api.Explanation
	var about func(l api.PlanLine) bool
	switch {
	case k.Placed != nil:
		x = api.Explanation{Kind: api.SubjectPlacement, ID: k.Placed.ID, Title: cmp.Or(k.Placed.Name, k.Placed.ID), Status: k.placement()}
		about = func(l api.PlanLine) bool {
			return l.Placement == x.ID || l.Placement == "" && l.Module == k.Placed.Module && (l.Node == "" || l.Node == k.Node.ID)
		}
	case k.Disk != nil:
		x = api.Explanation{Kind: api.SubjectDisk, ID: k.Disk.ID, Title: k.Disk.Title(), Status: k.disk()}
		about = func(l api.PlanLine) bool { return l.Disk == x.ID }
	default:
		x = api.Explanation{Kind: api.SubjectNode, ID: k.Node.ID, Title: cmp.Or(k.Node.Hostname, k.Node.ID), Status: k.node()}
		about = func(l api.PlanLine) bool { return l.Node == x.ID }
	}
	if !k.Target.Planning {
		x.Status = append(x.Status, fmt.Sprintf("planning was stopped by %s: %s; what comes next comes only once it goes on (muster blueprint enable)", k.Target.SetBy, k.Target.Reason))
	}
	x.LastChange = k.Why
	if k.Last != nil {
		x.Status = append(x.Status, k.planned())
		k.Dry.Waits = slices.Concat(k.Dry.Waits, Unsaid(k.Last.Report.Waits, k.Dry.Waits))
		k.Dry.Refused = slices.Concat(k.Dry.Refused, Unsaid(k.Last.Report.Refused, k.Dry.Refused))
	}
	x.Next, x.Waits, x.Refused, x.Notes = Lines(k.Dry.Done, about), Lines(k.Dry.Waits, about), Lines(k.Dry.Refused, about), Lines(k.Dry.Notes, about)
	if slices.ContainsFunc(k.Node.Commands, func(o api.NodeCommand) bool { return o.Kind == api.CommandRetire }) {
		x.Waits = append(x.Waits, api.PlanLine{Node: k.Node.ID, Text: fmt.Sprintf(
			"node %s leaves once its host has given everything up, and said so (muster node report %s); one that never does is expunged", k.Node.Title(), k.Node.ID)})
	}
	if k.unlinked() && k.Node.ImageProblem() == "" {
		x.Waits = append(x.Waits, api.PlanLine{Node: k.Node.ID, Text: k.firstLink()})
	}
	return x
}

// unlinked: its host never spoke with the control plane, and still may.
func (k *Known) unlinked() bool {
	return k.Node.Link == nil && k.Node.Held == "" && k.Node.State != api.NodeDecommissioned && k.Node.Policy != api.PolicyExpunged
}

// firstLink says what a node waits for that never spoke, and what can be done.
func (k *Known) firstLink() string {
	n := &k.Node
	return fmt.Sprintf("node %s waits for its host's first link; until then nothing is known of what it holds, and it is told nothing: see that muster-host runs there and reaches the control plane, and how far its registration is (muster registration show %s); a machine that never comes is expunged (muster node expunge %s)",
		n.Title(), n.ServerUUID, n.ID)
}

func (k *Known) planned() string {
	result := "nothing was to be changed"
	if id := k.Last.Report.Blueprint; id != "" {
		result = "blueprint " + api.ShortID(id) + " was made"
	}
	return fmt.Sprintf("the fleet was planned last at %s: %s", k.Last.At.UTC().Format(time.RFC3339), result)
}

// Unsaid are the lines that are not among others.
func Unsaid(all, said []api.PlanLine) []api.PlanLine {
	return Lines(all, func(l api.PlanLine) bool { return !slices.Contains(said, l) })
}

// Lines are those of a report that speak of something.
func Lines(all []api.PlanLine, about func(api.PlanLine) bool) (found []api.PlanLine) {
	for _, l := range all {
		if about(l) {
			found = append(found, l)
		}
	}
	return found
}

func (k *Known) placement() (is []string) {
	p := k.Placed
	name := cmp.Or(p.Name, p.ID)
	is = append(is, fmt.Sprintf("%s is %s since %s, on node %s", name, p.State, p.ChangedAt.UTC().Format(time.RFC3339), k.Node.Title()))
	is = append(is, Target(p.Target))
	switch {
	case p.State == api.PlacementRemoved || p.State == api.PlacementLost:
	case k.Wanted == 0:
		is = append(is, fmt.Sprintf("it has version %d of module %s, of which no version is wanted: it leaves", p.Version, p.Module))
	case k.Wanted != p.Version:
		is = append(is, fmt.Sprintf("it has version %d of module %s, and version %d is wanted", p.Version, p.Module, k.Wanted))
	default:
		is = append(is, fmt.Sprintf("it has version %d of module %s, which is wanted", p.Version, p.Module))
	}
	if h := p.Health; h != nil {
		is = append(is, "its host "+Health(*h))
	}
	for _, c := range p.Hooks {
		is = append(is, Hook(c))
	}
	return append(is, k.host()...)
}

// Target is what the target says of a placement; nil: nothing.
func Target(p *api.BlueprintPlacement) string {
	switch {
	case p == nil:
		return "the target does not know it any more: it has ended, and everything of it was cleaned up after"
	case p.Held:
		return "its room is kept, and its node is not told of it yet"
	case p.Declared():
		return fmt.Sprintf("its node is told of it since generation %d", p.Since)
	case p.Gone():
		return "nothing of it is left on its node"
	}
	return fmt.Sprintf("its node is told of it no longer as of generation %d, and has not said yet that nothing of it is left", p.AsOf)
}

// Health is what a host sees of a placement, and since when.
func Health(h api.PlacementHealth) string {
	since := h.Since.UTC().Format(time.RFC3339)
	switch {
	case !h.Healthy:
		return fmt.Sprintf("has not found it up since %s: %s", since, cmp.Or(h.Reason, "it does not answer"))
	case !h.CaughtUp:
		return fmt.Sprintf("finds it up since %s, and it has not caught up: %s", since, cmp.Or(h.Reason, "it says so"))
	}
	return "finds it up since " + since
}

// Hook is what became of the call of a webhook.
func Hook(c api.HookCall) string {
	said := fmt.Sprintf("%s is told that it is lost (call %s), ", c.Receiver, c.ID)
	tries := api.Times(c.Attempts)
	switch {
	case c.State == api.HookDone:
		return said + fmt.Sprintf("and took it at %s, called %s", c.DoneAt.UTC().Format(time.RFC3339), tries)
	case c.State == api.HookGivenUp:
		return said + fmt.Sprintf("and was given up, called %s: %s; tell it by hand", tries, c.Error)
	case c.Attempts == 0:
		return said + "and is called next"
	}
	return said + fmt.Sprintf("called %s: %s; it is called again at %s", tries, cmp.Or(c.Error, "it has not answered yet"), c.RetryAt.UTC().Format(time.RFC3339))
}

// Untold is what keeps a node from being told what the target says of it.
func Untold(u api.DeliveryFailure) string {
	return fmt.Sprintf("it could not be told generation %d, tried %s: %s; it is tried again at %s", u.Generation, api.Times(u.Attempts), u.Error, u.RetryAt.UTC().Format(time.RFC3339))
}

// Held is what it means for a node that its registration is not approved.
func Held(s api.RegistrationState) string {
	return fmt.Sprintf("held, since its registration is %s: it is told nothing, and what runs there is left running and counts as unavailable", s)
}

// GivesUp is what a graceful removal does to a node that was declared by hand.
const GivesUp = "what was declared by hand is removed from the machine: what its host made goes, services are stopped, adopted files get their originals back, packages stay"

// standing is what is true of a node, and what is wanted.
func standing(n *api.NodeDetail) string {
	if n.State == api.NodeDecommissioned && n.Expunged == nil {
		how := "it left in good order"
		if n.Policy == api.PolicyExpunged { // as after a deletion, a factory reset or a readmission
			how = "no tombstone of it keeps its machine out"
		}
		return fmt.Sprintf("node %s is decommissioned for good: %s (muster explain machine %s)", n.Title(), how, n.ServerUUID)
	}
	is := n.State.Describe()
	if n.Held != "" {
		is = "held (else " + is + ")"
	}
	return fmt.Sprintf("node %s is %s, and %s", n.Title(), is, n.Policy.Describe())
}

// host says what of the node matters to what is on it.
func (k *Known) host() (is []string) {
	n := &k.Node
	title := n.Title()
	if n.Policy != api.PolicyInService || n.State != api.NodeInService {
		is = append(is, standing(n))
	}
	if n.Expunged != nil {
		is = append(is, fmt.Sprintf("it was expunged by %s at %s: %s; that its power is off was not verified", n.Expunged.By, n.Expunged.At.UTC().Format(time.RFC3339), n.Expunged.Reason))
	}
	if n.State == api.NodeDecommissioned {
		return is
	}
	switch l := n.Link; {
	case n.Held != "":
		is = append(is, "node "+title+" is "+Held(n.Held)+"; the ways back and out: muster explain machine "+n.ServerUUID)
	case n.ImageProblem() != "":
		is = append(is, "node "+title+": "+n.ImageProblem())
	case l == nil:
		is = append(is, fmt.Sprintf("the host of node %s was never linked: it hears nothing", title))
	case !l.Linked:
		is = append(is, fmt.Sprintf("the host of node %s is away, and was linked last at %s; muster never decides by itself that a node is gone for good: expunge it, or bring it back", title, l.LastLinked.UTC().Format(time.RFC3339)))
	default:
		is = append(is, fmt.Sprintf("the host of node %s is linked, and holds generation %d", title, l.CurrentGeneration))
	}
	if g := k.TakenBack; g > 0 {
		is = append(is, "node "+title+": "+TakenBack(g))
	}
	if n.DeliveryFailure != nil {
		is = append(is, "node "+title+": "+Untold(*n.DeliveryFailure))
	}
	return is
}

func (k *Known) node() (is []string) {
	n := &k.Node
	is = append(is, standing(n))
	for _, line := range k.host() {
		if !slices.Contains(is, line) {
			is = append(is, line)
		}
	}
	switch {
	case !n.Manual:
	case n.State == api.NodeDecommissioned, n.Policy == api.PolicyExpunged:
		is = append(is, "it was declared by hand, and some of that may still be on the machine; what its host said last: muster node report "+n.ID)
	case n.Policy == api.PolicyGracefulRemove:
		is = append(is, "before it leaves, "+GivesUp)
	default:
		is = append(is, fmt.Sprintf("it is declared by hand, so that nothing is placed on it: muster node hand-over %s", n.ID))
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
		return append(is, "nothing is placed on it")
	}
	return append(is, "placements on it: "+strings.Join(words, ", "))
}

// diskTitle names a disk of the node to people.
func (k *Known) diskTitle(id string) string {
	for _, d := range k.Node.Disks {
		if d.ID == id {
			return d.Title()
		}
	}
	return id
}

func (k *Known) disk() (is []string) {
	d := k.Disk
	if d.State == api.DiskDecommissioned {
		return k.formerDisk()
	}
	is = append(is, fmt.Sprintf("disk %s of node %s is %s, and %s", d.Title(), k.Node.Title(), d.State.Describe(), d.Policy.Describe()))
	if d.Member {
		is = append(is, "it is of its node's pool: nothing is placed on it alone")
	}
	if d.ReplacedBy != "" {
		is = append(is, "disk "+k.diskTitle(d.ReplacedBy)+" takes its place there; it leaves once its host says that the other holds all that it held")
	}
	var names []string
	for _, p := range k.OnDisk {
		if p.Disk == d.ID || p.Transient == d.ID {
			names = append(names, cmp.Or(p.Name, p.ID))
		}
	}
	if len(names) > 0 {
		is = append(is, "on it: "+strings.Join(names, ", "))
	}
	return append(is, k.host()...)
}

// formerDisk leaves the policy out: a disk that ended with its node has the policy
// expunged, however the node left.
func (k *Known) formerDisk() (is []string) {
	d := k.Disk
	is = append(is, fmt.Sprintf("disk %s of node %s is decommissioned for good, which does not erase it", d.Title(), k.Node.Title()))
	if d.Member {
		is = append(is, "it was of its node's pool")
	}
	for _, by := range k.Node.Disks {
		switch {
		case by.ID != d.ReplacedBy:
		case by.Replaces != d.ID && by.Member:
			is = append(is, "disk "+by.Title()+" took its place there")
		case by.Replaces == d.ID && by.Policy == api.DiskPolicyInService:
			is = append(is, "disk "+by.Title()+" is to take its place there; its host has not said yet that it has")
		}
	}
	return append(is, k.host()...)
}
