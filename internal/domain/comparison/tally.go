package comparison

// votes counts the machines that have a value, separately for nodes and for machines that await approval.
type votes struct{ nodes, waiting int }

func (v *votes) add(o votes) {
	v.nodes += o.nodes
	v.waiting += o.waiting
}

// exceeds reports whether v has more nodes than o, or as many nodes and more waiting machines.
func (v votes) exceeds(o votes) bool {
	if v.nodes != o.nodes {
		return v.nodes > o.nodes
	}
	return v.waiting > o.waiting
}

func (v votes) all() int { return v.nodes + v.waiting }

// trusted counts only the nodes, because anyone on the boot network can invent unapproved machines.
func (v votes) trusted() int { return v.nodes }

// A tally holds the values that the machines of one model have for one property.
type tally struct {
	property *entry // any machine's entry for the property, used only to describe the property
	values   map[string]votes
	total    votes
	// places has, for each value, the slots or addresses at which parts with that value typically sit.
	// They come from the largest group of identically configured machines that have the value.
	places map[string]placesOf

	// usual is the value that counts as normal, and usualFor says which machines made it so. The
	// method decide sets both.
	usual    string
	usualFor electorate
}

type placesOf struct {
	list []string
	votes
}

// An electorate says which machines decided the usual value of a property.
type electorate int

const (
	nobody   electorate = iota // no value is usual
	nodes                      // at least two nodes agree
	fewNodes                   // only one or two nodes have the property, too few to call either one's value unusual
	waiting                    // no node has the property, so the machines that await approval decide
)

// add adds the votes v for one value. e is the entry that the votes come from.
func (t *tally) add(e *entry, value string, v votes) {
	sum := t.values[value]
	sum.add(v)
	t.values[value] = sum
	t.total.add(v)
	if e.places != nil && v.exceeds(t.places[value].votes) {
		if t.places == nil {
			t.places = map[string]placesOf{}
		}
		t.places[value] = placesOf{e.places, v}
	}
}

// decide finds the value that counts as normal, and sets t.usual and t.usualFor. Anyone on the boot
// network can invent machines that await approval, so those decide only if no node has the property,
// and never make a node's value unusual.
func (t *tally) decide() {
	if t.property.identifies { // a value that identifies a machine is meant to differ
		return
	}
	amongNodes, nodesAgree := t.commonest(votes.trusted)
	amongAll, allAgree := t.commonest(votes.all)
	switch {
	case nodesAgree:
		t.usual, t.usualFor = amongNodes, nodes
	case !allAgree || t.total.nodes > 2: // the machines disagree, so no value is usual
	case t.total.nodes > 0:
		t.usual, t.usualFor = amongNodes, fewNodes
	default:
		t.usual, t.usualFor = amongAll, waiting
	}
}

// commonest returns the value with the most votes, and whether it is common enough to be the usual one.
// The function count says which machines vote: votes.trusted for nodes only, or votes.all.
func (t *tally) commonest(count func(votes) int) (value string, usual bool) {
	most := 0
	unique := 0 // the number of values that only one machine has
	for v, votes := range t.values {
		n := count(votes)
		if n > most || (n == most && v < value) {
			value, most = v, n
		}
		if n == 1 {
			unique++
		}
	}
	voters := count(t.total)
	// A real setting has few choices. If at least three machines, and 2% of all, have unique values, the
	// setting is a free-form label, which the other machines leave empty.
	isLabel := t.property.setting && unique >= 3 && unique*50 >= voters
	isCommon := most >= 2 && most*5 >= voters*2 // at least two machines, and 40% of all
	return value, isCommon && !isLabel
}

// hasUsual reports whether the property has a usual value to compare machines with. t may be nil.
func (t *tally) hasUsual() bool { return t != nil && t.usualFor != nobody }

// isOdd reports whether the given value is unusual, which normally means that at least twice as many
// machines have the usual value. If the usual value rests on a single node (fewNodes), a value is unusual
// only if no node has it.
// t may be nil.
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
