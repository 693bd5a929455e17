package explain

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/display"
)

// An ImpactText describes in words what a change would do (an api.ImpactPreview). The CLI and the
// console each lay it out in their own way.
type ImpactText struct {
	// Header and Rows are a table with a row for each module. It has only the columns that apply.
	Header []string
	Rows   [][]string
	// Warnings and Notes are sentences without a final period.
	Warnings, Notes []string
}

// maxLines limits how many sentences prefixSome shows of a list that may have one for every node.
const maxLines = 12

// DescribeImpact puts the preview of a change into words. shownImpacts lists the impacts that the caller
// displays itself. For their modules, the result omits the warning that the change is harmful.
func DescribeImpact(p api.ImpactPreview, shownImpacts ...api.Impact) (t ImpactText) {
	var counted []api.Impact // the modules that get a row in the table
	for _, impact := range p.Modules {
		isShown := slices.ContainsFunc(shownImpacts, func(other api.Impact) bool { return other.Module == impact.Module })
		if impact.IsHarmful() && !isShown {
			t.Warnings = append(t.Warnings, impact.String())
		}
		effect := impact.Effect
		if effect == nil || strings.HasPrefix(impact.Module, api.QuorumImpactPrefix) {
			continue
		}
		counted = append(counted, impact)
		switch {
		case effect.Interrupted > 0: // the impact's own text already warns of the interruption
		case effect.HeldBack:
			t.Warnings = append(t.Warnings, fmt.Sprintf("module %s cannot spare a placement now, "+
				"so its nodes wait to reboot until it can keep its minimum of %d", impact.Module, effect.Minimum))
		case effect.Available < effect.Minimum && impact.Ended+len(effect.Stops)+len(effect.Unmanaged)+len(effect.Kept) > 0:
			t.Warnings = append(t.Warnings,
				fmt.Sprintf("module %s would have %d available, below its minimum of %d",
					impact.Module, effect.Available, effect.Minimum))
		case effect.Available == 0 && effect.StaysStopped:
			t.Warnings = append(t.Warnings,
				"module "+impact.Module+" would be unavailable until you start it again with muster module start")
		case effect.Available == 0 && len(effect.Stops) > 0:
			t.Warnings = append(t.Warnings, "module "+impact.Module+" would be unavailable until its node returns to service")
		}
	}
	changesResources := slices.ContainsFunc(p.Nodes, func(n api.NodeImpact) bool {
		return len(n.Removed)+len(n.Changed)+len(n.Stopped)+len(n.Restarted)+len(n.Lost)+len(n.Leftovers.Roots)+len(n.Other) > 0
	})
	// An impact changes no placement if it concerns only data that ended placements have left behind.
	changesPlacements := slices.ContainsFunc(p.Modules, func(impact api.Impact) bool {
		return impact.Effect != nil || len(impact.Data) == 0 || !impact.Data[0].Ended
	})
	t.addTable(counted)
	if !changesPlacements && !changesResources {
		t.Notes = append(t.Notes, "muster found no placement that would stop, move or end")
	}
	for _, impact := range counted {
		if estimate := impact.Effect.Estimate; estimate != nil {
			t.Notes = append(t.Notes, describeEstimate(impact.Module, estimate))
		}
	}
	t.addNodes(p.Nodes)
	t.Warnings = slices.Concat(t.Warnings, prefixSome("blocked: ", p.Blocked), prefixSome("afterwards: ", p.Afterwards))
	t.Notes = append(t.Notes, prefixSome("", p.Notes)...)
	for _, what := range p.Unchecked {
		t.Notes = append(t.Notes, "unchecked: "+what)
	}
	return t
}

// prefixSome returns up to maxLines of the lines, each with the prefix. If there are more, it adds a line that
// counts the rest.
func prefixSome(prefix string, lines []string) (shown []string) {
	for i, line := range lines {
		if i == maxLines {
			return append(shown, fmt.Sprintf("%sand %d more", prefix, len(lines)-i))
		}
		shown = append(shown, prefix+line)
	}
	return shown
}

func describeEstimate(module string, e *api.Estimate) string {
	batches := fmt.Sprintf("%d batches of up to %d", e.Batches, e.BatchSize)
	switch {
	case e.Batches == 1:
		batches = "one batch"
	case e.Reason != "":
		batches = "one at a time because " + e.Reason
	case e.BatchSize == 1:
		batches = "one at a time"
	}
	d := time.Duration(e.Seconds) * time.Second
	if d > time.Minute {
		d = d.Round(time.Minute)
	}
	return fmt.Sprintf("duration: about %s for %s (%s), plus start-up time", display.Duration(d), module, batches)
}

