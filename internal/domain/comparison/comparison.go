// Package comparison finds the machines that differ from others of their model. It needs no
// configuration: the usual value of a property is the one that most machines of the model have.
//
// Machines with equal values share one Set, which is checked for unusual values only once.
// The cost of comparing a machine therefore depends only on the few values that it does not share.
package comparison

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
)

// A Machine is a node, or a machine that awaits approval. Only nodes are trusted.
type Machine struct {
	UUID, Name string
	IsNode     bool
	Parts      *Set // the machine's hardware, from Describe
	Lists      []List
	Accepted   map[string]Accepted // by property
	Missing    []Part              // parts that have disappeared from the machine
}

// A List is a machine's BIOS settings or firmware versions, as either its agent or its BMC reports them.
type List struct {
	Shared *Set              // the values that the machine has in common with others, from NewList
	Own    map[string]string // this machine's values that override Shared, by the name under which they are reported
}

// Accepted is a value that an admin has declared to be deliberate.
type Accepted struct {
	Value string
	api.Acceptance
}

// A Fleet is the result of Compare. It is immutable.
type Fleet struct {
	models   map[string]*model  // by inventory.ModelKey
	machines map[string]*result // by UUID
}

// A model holds the machines of one vendor and product. The model with an empty name holds the machines
// that cannot be compared.
type model struct {
	name     string
	machines []*result
	tallies  map[key]*tally
	compared map[*Set]bool // whether a set has any property for which the model has a usual value
}

// A result is a machine with the unusual values that the comparison found in it.
type result struct {
	*Machine
	model    *model
	findings []finding
}

// A finding is an unusual value of one machine.
type finding struct {
	*entry
	value       string
	tally       *tally // nil if the value is unusual only because parts have disappeared
	followsFrom string // the property whose difference explains this one
	disappeared bool
}

// Compare compares each machine with those of its model. It keeps references to them.
func Compare(machines []Machine) *Fleet {
	f := &Fleet{models: map[string]*model{}, machines: make(map[string]*result, len(machines))}
	results := make([]result, len(machines))
	for i := range machines {
		name, id := machines[i].Parts.model, machines[i].Parts.modelKey
		if f.models[id] == nil {
			f.models[id] = &model{name: name, tallies: map[key]*tally{}, compared: map[*Set]bool{}}
		}
		m := f.models[id]
		m.name = min(m.name, name) // the spelling must not depend on the order of the machines
		results[i] = result{Machine: &machines[i], model: m}
		m.machines = append(m.machines, &results[i])
		f.machines[machines[i].UUID] = &results[i]
	}
	for _, m := range f.models {
		odd := map[*Set][]*entry{}
		if m.name != "" {
			odd = m.vote()
		}
		for _, r := range m.machines {
			r.find(odd)
		}
	}
	return f
}

// vote counts how many of the model's machines have each value, decides the usual value of each
// property, and returns the entries with unusual values in each set.
func (m *model) vote() map[*Set][]*entry {
	// Count the machines that use each set.
	var sets []*Set // in a fixed order
	users := map[*Set]*votes{}
	use := func(s *Set, v votes) {
		if users[s] == nil {
			sets = append(sets, s)
			users[s] = new(votes)
		}
		users[s].add(v)
	}
	for _, r := range m.machines {
		v := r.vote()
		use(r.Parts, v)
		for _, l := range r.Lists {
			use(l.Shared, v)
			for name, value := range l.Own {
				if e := l.Shared.byName[name]; e != nil {
					// Move this machine's vote from the shared value to its own value.
					m.count(e, e.value, votes{-v.nodes, -v.waiting})
					m.count(e, value, v)
				}
			}
		}
	}

	// Each value in a set gets the votes of all machines that use the set.
	for _, s := range sets {
		for _, e := range s.entries {
			m.count(e, e.value, *users[s])
		}
	}
	for _, t := range m.tallies {
		t.decide()
	}

	odd := map[*Set][]*entry{}
	for _, s := range sets {
		for _, e := range s.entries {
			t := m.tallies[e.key]
			if t.hasUsual() {
				m.compared[s] = true
			}
			if t.isOdd(e.value) {
				odd[s] = append(odd[s], e)
			}
		}
	}
	return odd
}

