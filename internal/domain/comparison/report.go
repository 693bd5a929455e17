package comparison

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
)

// shortList joins the first few items.
func shortList(items []string) string {
	const most = 4
	if len(items) > most {
		return fmt.Sprintf("%s and %d more", strings.Join(items[:most], ", "), len(items)-most)
	}
	return strings.Join(items, ", ")
}

func without(all, except []string) []string {
	excepted := make(map[string]bool, len(except))
	for _, s := range except {
		excepted[s] = true
	}
	return slices.DeleteFunc(slices.Clone(all), func(s string) bool { return excepted[s] })
}

func orEmpty(value string) string { return cmp.Or(value, "(empty)") }

// describe returns a sentence such as "39 of 40 machines have 16 DIMMs; r2-n07 has 15". who includes the verb.
// If one machine is meant, the sentence also names the parts that it lacks.
func (f finding) describe(who string, one bool) string {
	t := f.tally
	agree, usual, own := t.values[t.usual].all(), f.name+" "+orEmpty(t.usual), orEmpty(f.value)
	lacks, extra := without(t.places[t.usual].list, f.places), without(f.places, t.places[t.usual].list)
	switch n, err := strconv.Atoi(t.usual); {
	case f.places != nil && err != nil:
		usual, own = f.name+" "+shortList(lacks), shortList(extra)+" instead"
	case f.noun != "":
		usual = api.Count(n, f.noun)
	case f.places != nil:
		usual = t.usual + " " + f.name
	}
	if detail := f.lacks(); one && detail != "" {
		own += " (" + detail + ")"
	}
	verb := "have"
	if agree == 1 {
		verb = "has"
	}
	return fmt.Sprintf("%d of %d machines %s %s; %s %s", agree, t.total.all(), verb, usual, who, own)
}

// lacks names the usual parts that the machine does not have, unless it has others in their stead.
func (f finding) lacks() string {
	usual := f.tally.places[f.tally.usual].list
	if lacks := without(usual, f.places); len(lacks) > 0 && len(without(f.places, usual)) == 0 {
		return "lacks " + shortList(lacks)
	}
	return ""
}

// message describes a finding of the machine.
func (r *result) message(f finding) string {
	switch {
	case f.followsFrom != "":
		return "follows from the difference in " + f.followsFrom
	case f.tally == nil:
		return describeMissing(r.Missing, f.noun) + " from " + r.Name
	}
	return f.describe(r.Name+" has", true)
}

// compared returns a value with the usual one, and the verdict that applies unless it is a finding. t may be nil.
func compared(e *entry, value string, t *tally) api.ComparedProperty {
	p := api.ComparedProperty{Property: e.name, Setting: e.setting, Value: value, Verdict: api.ComparedIgnored}
	if t != nil {
		p.Compared = t.total.all()
	}
	if t.hasUsual() {
		p.Usual, p.UsualCount = t.usual, t.values[t.usual].all()
	}
	switch {
	case e.identifies:
		p.Message = "each machine has its own"
	case t.hasUsual() && value == t.usual && p.UsualCount > 1:
		p.Verdict = api.ComparedSame
	case t.hasUsual() && value != t.usual:
		p.Message = "this value is common too"
	case p.Compared > 2 && !t.hasUsual():
		p.Message = "it varies from machine to machine"
	default:
		p.Verdict, p.Message = api.ComparedUnchecked, "too few machines to compare with"
	}
	return p
}

func (r *result) report(f finding) api.ComparedProperty {
	p := compared(f.entry, f.value, f.tally)
	if p.Verdict, p.Message = r.verdictOf(f), r.message(f); p.Verdict == api.ComparedAccepted {
		p.Acceptance = new(r.Accepted[f.name].Acceptance)
	}
	if f.disappeared {
		p.Detail = describeMissing(r.Missing, f.noun)
	} else {
		p.Detail = f.lacks()
	}
	return p
}

// unread returns what the machine did not report.
func (r *result) unread() []string {
	if r.Parts.unchecked != "" {
		return nil
	}
	all := r.Parts.unread
	has := func(firmware bool) bool {
		return slices.ContainsFunc(r.Lists, func(l List) bool { return (l.Shared.source == BMCFirmware) == firmware })
	}
	if !has(false) {
		all = append(slices.Clip(all), "BIOS settings")
	}
	if !has(true) && r.Parts.byName["BMC firmware"] == nil {
		all = append(slices.Clip(all), "BMC firmware")
	}
	return all
}

// unchecked returns the reason why nothing of the machine was compared, or "".
func (r *result) unchecked() string {
	switch {
	case r.Parts.unchecked != "":
		return r.Parts.unchecked
	case len(r.model.machines) == 1:
		return "it is the only " + r.model.name
	case !r.model.compared[r.Parts]:
		return "too few machines of its model are alike"
	}
	return ""
}

// Machine returns every property of a machine, its differences first.
func (f *Fleet) Machine(uuid string) (c api.MachineComparison, found bool) {
	r := f.machines[uuid]
	if r == nil {
		return c, false
	}
	c = api.MachineComparison{ServerUUID: uuid, Name: r.Name, Model: r.model.name, Unchecked: r.unchecked()}
	if c.Model != "" {
		c.Peers = len(r.model.machines) - 1
	}
	listed := map[string]bool{}
	add := func(p api.ComparedProperty) {
		if !listed[p.Property] {
			c.Properties, listed[p.Property] = append(c.Properties, p), true
		}
	}
	for _, finding := range r.findings {
		add(r.report(finding))
	}
	for _, e := range r.Parts.entries {
		add(compared(e, e.value, r.model.tallies[e.key]))
	}
	for _, name := range r.Parts.idle {
		add(api.ComparedProperty{Property: name, Verdict: api.ComparedUnchecked, Message: "the link is down"})
	}
	for _, name := range r.unread() {
		add(api.ComparedProperty{Property: name, Verdict: api.ComparedUnchecked, Message: "not reported"})
	}
	for _, l := range r.Lists {
		for _, e := range l.Shared.entries {
			value, own := l.Own[e.sourceName]
			if !own {
				value = e.value
			}
			add(compared(e, value, r.model.tallies[e.key]))
		}
	}
	return c, true
}

