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

// Include adds the given impacts, which are those that the user must confirm, to p.Modules. If
// p.Modules already has an entry for the same module, the given impact replaces that entry, and
// takes over the entry's Effect if it has one.
func (p *ImpactPreview) Include(impacts []Impact) {
	for _, impact := range impacts {
		at := slices.IndexFunc(p.Modules, func(known Impact) bool { return known.Module == impact.Module })
		if at < 0 {
			p.Modules = append(p.Modules, impact)
			continue
		}
		if known := p.Modules[at]; known.Effect != nil {
			// An impact with neither an Effect nor a Total only lists abandoned data. Keep the
			// counts of placements and the nodes from the existing entry.
			if impact.Effect == nil && impact.Total == 0 {
				impact.Total = known.Total
				impact.Ended = known.Ended
				impact.Nodes = known.Nodes
			}
			impact.Effect = known.Effect
		}
		p.Modules[at] = impact
	}
}

// IncludeNew is like Include, but skips each impact whose module p already warns about. The given
// impacts may each describe a single target of the change, and must not replace an entry that
// describes all targets together. An impact with AbandonsData set is still included if p's entry for
// that module does not have AbandonsData set.
func (p *ImpactPreview) IncludeNew(impacts []Impact) {
	isWarnedOf := func(impact Impact) bool {
		return slices.ContainsFunc(p.Modules, func(known Impact) bool {
			addsDataLoss := impact.AbandonsData && !known.AbandonsData
			return known.Module == impact.Module && known.IsHarmful() && !addsDataLoss
		})
	}
	p.Include(slices.DeleteFunc(slices.Clone(impacts), isWarnedOf))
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
	// that are declared directly on the node, not by a module. No disruption budget covers them.
	Stopped   []resource.Ref `json:"stopped,omitempty"`
	Restarted []resource.Ref `json:"restarted,omitempty"`
	Kept      []resource.Ref `json:"kept,omitempty"`
	// Lost lists the services and workloads that would not start again after a reboot; see
	// Services.Losses.
	Lost []string `json:"lost,omitempty"`
	// Leftovers names the old kernels that a patch would remove, or the old roots that an image upgrade would.
	Leftovers Leftovers `json:"leftovers,omitzero"`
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

// An Impact is what a change would do to one module. A change is refused, unless the request
// confirms it by naming the module, if it would leave the module matching no node, end most of its
// placements, remove host configuration, abandon data, or interrupt placements outside the
// disruption budget.
type Impact struct {
	// Module is the module's name, or one of these:
	//   - QuorumImpactPrefix and the name of a trust quorum that would have too few members to unlock
	//     disks. Total, Ended and Effect then count members. Ended is set for an expunge, whose impact
	//     on a quorum is only a warning.
	//   - OwnImpactPrefix and a node's name, for the data in the resources that are declared directly
	//     on that node, not by a module.
	//   - PatchImpact, for nodes that would begin to get automatic package updates (RecurringPatch).
	Module string `json:"module"`
	// MatchesNoNode is set if no node has the labels that the module requires.
	MatchesNoNode bool `json:"matches_no_node,omitempty"`
	// BlockingMinimum is the module's place.minimum, if that is so high that no placement could restart for
	// the new version. Otherwise it is 0.
	BlockingMinimum int `json:"blocking_minimum,omitempty"`
	// Ended is the number of placements that would end without a replacement. Total is the number
	// of placements that the module has.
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
	// Data lists the abandoned data by placement, where that is known. It includes the data of
	// replicas whose replacements would start empty.
	Data []PlacementData `json:"data,omitempty"`
	// OwnData lists the resources that are declared directly on a node, not by a module, and whose
	// data would be lost.
	OwnData []resource.Ref `json:"own_data,omitempty"`
	// Drops names an example of the data that the module would stop keeping, for instance because its
	// new version no longer declares that data or marks it as disposable.
	Drops string `json:"drops,omitempty"`
	// Patch is set if Module is PatchImpact. If Nodes is set, it lists only the nodes that would join the recurring
	// patch.
	Patch *RecurringPatch `json:"patch,omitempty"`
	// Effect is nil if the impact was found by comparing placement rules, without running the
	// planner.
	Effect *Effect `json:"effect,omitempty" limited:"node names"`
}

// QuorumImpactPrefix is the prefix of Impact.Module if the impact is on a trust quorum.
const QuorumImpactPrefix = "quorum/"

// OwnImpactPrefix is the prefix of Impact.Module if the impact is on the resources that are declared
// directly on a node, not by a module.
const OwnImpactPrefix = "own/"

// PatchImpact is the value of Impact.Module if a change of labels or of the schedule would make more nodes get
// automatic package updates (see RecurringPatch).
const PatchImpact = "patch/recurring"

// ImpactKind takes a value of Impact.Module, and returns the noun that messages about abandoned data
// use for it: "declaration" if it begins with OwnImpactPrefix, and otherwise "module".
func ImpactKind(name string) string {
	if strings.HasPrefix(name, OwnImpactPrefix) {
		return "declaration"
	}
	return "module"
}

// An Effect is what would happen to the placements of one module, apart from the placements that
// end. Each list has one node name for each placement.
type Effect struct {
	Stops     []string     `json:"stops,omitempty"` // placements that stop, and keep their node and their data
	Restarts  []string     `json:"restarts,omitempty"`
	Changes   []string     `json:"changes,omitempty"` // placements that a rollout updates without restarting a workload
	Moves     []ImpactMove `json:"moves,omitempty"`
	Starts    []string     `json:"starts,omitempty"`    // new placements, which get no data from those that ended
	Waits     []string     `json:"waits,omitempty"`     // placements that have to stop or leave, but cannot yet
	Unmanaged []string     `json:"unmanaged,omitempty"` // placements that keep running, but get no updates
	Kept      []string     `json:"kept,omitempty"`      // placements that keep running on a drained node, but are not available

	// Interrupted counts the placements that restart, stop or lose a credential outside the
	// disruption budget.
	Interrupted int `json:"interrupted,omitempty"`
	// Available counts the placements that are healthy and remain in service. Minimum is the number
	// of placements that must stay available.
	Available int `json:"available"`
	Minimum   int `json:"minimum"`
	// HeldBack is set if a reboot has to wait for more placements to become available, because the
	// module would otherwise fall below Minimum.
	HeldBack bool `json:"held_back,omitempty"`
	// StaysStopped is set if the placements in Stops stay stopped until an operator starts them.
	StaysStopped bool `json:"stays_stopped,omitempty"`
	// Estimate is set if a rollout restarts or replaces placements.
	Estimate *Estimate `json:"estimate,omitempty"`

	// LastCopy is set if placements with data end, and no other placement is known to have that
	// data. CopiesUnchecked is set instead if other placements remain, but the module cannot show
	// that they have the data.
	LastCopy        bool `json:"last_copy,omitempty"`
	CopiesUnchecked bool `json:"copies_unchecked,omitempty"`
}

// An Estimate is how long a module's rollout would take if nothing fails. It does not include the
// time that the placements need to start, which adds to every batch.
type Estimate struct {
	Seconds   int64 `json:"seconds"`
	Batches   int   `json:"batches"`    // including the canary, which is updated first
	BatchSize int   `json:"batch_size"` // number of placements in the largest batch
	// Reason says why a module's defaults allow only one placement at a time, as in "it holds data".
	Reason string `json:"reason,omitempty"`
}

// An ImpactMove names the node that a placement would leave, and the node that it would move to. To
// is empty if the planner chooses that node later.
type ImpactMove struct {
	From string `json:"from"`
	To   string `json:"to,omitempty"`
}

// IsHarmful reports whether the impact deserves a warning.
func (i Impact) IsHarmful() bool {
	e := i.Effect
	if e == nil || strings.HasPrefix(i.Module, QuorumImpactPrefix) {
		return true
	}
	endsMostPlacements := 2*i.Ended > i.Total
	removesWork := i.MatchesNoNode || endsMostPlacements || i.HostConfiguration
	givesUpData := i.AbandonsData || len(i.Data) > 0
	risksLastCopy := e.LastCopy || e.CopiesUnchecked
	harmsData := givesUpData || risksLastCopy
	strainsBudget := e.Interrupted > 0 || i.BlockingMinimum > 0
	return removesWork || harmsData || strainsBudget
}

// String describes the impact in one sentence.
func (i Impact) String() string {
	if name, isQuorum := strings.CutPrefix(i.Module, QuorumImpactPrefix); isQuorum && i.Effect != nil {
		return i.describeQuorum(name)
	}
	if i.Patch != nil && len(i.Nodes) == 0 { // the schedule has changed, and not the labels of some nodes
		return "muster would " + i.Patch.Action() + "; " + RecurringPatchWarning
	}
	if i.Patch != nil {
		return "the recurring patch would " + i.Patch.schedule() + ", also on " + JoinNames(i.Nodes) + "; " +
			RecurringPatchWarning
	}
	if len(i.OwnData) > 0 {
		return "declaration " + i.Module + " would lose the data in " + JoinList(i.OwnData) + "; muster knows of no other copy"
	}

	// Each phrase completes "module NAME would".
	var phrases []string
	if i.MatchesNoNode {
		phrases = append(phrases, "match no node")
	}
	effect := cmp.Or(i.Effect, &Effect{})
	if effect.Interrupted > 0 {
		phrases = append(phrases, fmt.Sprintf(
			"have %d of %s interrupted at once, outside the disruption budget (%d left available, minimum %d)",
			effect.Interrupted, Count(i.Total, "placement"), effect.Available, effect.Minimum))
	}
	if i.Ended > 0 {
		loss := fmt.Sprintf("lose %d of %s", i.Ended, Count(i.Total, "placement"))
		if len(i.Nodes) > 0 {
			loss += " (on " + JoinNames(i.Nodes) + ")"
		}
		phrases = append(phrases, loss)
	}
	if i.Drops != "" {
		phrases = append(phrases, "no longer keep "+i.Drops)
	}
	if len(i.Data) > 0 {
		phrases = append(phrases, "abandon the data of "+ListData(i.Data))
	} else if i.AbandonsData {
		phrases = append(phrases, "abandon the data there")
	}
	if i.BlockingMinimum > 0 {
		phrases = append(phrases, fmt.Sprintf("stall in its rollout, because its minimum of %d lets no placement restart "+
			"(lower place.minimum, add a node, or force the rollout with muster rollout resume %s --force)", i.BlockingMinimum, i.Module))
	}

	sentence := "module " + i.Module + " would " + strings.Join(phrases, " and ")
	switch {
	case effect.LastCopy:
		sentence += "; this gives up the LAST COPY of its data"
	case effect.CopiesUnchecked:
		sentence += "; this may give up the last copy of its data, because nothing shows that other placements have it"
	}
	return sentence
}

// JoinNames joins the first five names with commas, and counts the rest, as in "a, b, c, d, e and 2
// more".
func JoinNames(names []string) string {
	const limit = 5
	if len(names) > limit {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:limit], ", "), len(names)-limit)
	}
	return strings.Join(names, ", ")
}

