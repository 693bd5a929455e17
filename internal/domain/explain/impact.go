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

// An ImpactText is an impact preview in words, which the CLI and the console lay out.
type ImpactText struct {
	// Header and Rows are a table with a row for each module. It has only the columns that apply.
	Header []string
	Rows   [][]string
	// Warnings and Notes are sentences without a final period.
	Warnings, Notes []string
}

// maxLines limits each list of sentences, which can have one for every node.
const maxLines = 12

// DescribeImpact puts a preview into words.
func DescribeImpact(p api.ImpactPreview) (t ImpactText) {
	var counted []api.Impact
	for _, i := range p.Modules {
		if i.IsHarmful() {
			t.Warnings = append(t.Warnings, i.String())
		}
		e := i.Effect
		if e == nil || strings.HasPrefix(i.Module, api.QuorumImpactPrefix) {
			continue
		}
		switch counted = append(counted, i); {
		case e.Interrupted > 0: // the impact says so itself
		case e.HeldBack:
			t.Warnings = append(t.Warnings, fmt.Sprintf("module %s cannot spare a placement now, "+
				"so its nodes wait to reboot until it can keep its minimum of %d", i.Module, e.Minimum))
		case e.Available < e.Minimum && i.Ended+len(e.Stops)+len(e.Unmanaged)+len(e.Kept) > 0:
			t.Warnings = append(t.Warnings, fmt.Sprintf("module %s would have %d available, below its minimum of %d", i.Module, e.Available, e.Minimum))
		case e.Available == 0 && e.StaysStopped:
			t.Warnings = append(t.Warnings, "module "+i.Module+" would be unavailable until you start it again with muster module start")
		case e.Available == 0 && len(e.Stops) > 0:
			t.Warnings = append(t.Warnings, "module "+i.Module+" would be unavailable until its node returns to service")
		}
	}
	changesResources := slices.ContainsFunc(p.Nodes, func(n api.NodeImpact) bool {
		return len(n.Removed)+len(n.Changed)+len(n.Stopped)+len(n.Restarted)+len(n.Lost)+len(n.Other) > 0
	})
	changesPlacements := slices.ContainsFunc(p.Modules, func(i api.Impact) bool { // or only data that was left behind
		return i.Effect != nil || len(i.Data) == 0 || !i.Data[0].Ended
	})
	if t.addTable(counted); !changesPlacements && !changesResources {
		t.Notes = append(t.Notes, "muster found no placement that would stop, move or end")
	}
	for _, i := range counted {
		if e := i.Effect.Estimate; e != nil {
			t.Notes = append(t.Notes, describeEstimate(i.Module, e))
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

// prefixSome returns the first lines, each with the prefix, and the number of the others.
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

var impactColumns = []struct {
	title string
	cell  func(api.Impact) string
}{
	{"Module", func(i api.Impact) string { return i.Module }},
	{"Stops on", func(i api.Impact) string { return joinRepeated(i.Effect.Stops) }},
	{"Restarts on", func(i api.Impact) string { return joinRepeated(i.Effect.Restarts) }},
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

// describeCopies counts a placement that moves as remaining, even if its end has to be confirmed.
func describeCopies(i api.Impact) string {
	return fmt.Sprintf("%d of %d", max(i.Total-i.Ended, len(i.Effect.Moves)), i.Total)
}

func describeEnded(i api.Impact) string {
	if i.Ended > 0 && len(i.Nodes) == 0 {
		return api.Count(i.Ended, "node") + " that the planner chooses"
	}
	return api.JoinNames(i.Nodes)
}

// joinRepeated lists sorted names, each once with its count.
func joinRepeated(names []string) string {
	var distinct []string
	for len(names) > 0 {
		n := 1
		for n < len(names) && names[n] == names[0] {
			n++
		}
		if distinct = append(distinct, names[0]); n > 1 {
			distinct[len(distinct)-1] += fmt.Sprintf(" (%d)", n)
		}
		names = names[n:]
	}
	return api.JoinNames(distinct)
}

// addNodes adds one sentence for all the nodes of which the same is true.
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
		if len(n.Lost) > 0 { // in full, because confirming gives up each of them
			add(true, "a reboot stops for good: "+api.JoinList(n.Lost))
		}
		for _, effect := range n.Other {
			add(true, effect)
		}
	}
	for _, f := range facts {
		if f.warning { // an operator has to know every one of them
			t.Warnings = append(t.Warnings, strings.Join(names[f], ", ")+": "+f.text)
		} else {
			t.Notes = append(t.Notes, api.JoinNames(names[f])+": "+f.text)
		}
	}
}