// Differences describes the differences of a machine that have not been accepted.
func (f *Fleet) Differences(uuid string) (all []string) {
	if r := f.machines[uuid]; r != nil {
		for _, finding := range r.findings {
			if r.verdictOf(finding) == api.ComparedDiffers {
				all = append(all, r.message(finding))
			}
		}
	}
	return all
}

// A Summary is the comparison of one machine in brief.
type Summary struct {
	Verdict api.ComparisonVerdict
	// Message describes its first open difference. It leaves out parts that have disappeared, which are conditions.
	Message string
}

// Summaries returns the summary of each machine, by UUID.
func (f *Fleet) Summaries() map[string]Summary {
	all := make(map[string]Summary, len(f.machines))
	for uuid, r := range f.machines {
		s, open := Summary{Verdict: r.verdict()}, 0
		for _, finding := range r.findings {
			if r.verdictOf(finding) != api.ComparedDiffers || finding.disappeared {
				continue
			}
			if open++; open == 1 {
				s.Message = r.message(finding)
			}
		}
		if open > 1 {
			s.Message += "; " + api.Count(open-1, "more difference")
		}
		all[uuid] = s
	}
	return all
}

func (r *result) verdict() api.ComparisonVerdict {
	for _, v := range []api.ComparisonVerdict{api.ComparedDiffers, api.ComparedAccepted} {
		if slices.ContainsFunc(r.findings, func(f finding) bool { return r.verdictOf(f) == v }) {
			return v
		}
	}
	if !r.model.compared[r.Parts] {
		return api.ComparedUnchecked
	}
	return api.ComparedSame
}

// Models returns the comparison of each model, ordered by name.
func (f *Fleet) Models() []api.ModelComparison {
	all := []api.ModelComparison{}
	for _, m := range f.sortedModels() {
		c := api.ModelComparison{Model: m.name, Unread: map[string]int{}, Differences: m.differences()}
		c.DifferenceTotal = len(c.Differences)
		c.Differences = c.Differences[:min(len(c.Differences), api.MaxModelDifferences)]
		for _, r := range m.machines {
			v := r.vote()
			c.Nodes, c.Waiting = c.Nodes+v.nodes, c.Waiting+v.waiting
			if r.verdict() == api.ComparedDiffers {
				c.Differing++
			}
			for _, what := range r.unread() {
				c.Unread[what]++
			}
		}
		judged := map[string]bool{}
		for k, t := range m.tallies {
			if t.hasUsual() {
				judged[k.name] = true
			}
		}
		c.Compared = len(judged)
		all = append(all, c)
	}
	return all
}

// differences groups the findings by value. Open ones precede accepted ones, those of nodes precede those
// of machines that anyone can invent, and parts precede settings.
func (m *model) differences() (all []api.HardwareDifference) {
	type identity struct {
		key
		value   string
		verdict api.ComparisonVerdict
	}
	type group struct {
		identity
		finding  finding
		machines []*result
		rank     int
	}
	var groups []*group
	byIdentity := map[identity]*group{}
	for _, r := range m.machines {
		for _, f := range r.findings {
			id := identity{f.key, f.value, r.verdictOf(f)}
			if id.verdict == api.ComparedIgnored {
				continue
			}
			if f.tally == nil { // each machine has lost its own parts
				id.given = r.UUID
			}
			if byIdentity[id] == nil {
				byIdentity[id] = &group{identity: id, finding: f}
				groups = append(groups, byIdentity[id])
			}
			byIdentity[id].machines = append(byIdentity[id].machines, r)
		}
	}
	for _, g := range groups {
		slices.SortFunc(g.machines, func(a, b *result) int {
			return cmp.Or(a.vote().waiting-b.vote().waiting, cmp.Compare(a.Name, b.Name), cmp.Compare(a.UUID, b.UUID))
		})
		for _, later := range []bool{g.verdict == api.ComparedAccepted, !g.machines[0].IsNode, g.finding.setting} {
			if g.rank *= 2; later {
				g.rank++
			}
		}
	}
	slices.SortFunc(groups, func(a, b *group) int {
		return cmp.Or(a.rank-b.rank, cmp.Compare(a.name, b.name), cmp.Compare(a.value, b.value),
			cmp.Compare(a.given, b.given))
	})
	for _, g := range groups {
		d := api.HardwareDifference{ComparedProperty: g.machines[0].report(g.finding), MachineTotal: len(g.machines)}
		d.Acceptance = nil
		for _, r := range g.machines[:min(len(g.machines), api.MaxDifferenceMachines)] {
			d.Machines = append(d.Machines, api.DifferingMachine{ServerUUID: r.UUID, Name: r.Name})
		}
		if len(g.machines) > 1 {
			d.Message, d.Detail = g.finding.describe(api.Count(len(g.machines), "machine")+" have", false), ""
		}
		all = append(all, d)
	}
	return all
}
