package api

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// An ImpactPreview is what one disruptive change would do, for all of its targets together.
type ImpactPreview struct {
	// Modules has an entry for each module and trust quorum that is affected.
	Modules []Impact `json:"modules,omitempty"`
	// Nodes has an entry for each node that the change names.
	Nodes []NodeImpact `json:"nodes,omitempty"`
	// Blocked lists the reasons why the operation will wait. It is empty if the operation can finish.
	Blocked []string `json:"blocked,omitempty"`
	// Afterwards lists what will still be wrong or pending when the operation has finished.
	Afterwards []string `json:"afterwards,omitempty"`
	// Notes says how the operation will proceed, where the other fields do not show it.
	Notes []string `json:"notes,omitempty"`
	// Unchecked lists what the preview could not take into account.
	Unchecked []string `json:"unchecked,omitempty"`
}

// Include adds the impacts that must be confirmed. What the preview already knows about the
// placements of their modules is kept.
func (p *ImpactPreview) Include(impacts []Impact) {
	for _, i := range impacts {
		at := slices.IndexFunc(p.Modules, func(o Impact) bool { return o.Module == i.Module })
		if at < 0 {
			p.Modules = append(p.Modules, i)
			continue
		}
		if known := p.Modules[at].Effect; known != nil {
			if i.Effect == nil && i.Total == 0 { // it names only data
				i.Total, i.Ended, i.Nodes = p.Modules[at].Total, p.Modules[at].Ended, p.Modules[at].Nodes
			}
			i.Effect = known
		}
		p.Modules[at] = i
	}
}

// IncludeNew is Include for the impacts that p does not warn of already. They may be those of
// one target each, while p is about all targets together.
func (p *ImpactPreview) IncludeNew(impacts []Impact) {
	p.Include(slices.DeleteFunc(slices.Clone(impacts), func(g Impact) bool {
		return slices.ContainsFunc(p.Modules, func(i Impact) bool {
			return i.Module == g.Module && i.IsHarmful() && (i.AbandonsData || !g.AbandonsData)
		})
	}))
}

// A NodeImpact is what a change means for one node.
type NodeImpact struct {
	ID   string `json:"node_id"`
	Name string `json:"name"`
	// Alive is set if the change treats the node as lost, although its agent is connected.
	Alive bool `json:"alive,omitempty"`
	// Boot is set if the node may be rebooted or switched off.
	Boot *BootOutlook `json:"boot,omitempty"`
	// Removed, Changed and Added list the node's resources that the change affects.
	Removed []resource.Ref `json:"removed,omitempty"`
	Changed []resource.Ref `json:"changed,omitempty"`
	Added   []resource.Ref `json:"added,omitempty"`
	// Stopped, Restarted and Kept say what happens to the services, containers and virtual machines
	// of the node's own declaration. No disruption budget covers them.
	Stopped   []resource.Ref `json:"stopped,omitempty"`
	Restarted []resource.Ref `json:"restarted,omitempty"`
	Kept      []resource.Ref `json:"kept,omitempty"`
	// Lost lists what a reboot would stop for good; see Services.Losses.
	Lost []string `json:"lost,omitempty"`
	// Other lists other effects, as in "run the pending command reboot".
	Other []string `json:"other,omitempty"`
}

// A BootOutlook says whether a node would come back from a reboot.
type BootOutlook struct {
	Boots  Certainty `json:"boots" enum:"yes,no,unknown"`
	Reason string    `json:"reason"`
}

// A Certainty is an answer that may be unknown.
type Certainty string

const (
	CertaintyYes     Certainty = "yes"
	CertaintyNo      Certainty = "no"
	CertaintyUnknown Certainty = "unknown"
)