// describeQuorum describes the impact on the trust quorum with this name. i.Effect must not be nil.
func (i Impact) describeQuorum(name string) string {
	available, needed := i.Effect.Available, i.Effect.Minimum
	if i.Ended == 0 {
		return fmt.Sprintf("quorum %s would have %d of %s available, and needs %d to unlock disks",
			name, available, Count(i.Total, "member"), needed)
	}
	consequence := "a member that restarts would need the recovery key"
	if available >= needed {
		consequence = "it would have no margin for another failure"
	} else if i.Total-i.Ended >= needed {
		consequence += ", unless absent members return"
	}
	return fmt.Sprintf("quorum %s would have %s available, and needs %d to unlock disks: %s",
		name, Count(available, "member"), needed, consequence)
}

// TypeUnconfirmed is the problem type of a change that was refused because of its
// impact.
const TypeUnconfirmed = "urn:muster:problem:unconfirmed"

// Unconfirmed returns the CodeConflict problem that refuses a change with the given impacts. field
// names the part of the request in which the caller can confirm them.
func Unconfirmed(field string, impacts []Impact) *Problem {
	sentences := make([]string, len(impacts))
	for i, impact := range impacts {
		sentences[i] = impact.String()
	}
	p := Problemf(CodeConflict, `nothing was changed: %s; to proceed, repeat the request with each module's name in %q`,
		strings.Join(sentences, "; "), field)
	p.Type, p.Impacts = TypeUnconfirmed, impacts
	return p
}

// ImpactsOf returns the impacts for which a change was refused, or nil for any other
// error.
func ImpactsOf(err error) []Impact {
	if p, ok := errors.AsType[*Problem](err); ok {
		return p.Impacts
	}
	return nil
}
