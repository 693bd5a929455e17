package comparison

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
)

// shortList joins the first few items with commas, and counts the rest.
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

// describe returns a sentence such as "39 of 40 machines have 16 DIMMs; r2-n07 has 15". subjectAndVerb
// is the subject and verb of the second half, here "r2-n07 has". If isOneMachine is set, the sentence
// also names the parts that the machine lacks.
func (f finding) describe(subjectAndVerb string, isOneMachine bool) string {
	t := f.tally
	usual := f.name + " " + orEmpty(t.usual)
	own := orEmpty(f.value)
	n, err := strconv.Atoi(t.usual)
	isCount := err == nil
	switch {
	case f.places != nil && !isCount: // the value is a list of slots, so name only those that differ
		usualPlaces := t.places[t.usual].list
		usual = f.name + " " + shortList(without(usualPlaces, f.places))
		own = shortList(without(f.places, usualPlaces)) + " instead"
	case f.noun != "":
		usual = api.Count(n, f.noun)
	case f.places != nil:
		usual = t.usual + " " + f.name
	}
	if detail := f.lacks(); isOneMachine && detail != "" {
		own += " (" + detail + ")"
	}
	agree := t.values[t.usual].all()
	verb := "have"
	if agree == 1 {
		verb = "has"
	}
	return fmt.Sprintf("%d of %d machines %s %s; %s %s", agree, t.total.all(), verb, usual, subjectAndVerb, own)
}

// lacks names the slots or addresses at which other machines have a part and this machine has none.
// It returns "" if there are none, or if the machine has parts in other places instead.
func (f finding) lacks() string {
	usual := f.tally.places[f.tally.usual].list
	if lacks := without(usual, f.places); len(lacks) > 0 && len(without(f.places, usual)) == 0 {
		return "lacks " + shortList(lacks)
	}
	return ""
}

// message returns a sentence about f, which is one of the machine's unusual values.
func (r *result) message(f finding) string {
	switch {
	case f.followsFrom != "":
		return "follows from the difference in " + f.followsFrom
	case f.tally == nil:
		return describeMissing(r.Missing, f.noun) + " from " + r.Name
	}
	return f.describe(r.Name+" has", true)
}

// compared returns a machine's value of property e together with the usual value for the machine's model.
// It sets Verdict and Message as if the value had not been found unusual; for an unusual value, the caller
// overwrites both. t counts the values that the model's machines have for the property, and may be nil.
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

// report converts one of the machine's unusual values to its API form.
func (r *result) report(f finding) api.ComparedProperty {
	p := compared(f.entry, f.value, f.tally)
	p.Verdict, p.Message = r.verdictOf(f), r.message(f)
	if p.Verdict == api.ComparedAccepted {
		p.Acceptance = new(r.Accepted[f.name].Acceptance)
	}
	if f.disappeared {
		p.Detail = describeMissing(r.Missing, f.noun)
	} else {
		p.Detail = f.lacks()
	}
	return p
}

// unread names the kinds of parts, settings and firmware that the machine did not report.
func (r *result) unread() []string {
	if r.Parts.unchecked != "" {
		return nil
	}
	all := r.Parts.unread
	hasSettings := slices.ContainsFunc(r.Lists, func(l List) bool { return l.Shared.source != BMCFirmware })
	hasFirmware := slices.ContainsFunc(r.Lists, func(l List) bool { return l.Shared.source == BMCFirmware })
	if !hasSettings {
		all = append(slices.Clip(all), "BIOS settings")
	}
	if !hasFirmware && r.Parts.byName["BMC firmware"] == nil {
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

// Machine returns every property of the machine with the given UUID, compared with the other machines
// of its model. The properties that differ come first.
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
			listed[p.Property] = true
			c.Properties = append(c.Properties, p)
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

// Differences returns a sentence for each way in which a machine differs from others of its model, except
// for the differences that an admin has accepted as deliberate.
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
	// Message describes the machine's first difference that no admin has accepted, and counts the others.
	// It leaves out parts that have disappeared, because those are reported as hardware faults.
	Message string
}

// Summaries returns the summary of each machine, by UUID.
func (f *Fleet) Summaries() map[string]Summary {
	all := make(map[string]Summary, len(f.machines))
	for uuid, r := range f.machines {
		s := Summary{Verdict: r.verdict()}
		open := 0
		for _, finding := range r.findings {
			if r.verdictOf(finding) != api.ComparedDiffers || finding.disappeared {
				continue
			}
			open++
			if open == 1 {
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

// verdict returns the overall result of comparing the machine with its model. It is ComparedAccepted
// only if the machine has differences and an admin has accepted all that are not ignored.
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
			c.Nodes += v.nodes
			c.Waiting += v.waiting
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

// differences returns the unusual values of the model's machines, with one item for all machines that have
// the same unusual value. The most important items come first.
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
			if f.tally == nil {
				// The finding names the parts that this machine has lost, so it must not share a group.
				// Putting the machine's UUID into the group's key ensures that.
				id.given = r.UUID
			}
			if byIdentity[id] == nil {
				byIdentity[id] = &group{identity: id, finding: f}
				groups = append(groups, byIdentity[id])
			}
			byIdentity[id].machines = append(byIdentity[id].machines, r)
		}
	}

	// Rank the groups. Differences that no admin has accepted come first. Next, nodes precede machines that
	// await approval, because anyone on the boot network can fake such a machine. Last, differences in parts
	// precede differences in settings.
	for _, g := range groups {
		slices.SortFunc(g.machines, func(a, b *result) int {
			return cmp.Or(a.vote().waiting-b.vote().waiting, cmp.Compare(a.Name, b.Name), cmp.Compare(a.UUID, b.UUID))
		})
		if g.verdict == api.ComparedAccepted {
			g.rank += 100
		}
		if !g.machines[0].IsNode {
			g.rank += 10
		}
		if g.finding.setting {
			g.rank++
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
			d.Message = g.finding.describe(api.Count(len(g.machines), "machine")+" have", false)
			d.Detail = ""
		}
		all = append(all, d)
	}
	return all
}