// count adds the votes v for one value of the property that e describes.
func (m *model) count(e *entry, value string, v votes) {
	if m.tallies[e.key] == nil {
		m.tallies[e.key] = &tally{values: map[string]votes{}, property: e}
	}
	m.tallies[e.key].add(e, value, v)
}

// vote returns one vote, which counts as a node's or as a waiting machine's.
func (m *Machine) vote() votes {
	if m.IsNode {
		return votes{nodes: 1}
	}
	return votes{waiting: 1}
}

// find stores the machine's unusual values in r.findings. oddEntries holds the entries with unusual
// values in each Set. The findings about the machine's parts come first, followed by those about
// settings and firmware, sorted by name.
func (r *result) find(oddEntries map[*Set][]*entry) {
	tallies := r.model.tallies

	// Find the unusual parts. A part that has disappeared is a finding even if the new count is usual.
	for _, e := range oddEntries[r.Parts] {
		r.findings = append(r.findings, finding{entry: e, value: e.value, tally: tallies[e.key]})
	}
	for _, kind := range causes(r.Missing) {
		if i := slices.IndexFunc(r.findings, func(f finding) bool { return f.noun == kind }); i >= 0 {
			r.findings[i].disappeared = true
		} else if e := r.Parts.byName[countProperty(kind)]; e != nil {
			r.findings = append(r.findings, finding{entry: e, value: e.value, disappeared: true})
		}
	}
	partCount := len(r.findings)

	// Find the unusual settings and firmware versions.
	for _, l := range r.Lists {
		for _, e := range oddEntries[l.Shared] {
			if _, replaced := l.Own[e.sourceName]; !replaced {
				r.findings = append(r.findings, finding{entry: e, value: e.value, tally: tallies[e.key]})
			}
		}
		for name, value := range l.Own {
			if e := l.Shared.byName[name]; e != nil && tallies[e.key].isOdd(value) {
				r.findings = append(r.findings, finding{entry: e, value: value, tally: tallies[e.key]})
			}
		}
	}

	// If both the agent and the BMC report a setting, keep only the BMC's finding.
	listed := r.findings[partCount:]
	slices.SortFunc(listed, func(a, b finding) int {
		return cmp.Or(cmp.Compare(a.name, b.name), cmp.Compare(b.given, a.given))
	})
	listed = slices.CompactFunc(listed, func(a, b finding) bool { return a.name == b.name })
	r.findings = r.findings[:partCount+len(listed)]

	// Mark the settings and versions that merely reflect an unusual part. There can be thousands of
	// them, so limit the number of parts that each is checked against.
	const maxCauses = 64
	candidates := r.findings[:min(partCount, maxCauses)]
	for i := range listed {
		if k := slices.IndexFunc(candidates, listed[i].mayFollowFrom); k >= 0 {
			listed[i].followsFrom = candidates[k].name
		}
	}
}

// mayFollowFrom reports whether f, a finding about a BIOS setting or firmware version, probably only
// reflects the hardware difference that the argument part describes. A BIOS lists descriptions of the
// hardware, such as the amount of memory, among its settings. Such a description usually contains
// digits, while most real settings do not.
func (f finding) mayFollowFrom(part finding) bool {
	name := strings.ToLower(f.sourceName)
	if slices.ContainsFunc(part.restatedBy, func(word string) bool { return strings.Contains(name, word) }) {
		return strings.ContainsAny(f.value, "0123456789")
	}
	// The BMC and the agent use different names for the same part, so match firmware by its version.
	versions := strings.Fields(strings.ReplaceAll(part.value, ",", " "))
	return !f.setting && part.isFirmware && slices.ContainsFunc(versions, func(version string) bool {
		return strings.Contains(f.value, version) && !strings.Contains(f.tally.usual, version)
	})
}

