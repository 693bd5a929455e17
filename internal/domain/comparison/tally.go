package comparison

// votes counts machines.
type votes struct{ nodes, waiting int }

func (v *votes) add(o votes) { v.nodes, v.waiting = v.nodes+o.nodes, v.waiting+o.waiting }

func (v votes) all() int { return v.nodes + v.waiting }

func (v votes) trusted() int { return v.nodes }

// A tally holds the values that the machines of one model have for one property.
type tally struct {
	property *entry // any of them
	values   map[string]votes
	total    votes
	// places has, for each value, the parts of the largest set with that value.
	places map[string]placesOf

	// These are set by decide.
	usual    string
	usualFor electorate
}

type placesOf struct {
	list []string
	votes
}

// An electorate is the machines that decide which value is usual.
type electorate int

const (
	nobody   electorate = iota // no value is usual
	nodes                      // at least two nodes agree
	fewNodes                   // nodes decide, but they are too few to judge each other
	waiting                    // no node has the property
)

func (t *tally) add(e *entry, value string, v votes) {
	sum := t.values[value]
	sum.add(v)
	t.values[value] = sum
	t.total.add(v)
	if old := t.places[value]; e.places != nil &&
		(v.nodes > old.nodes || v.nodes == old.nodes && v.waiting > old.waiting) {
		if t.places == nil {
			t.places = map[string]placesOf{}
		}
		t.places[value] = placesOf{e.places, v}
	}
}

// decide finds the usual value. Anyone on the boot network can invent waiting machines, so they
// decide only if no node has the property, and never make a node's value unusual.
func (t *tally) decide() {
	if t.property.identifies {
		return
	}
	amongNodes, nodesAgree := t.commonest(votes.trusted)
	amongAll, allAgree := t.commonest(votes.all)
	switch {
	case nodesAgree:
		t.usual, t.usualFor = amongNodes, nodes
	case !allAgree || t.total.nodes > 2:
	case t.total.nodes > 0:
		t.usual, t.usualFor = amongNodes, fewNodes
	default:
		t.usual, t.usualFor = amongAll, waiting
	}
}

// commonest returns the value with the most votes, and whether it is common enough to be the usual one.
func (t *tally) commonest(count func(votes) int) (value string, usual bool) {
	most, lone := 0, 0
	for v, votes := range t.values {
		n := count(votes)
		if n > most || n == most && v < value {
			value, most = v, n
		}
		if n == 1 {
			lone++
		}
	}
	voters := count(t.total)
	// A setting has few choices. One with many values that only one machine has is a label, which the others leave empty.
	isLabel := t.property.setting && lone >= 3 && lone*50 >= voters
	return value, most >= 2 && most*5 >= voters*2 && !isLabel
}

// hasUsual reports whether the property can be judged. t may be nil.
func (t *tally) hasUsual() bool { return t != nil && t.usualFor != nobody }

// isOdd reports whether at least twice as many machines have the usual value. t may be nil.
func (t *tally) isOdd(value string) bool {
	if !t.hasUsual() || value == t.usual {
		return false
	}
	usual, own := t.values[t.usual], t.values[value]
	switch t.usualFor {
	case nodes:
		return usual.nodes >= 2*own.nodes
	case fewNodes:
		return own.nodes == 0
	}
	return usual.waiting >= 2*own.waiting
}
