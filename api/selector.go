package api

import (
	"iter"
	"maps"
	"slices"

	"muster.internal/api/selector"
)

// MaxSelectorTerms is the maximum number of terms in a selector.
const MaxSelectorTerms = selector.MaxTerms

// A Selector selects objects by their Attributes. See selector.Terms for its syntax.
type Selector selector.Terms

// ParseSelector checks only the syntax of a selector; see SelectorKeys.Parse. An empty
// selector matches everything.
func ParseSelector(text string) (Selector, error) {
	terms, err := selector.Parse(text)
	if err != nil {
		return nil, Invalid("selector", "%v", err)
	}
	return Selector(terms), nil
}

// Attributes are the labels and properties of an object, which a selector matches. A label hides a
// property with the same key, and an empty value counts as absent.
type Attributes struct {
	Labels   map[string]string
	Property func(key string) string // may be nil

	// machineLabels holds the labels of the machine that a disk or boot record belongs to. Property
	// returns them too; this map only serves to list the keys in use in an error message.
	machineLabels map[string]string
}

// get returns the value of the label key, or else of the property key, or "" if there is neither.
func (a Attributes) get(key string) string {
	if value, found := a.Labels[key]; found || a.Property == nil {
		return value
	}
	return a.Property(key)
}

// Matches reports whether an object satisfies every term.
func (s Selector) Matches(a Attributes) bool { return selector.Terms(s).Matches(a.get) }

// Mentions reports whether any term of s tests one of the given keys.
func (s Selector) Mentions(keys ...string) bool {
	return slices.ContainsFunc(s, func(t selector.Term) bool { return slices.Contains(keys, t.Key) })
}

// SelectorKeys describes the keys that one kind of object has besides its labels.
type SelectorKeys struct {
	Noun   string              // what error messages call this kind of object
	Texts  []string            // properties that can have any value
	Names  []string            // properties that name an object, which must exist
	States map[string][]string // properties with their possible values
}

// Has reports whether key names a property.
func (k SelectorKeys) Has(key string) bool {
	_, isState := k.States[key]
	return isState || slices.Contains(k.Texts, key) || slices.Contains(k.Names, key)
}

// Strings converts a slice of a named string type to a []string.
func Strings[S ~string](of []S) []string {
	all := make([]string, len(of))
	for i, s := range of {
		all[i] = string(s)
	}
	return all
}

// Parse parses a selector, and checks it against the attributes of all the objects that it will be
// applied to. A key, name or state that does not exist is a CodeInvalid problem, because a mistyped
// term would match nothing or, if negated, everything.
func (k SelectorKeys) Parse(text string, all iter.Seq[Attributes]) (Selector, error) {
	s, err := ParseSelector(text)
	if err != nil {
		return nil, err
	}
	for _, t := range s {
		if err := k.check(t, all); err != nil {
			return s, err
		}
	}
	return s, nil
}

// check returns a CodeInvalid problem if the key or a value of t looks like a typing mistake, given
// the attributes of all objects that the selector could match.
func (k SelectorKeys) check(t selector.Term, all iter.Seq[Attributes]) error {
	valuesInUse := map[string]bool{}
	for a := range all {
		valuesInUse[a.get(t.Key)] = true
	}
	delete(valuesInUse, "")

	// The key must be a property, or a label that some object has.
	knownKeys := slices.Concat(k.Texts, k.Names, slices.Collect(maps.Keys(k.States)))
	if len(valuesInUse) == 0 && !slices.Contains(knownKeys, t.Key) {
		for a := range all {
			knownKeys = slices.AppendSeq(knownKeys, maps.Keys(a.Labels))
			knownKeys = slices.AppendSeq(knownKeys, maps.Keys(a.machineLabels))
		}
		return Invalid("selector", "no %s has the label %.70q; keys in use: %s", k.Noun, t.Key, ListSome(knownKeys))
	}

	// A value that no object has must at least be possible for its key.
	states, isState := k.States[t.Key]
	for _, v := range t.Values {
		switch {
		case valuesInUse[v] || slices.Contains(k.Texts, t.Key):
			continue
		case isState && !slices.Contains(states, v):
			return Invalid("selector", "%.70q is not a value of %s; use one of %s", v, t.Key, JoinList(states))
		case slices.Contains(k.Names, t.Key):
			names := ListSome(slices.Collect(maps.Keys(valuesInUse)))
			return Invalid("selector", "no %s has the %s %.70q; in use: %s", k.Noun, t.Key, v, names)
		case !isState && ValidateLabel("any", v) != nil: // the key is a dummy; only the value is checked
			return Invalid("selector", "%.70q cannot be the value of a label; to match several values, write %s in (A,B)", v, t.Key)
		}
	}
	return nil
}

// ListSome joins up to 30 distinct names in sorted order, for an error message. It returns "none"
// for an empty list.
func ListSome(names []string) string {
	const limit = 30
	names = slices.Compact(slices.Sorted(slices.Values(names)))
	switch {
	case len(names) == 0:
		return "none"
	case len(names) > limit:
		return JoinList(names[:limit]) + " and more"
	}
	return JoinList(names)
}