// verdictOf says whether a finding is explained by another one, was accepted by an admin, or is an
// open difference.
func (r *result) verdictOf(f finding) api.ComparisonVerdict {
	switch a, accepted := r.Accepted[f.name]; {
	case f.followsFrom != "":
		return api.ComparedIgnored
	case accepted && a.Value == f.value && !f.disappeared:
		return api.ComparedAccepted
	}
	return api.ComparedDiffers
}

// Len returns the number of machines.
func (f *Fleet) Len() int { return len(f.machines) }

// Has reports whether a machine was among those compared.
func (f *Fleet) Has(uuid string) bool { return f.machines[uuid] != nil }

func (f *Fleet) sortedModels() []*model {
	return slices.SortedFunc(maps.Values(f.models), func(a, b *model) int { return cmp.Compare(a.name, b.name) })
}

// An Allowance bounds the memory and time of a comparison. Anyone on the boot network can invent thousands of
// machines that await approval, with thousands of values each, and a compromised node can report as many.
// Waiting machines and nodes have separate budgets, so that invented machines never keep a node from
// being compared.
type Allowance struct {
	waiting, nodes int           // the cost charged so far for machines that await approval, and for nodes
	seen           map[*Set]bool // the sets for which newValueCost has been charged
}

const (
	// maxSpent is the budget of all machines that await approval. It suffices for 2,000 with 500 settings
	// each, and limits their memory to about 50 MB.
	maxSpent = 1 << 20
	// maxSpentByNodes is the budget of all nodes, and suffices for 400 different lists of settings. A node
	// is charged only for a cost above freeForNode, and not for a set that was already paid for. Ordinary
	// nodes are therefore still compared after other nodes have used up the budget.
	freeForNode     = 8 << 10
	maxSpentByNodes = 8 << 20
	// newValueCost is the cost of each value in a set that was not seen before, because the value may need
	// its own vote count. In addition, a machine that awaits approval is charged 1 for each value in any set.
	newValueCost = 32
)

// One of these sets replaces Machine.Parts if a machine exceeds the Allowance. It has no values, and
// gives the reason why the machine is not compared.
var (
	leftOut     = &Set{unchecked: "the machines that await approval report too much to compare them all"}
	nodeLeftOut = &Set{unchecked: "it is among the nodes that report too much to compare them all"}
)

// Admits reports whether the budget allows loading more of m's values. If not, m's values are dropped,
// and m is reported as unchecked.
func (a *Allowance) Admits(m *Machine) bool {
	if !m.IsNode && a.waiting >= maxSpent {
		m.Parts, m.Lists = leftOut, nil
	}
	return m.Parts != leftOut && m.Parts != nodeLeftOut
}

// SpendOnText charges the budget for text, which encodes values that only m has. It reports whether
// the values may be kept. If not, m's values are dropped, and m is reported as unchecked.
func (a *Allowance) SpendOnText(m *Machine, text string) bool { return a.spend(m, len(text)) }

// SpendOnSet is like SpendOnText, for a set that m has.
func (a *Allowance) SpendOnSet(m *Machine, s *Set) bool {
	cost := 0
	if !m.IsNode {
		cost = len(s.entries)
	}
	if !a.seen[s] {
		cost += newValueCost * len(s.entries)
	}
	if !a.spend(m, cost) {
		return false
	}
	if a.seen == nil {
		a.seen = map[*Set]bool{}
	}
	a.seen[s] = true
	return true
}

func (a *Allowance) spend(m *Machine, cost int) bool {
	if !m.IsNode {
		a.waiting += cost
		return true
	}
	excess := max(cost-freeForNode, 0)
	if a.nodes+excess > maxSpentByNodes {
		m.Parts, m.Lists = nodeLeftOut, nil
		return false
	}
	a.nodes += excess
	return true
}