// impactColumns lists the possible columns of the impact table.
var impactColumns = []struct {
	title string
	cell  func(api.Impact) string
}{
	{"Module", func(i api.Impact) string { return i.Module }},
	{"Stops on", func(i api.Impact) string { return joinRepeated(i.Effect.Stops) }},
	{"Restarts on", func(i api.Impact) string { return joinRepeated(i.Effect.Restarts) }},
	{"Changes on", func(i api.Impact) string { return joinRepeated(i.Effect.Changes) }},
	{"Moves", describeMoves},
	{"Removed from", describeEnded},
	{"Starts anew on", func(i api.Impact) string { return joinRepeated(i.Effect.Starts) }},
	{"Waits on", func(i api.Impact) string { return joinRepeated(i.Effect.Waits) }},
	{"Unmanaged on", func(i api.Impact) string { return joinRepeated(i.Effect.Unmanaged) }},
	{"Keeps running on", func(i api.Impact) string { return joinRepeated(i.Effect.Kept) }},
	{"Copies left", describeCopies},
	{"Available", func(i api.Impact) string { return strconv.Itoa(i.Effect.Available) }},
	{"Minimum", func(i api.Impact) string { return strconv.Itoa(i.Effect.Minimum) }},
}

// addTable sets the table to one row for each impact. It omits the columns that would be empty in every row.
func (t *ImpactText) addTable(impacts []api.Impact) {
	t.Rows = make([][]string, len(impacts))
	for _, c := range impactColumns {
		if slices.ContainsFunc(impacts, func(i api.Impact) bool { return c.cell(i) != "" }) {
			t.Header = append(t.Header, c.title)
			for k, i := range impacts {
				t.Rows[k] = append(t.Rows[k], c.cell(i))
			}
		}
	}
}

func describeMoves(i api.Impact) string {
	var moves []string
	for _, m := range i.Effect.Moves {
		if m.To == "" {
			moves = append(moves, "from "+m.From)
		} else {
			moves = append(moves, m.From+" to "+m.To)
		}
	}
	return joinRepeated(moves)
}

// describeCopies says how many of a module's placements remain. A placement that moves counts as remaining,
// even if the impact also counts it as ended.
func describeCopies(i api.Impact) string {
	return fmt.Sprintf("%d of %d", max(i.Total-i.Ended, len(i.Effect.Moves)), i.Total)
}

// describeEnded names the nodes from which a module is removed, or counts them if the planner has yet to choose.
func describeEnded(i api.Impact) string {
	if i.Ended > 0 && len(i.Nodes) == 0 {
		return api.Count(i.Ended, "node") + " that the planner chooses"
	}
	return api.JoinNames(i.Nodes)
}

// joinRepeated joins a sorted list of names. A name that is repeated appears once, with its count.
func joinRepeated(names []string) string {
	var distinct []string
	for len(names) > 0 {
		n := 1
		for n < len(names) && names[n] == names[0] {
			n++
		}
		name := names[0]
		if n > 1 {
			name += fmt.Sprintf(" (%d)", n)
		}
		distinct = append(distinct, name)
		names = names[n:]
	}
	return api.JoinNames(distinct)
}

// addNodes adds the warnings and notes about individual nodes. Nodes with the same text share one sentence.
func (t *ImpactText) addNodes(nodes []api.NodeImpact) {
	type fact struct {
		text    string
		warning bool
	}
	var facts []fact
	names := map[fact][]string{}
	for _, n := range nodes {
		add := func(warning bool, text string) {
			f := fact{text, warning}
			if names[f] == nil {
				facts = append(facts, f)
			}
			names[f] = append(names[f], n.Name)
		}
		if n.Alive {
			add(true, "alive and connected; to keep its data and avoid an outage, use muster machine remove instead")
		}
		if b := n.Boot; b != nil {
			add(b.Boots == api.CertaintyNo, fmt.Sprintf("can boot again: %s (%s)", b.Boots, b.Reason))
		}
		for _, c := range []struct {
			verb    string
			refs    []resource.Ref
			warning bool
		}{
			{"removes", n.Removed, true}, {"changes", n.Changed, false}, {"adds", n.Added, false},
			{"stops its own", n.Stopped, true}, {"restarts its own", n.Restarted, true}, {"keeps running its own", n.Kept, false},
		} {
			if len(c.refs) > 0 {
				add(c.warning, c.verb+" "+api.JoinList(c.refs))
			}
		}
		if len(n.Lost) > 0 {
			// The list is not shortened, because the operator's confirmation gives up each of these workloads.
			add(true, "a reboot stops for good: "+api.JoinList(n.Lost))
		}
		if kernels := n.Leftovers.Kernels; len(kernels) > 0 {
			add(false, "before it installs updates, it removes old kernels: "+api.JoinList(kernels))
		}
		for _, root := range n.Leftovers.Roots {
			add(true, "the upgrade deletes the root of an older image, with any files that were left in it: /"+api.PoolName+"/roots/"+root)
		}
		for _, effect := range n.Other {
			add(true, effect)
		}
	}
	for _, f := range facts {
		if f.warning {
			// A warning names all its nodes, whereas a note shortens a long list.
			t.Warnings = append(t.Warnings, strings.Join(names[f], ", ")+": "+f.text)
		} else {
			t.Notes = append(t.Notes, api.JoinNames(names[f])+": "+f.text)
		}
	}
}