// An Impact is what a change would do to one module. If it leaves the module matching no node,
// ends most of its placements, removes host configuration, abandons data, or interrupts placements
// outside the disruption budget, the change is refused unless the request confirms it by naming the module.
type Impact struct {
	// Module is the module's name, or QuorumImpactPrefix and the name of a trust quorum that would
	// have too few members to unlock. Total, Ended and Effect then count members. The impact
	// of an expunge, which has Ended set, is only a warning. For the data in a node's own declaration, it is
	// OwnImpactPrefix and the node's name. For nodes that join the recurring patch, it is PatchImpact.
	Module string `json:"module"`
	// MatchesNoNode is set if no node has the labels that the module requires.
	MatchesNoNode bool `json:"matches_no_node,omitempty"`
	// Ended of the module's Total placements would end without a replacement.
	Ended int `json:"ended"`
	Total int `json:"total"`
	// Nodes names the nodes that would lose a placement. It is empty for a scale-down,
	// where the planner chooses them later.
	Nodes []string `json:"nodes,omitempty" limited:"node names"`
	// HostConfiguration is set if the ended placements are the configuration of nodes that stay in
	// the fleet, such as their accounts or firewall.
	HostConfiguration bool `json:"host_configuration,omitempty"`
	// AbandonsData is set if the ended placements hold data. The data is not erased,
	// but nothing uses it any more.
	AbandonsData bool `json:"abandons_data,omitempty"`
	// Data names that data where it is known. It includes replicas whose replacements start empty.
	Data []PlacementData `json:"data,omitempty"`
	// OwnData lists a node's own resources whose data would be lost.
	OwnData []resource.Ref `json:"own_data,omitempty"`
	// Drops names data that the new version no longer has, or marks as disposable.
	Drops string `json:"drops,omitempty"`
	// Patch is set for PatchImpact, and lists only the nodes that join.
	Patch *RecurringPatch `json:"patch,omitempty"`
	// Effect is nil if only the placement rules were compared.
	Effect *Effect `json:"effect,omitempty" limited:"node names"`
}

// QuorumImpactPrefix marks the Impact on a trust quorum.
const QuorumImpactPrefix = "quorum/"

// OwnImpactPrefix marks the Impact on a node's own declaration.
const OwnImpactPrefix = "own/"

// PatchImpact names the Impact of labels that add nodes to the recurring patch.
const PatchImpact = "patch/recurring"

// ImpactKind returns what kind of object an Impact with this Module gives up the data of.
func ImpactKind(name string) string {
	if strings.HasPrefix(name, OwnImpactPrefix) {
		return "declaration"
	}
	return "module"
}

// An Effect is what happens to the placements of one module, besides those that end. The lists
// name the node of each placement.
type Effect struct {
	Stops     []string     `json:"stops,omitempty"` // they keep their place and their data
	Restarts  []string     `json:"restarts,omitempty"`
	Moves     []ImpactMove `json:"moves,omitempty"`
	Starts    []string     `json:"starts,omitempty"`    // new ones, without the data of any that ended
	Waits     []string     `json:"waits,omitempty"`     // they have to stop or leave, but cannot yet
	Unmanaged []string     `json:"unmanaged,omitempty"` // they keep running, but get no updates
	Kept      []string     `json:"kept,omitempty"`      // they keep running on a drained node, but are not available

	// Interrupted placements restart, stop or lose a credential outside the disruption budget.
	Interrupted int `json:"interrupted,omitempty"`
	// Available placements are healthy and remain in service.
	Available int `json:"available"`
	Minimum   int `json:"minimum"`
	// HeldBack is set if a reboot has to wait until more placements are available, to keep the minimum.
	HeldBack bool `json:"held_back,omitempty"`
	// StaysStopped is set if the placements in Stops stay stopped until an operator starts them.
	StaysStopped bool `json:"stays_stopped,omitempty"`
	// Estimate is set if a rollout restarts or replaces placements.
	Estimate *Estimate `json:"estimate,omitempty"`

	// LastCopy is set if placements with data end, and no other is known to have it.
	// CopiesUnchecked is set instead if others remain, but the module cannot show that they have it.
	LastCopy        bool `json:"last_copy,omitempty"`
	CopiesUnchecked bool `json:"copies_unchecked,omitempty"`
}

// An Estimate is how long a module's rollout would take if nothing fails. It lacks the time that
// the placements need to start, which adds to every batch.
type Estimate struct {
	Seconds   int64 `json:"seconds"`
	Batches   int   `json:"batches"`    // the canary is one of them
	BatchSize int   `json:"batch_size"` // of the largest
	// Reason says why a module's defaults allow only one placement at a time, as in "it holds data".
	Reason string `json:"reason,omitempty"`
}

// An ImpactMove names the two nodes of a move. To is empty if the planner chooses it later.
type ImpactMove struct {
	From string `json:"from"`
	To   string `json:"to,omitempty"`
}

