package api

import (
	"errors"
	"fmt"
	"strings"
)

// An Impact is the harm that a change would do to one module. A change has an impact if
// it leaves the module matching no node, ends most of its placements, abandons data, or
// interrupts placements outside the disruption budget. Such a change is refused unless
// the request confirms it by naming the module.
type Impact struct {
	// Module is the module's name, or QuorumImpactPrefix and the name of a trust quorum that would
	// have too few members to unlock. Total, Ended and Outage then count members. The impact
	// of an expunge, which has Ended set, is only a warning.
	Module string `json:"module"`
	// MatchesNoNode is set if no node has the labels that the module requires.
	MatchesNoNode bool `json:"matches_no_node,omitempty"`
	// Ended of the module's Total placements would end without a replacement.
	Ended int `json:"ended"`
	Total int `json:"total"`
	// Nodes names the nodes that would lose a placement. It is empty for a scale-down,
	// where the planner chooses them later.
	Nodes []string `json:"nodes,omitempty"`
	// AbandonsData is set if the ended placements hold data. The data is not erased,
	// but nothing uses it any more.
	AbandonsData bool `json:"abandons_data,omitempty"`
	// Data names that data where it is known. It includes replicas whose replacements start empty.
	Data []PlacementData `json:"data,omitempty"`
	// Drops names data that the new version no longer has, or marks as disposable.
	Drops string `json:"drops,omitempty"`
	// Outage is set if the change does not wait for the disruption budget.
	Outage *Outage `json:"outage,omitempty"`
}

// QuorumImpactPrefix marks the Impact on a trust quorum.
const QuorumImpactPrefix = "quorum/"

// An Outage is the immediate effect of overriding the disruption budget on one module.
type Outage struct {
	Interrupted int `json:"interrupted"` // placements that restart, stop or lose a credential
	Available   int `json:"available"`   // healthy placements that are not interrupted
	Minimum     int `json:"minimum"`
}

// String describes the impact in one sentence.
func (i Impact) String() string {
	const maxNames = 5
	if name, isQuorum := strings.CutPrefix(i.Module, QuorumImpactPrefix); isQuorum && i.Outage != nil {
		return i.describeQuorum(name)
	}
	var effects []string
	if i.MatchesNoNode {
		effects = append(effects, "match no node")
	}
	if o := i.Outage; o != nil {
		effects = append(effects, fmt.Sprintf("have %d of %s interrupted at once, outside the disruption budget (%d left available, minimum %d)",
			o.Interrupted, Count(i.Total, "placement"), o.Available, o.Minimum))
	}
	if i.Ended > 0 {
		loss := fmt.Sprintf("lose %d of %s", i.Ended, Count(i.Total, "placement"))
		if n := len(i.Nodes); n > maxNames {
			loss += fmt.Sprintf(" (on %s and %d more)", strings.Join(i.Nodes[:maxNames], ", "), n-maxNames)
		} else if n > 0 {
			loss += " (on " + strings.Join(i.Nodes, ", ") + ")"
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
	return "module " + i.Module + " would " + strings.Join(effects, " and ")
}

func (i Impact) describeQuorum(name string) string {
	o := i.Outage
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
func Unconfirmed(impacts []Impact) *Problem {
	sentences := make([]string, len(impacts))
	for k, i := range impacts {
		sentences[k] = i.String()
	}
	p := Problemf(CodeConflict, `nothing was changed: %s; to proceed, repeat the request with each module's name in "confirm"`, strings.Join(sentences, "; "))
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