// IsHarmful reports whether the impact deserves a warning.
func (i Impact) IsHarmful() bool {
	e := i.Effect
	return e == nil || i.MatchesNoNode || i.AbandonsData || len(i.Data) > 0 || 2*i.Ended > i.Total || i.HostConfiguration ||
		e.Interrupted > 0 || e.LastCopy || e.CopiesUnchecked || strings.HasPrefix(i.Module, QuorumImpactPrefix)
}

// String describes the impact in one sentence.
func (i Impact) String() string {
	if name, isQuorum := strings.CutPrefix(i.Module, QuorumImpactPrefix); isQuorum && i.Effect != nil {
		return i.describeQuorum(name)
	}
	if i.Patch != nil {
		return "the recurring patch would " + i.Patch.schedule() + ", also on " + JoinNames(i.Nodes) + "; " + RecurringPatchWarning
	}
	if len(i.OwnData) > 0 {
		return "declaration " + i.Module + " would lose the data in " + JoinList(i.OwnData) + "; muster knows of no other copy"
	}
	var effects []string
	if i.MatchesNoNode {
		effects = append(effects, "match no node")
	}
	o := cmp.Or(i.Effect, &Effect{})
	if o.Interrupted > 0 {
		effects = append(effects, fmt.Sprintf("have %d of %s interrupted at once, outside the disruption budget (%d left available, minimum %d)",
			o.Interrupted, Count(i.Total, "placement"), o.Available, o.Minimum))
	}
	if i.Ended > 0 {
		loss := fmt.Sprintf("lose %d of %s", i.Ended, Count(i.Total, "placement"))
		if len(i.Nodes) > 0 {
			loss += " (on " + JoinNames(i.Nodes) + ")"
		}
		effects = append(effects, loss)
	}
	if i.Drops != "" {
		effects = append(effects, "no longer keep "+i.Drops)
	}
	if len(i.Data) > 0 {
		effects = append(effects, "abandon the data of "+ListData(i.Data))
	} else if i.AbandonsData {
		effects = append(effects, "abandon the data there")
	}
	sentence := "module " + i.Module + " would " + strings.Join(effects, " and ")
	switch {
	case o.LastCopy:
		sentence += "; this gives up the LAST COPY of its data"
	case o.CopiesUnchecked:
		sentence += "; this may give up the last copy of its data, because nothing shows that other placements have it"
	}
	return sentence
}

// JoinNames lists the first few names, and counts the rest.
func JoinNames(names []string) string {
	const limit = 5
	if len(names) > limit {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:limit], ", "), len(names)-limit)
	}
	return strings.Join(names, ", ")
}

func (i Impact) describeQuorum(name string) string {
	o := i.Effect
	if i.Ended == 0 {
		return fmt.Sprintf("quorum %s would have %d of %s available, and needs %d to unlock disks", name, o.Available, Count(i.Total, "member"), o.Minimum)
	}
	effect := "a member that restarts would need the recovery key"
	if o.Available >= o.Minimum {
		effect = "it would have no margin for another failure"
	} else if i.Total-i.Ended >= o.Minimum {
		effect += ", unless absent members return"
	}
	return fmt.Sprintf("quorum %s would have %s available, and needs %d to unlock disks: %s", name, Count(o.Available, "member"), o.Minimum, effect)
}

// TypeUnconfirmed is the problem type of a change that was refused because of its
// impact.
const TypeUnconfirmed = "urn:muster:problem:unconfirmed"

// Unconfirmed returns the CodeConflict problem that refuses a change with the given
// impacts.
// field names the part of the request that confirms them.
func Unconfirmed(field string, impacts []Impact) *Problem {
	sentences := make([]string, len(impacts))
	for k, i := range impacts {
		sentences[k] = i.String()
	}
	p := Problemf(CodeConflict, `nothing was changed: %s; to proceed, repeat the request with each module's name in %q`, strings.Join(sentences, "; "), field)
	p.Type, p.Impacts = TypeUnconfirmed, impacts
	return p
}

// ImpactsOf returns the impacts for which a change was refused, or nil for any other
// error.
func ImpactsOf(err error) []Impact {
	if p := new(Problem); errors.As(err, &p) {
		return p.Impacts
	}
	return nil
}
