package api

import (
	"iter"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// MaxSelectorTerms is the maximum number of terms in a selector.
const MaxSelectorTerms = 16

// A Selector selects the objects that satisfy all its terms. It has the syntax of Kubernetes'
// label selectors, except that a value may contain spaces, as a model's name does:
//
//	KEY=VALUE  KEY==VALUE  KEY!=VALUE  KEY in (A,B)  KEY notin (A,B)  KEY  !KEY
//
// Commas separate the terms. != and notin also match an object that lacks the key.
type Selector []selectorTerm

type selectorTerm struct {
	key     string
	values  []string // nil for any value
	negated bool
}

var (
	existsTerm = regexp.MustCompile(`^(!?)\s*([\w./-]+)$`)
	equalsTerm = regexp.MustCompile(`^([\w./-]+)\s*(==|!=|=)\s*([^=!\s][^=]*)$`)
	setTerm    = regexp.MustCompile(`^([\w./-]+)\s+(in|notin)\s*\(([^=]*)\)$`)
)

// ParseSelector checks only the syntax of a selector; see SelectorKeys.Parse. An empty
// selector matches everything.
func ParseSelector(text string) (s Selector, err error) {
	if text == "" {
		return nil, nil
	}
	for _, part := range splitAtCommas(text) {
		var t selectorTerm
		if m := existsTerm.FindStringSubmatch(part); m != nil {
			t = selectorTerm{key: m[2], negated: m[1] == "!"}
		} else if m := equalsTerm.FindStringSubmatch(part); m != nil {
			t = selectorTerm{key: m[1], values: []string{m[3]}, negated: m[2] == "!="}
		} else if m := setTerm.FindStringSubmatch(part); m != nil {
			t = selectorTerm{key: m[1], values: splitAtCommas(m[3]), negated: m[2] == "notin"}
		}
		isMalformed := func(value string) bool {
			isUnbalanced := strings.Count(value, "(") != strings.Count(value, ")")
			closesFirst := strings.Index(value, ")") < strings.Index(value, "(")
			return value == "" || isUnbalanced || closesFirst
		}
		if t.key == "" || slices.ContainsFunc(t.values, isMalformed) {
			return nil, Invalid("selector", "%.70q is not one of KEY=VALUE, KEY!=VALUE, KEY in (A,B), KEY notin (A,B), KEY and !KEY", part)
		}
		if slices.ContainsFunc(s, t.contradicts) {
			return nil, Invalid("selector", "%.70q has conflicting values; to match any of them, write %.70[1]s in (A,B)", t.key)
		}
		s = append(s, t)
		if len(s) > MaxSelectorTerms {
			return nil, Invalid("selector", "has more than %d terms", MaxSelectorTerms)
		}
	}
	return s, nil
}

// contradicts reports whether t and o require different values of one key, as a=1 and a=2 do.
func (t selectorTerm) contradicts(o selectorTerm) bool {
	if !t.isEquality() || !o.isEquality() {
		return false
	}
	return t.key == o.key && t.values[0] != o.values[0]
}

// isEquality reports whether t requires exactly one value, as KEY=VALUE does.
func (t selectorTerm) isEquality() bool { return !t.negated && len(t.values) == 1 }

// splitAtCommas splits text at the commas outside parentheses, and trims the parts.
func splitAtCommas(text string) (parts []string) {
	depth, start := 0, 0
	for i, c := range text {
		switch {
		case c == '(':
			depth++
		case c == ')':
			depth--
		case c == ',' && depth == 0:
			parts = append(parts, strings.TrimSpace(text[start:i]))
			start = i + 1
		}
	}
	return append(parts, strings.TrimSpace(text[start:]))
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
func (s Selector) Matches(a Attributes) bool {
	for _, t := range s {
		if t.isAmong(a.get(t.key)) == t.negated {
			return false // a plain term needs the value, and a negated term needs its absence
		}
	}
	return true
}

// valueSeparator separates the values of a property that has several, such as "firmware".
const valueSeparator = "\n"

// isAmong reports whether a label or property has one of the values that t names, or any value if t names none.
func (t selectorTerm) isAmong(values string) bool {
	for value := range strings.SplitSeq(values, valueSeparator) {
		if value != "" && (t.values == nil || slices.Contains(t.values, value)) {
			return true
		}
	}
	return false
}

// Mentions reports whether any term of s tests one of the given keys.
func (s Selector) Mentions(keys ...string) bool {
	return slices.ContainsFunc(s, func(t selectorTerm) bool { return slices.Contains(keys, t.key) })
}

// SelectorKeys describes the keys that one kind of object has besides its labels.
type SelectorKeys struct {
	Noun   string              // what error messages call this kind of object
	Texts  []string            // properties that can have any value
	Names  []string            // properties that name an object, which must exist
	States map[string][]string // properties with their possible values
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
func (k SelectorKeys) check(t selectorTerm, all iter.Seq[Attributes]) error {
	valuesInUse := map[string]bool{}
	for a := range all {
		valuesInUse[a.get(t.key)] = true
	}
	delete(valuesInUse, "")

	// The key must be a property, or a label that some object has.
	knownKeys := slices.Concat(k.Texts, k.Names, slices.Collect(maps.Keys(k.States)))
	if len(valuesInUse) == 0 && !slices.Contains(knownKeys, t.key) {
		for a := range all {
			knownKeys = slices.AppendSeq(knownKeys, maps.Keys(a.Labels))
			knownKeys = slices.AppendSeq(knownKeys, maps.Keys(a.machineLabels))
		}
		return Invalid("selector", "no %s has the label %.70q; keys in use: %s", k.Noun, t.key, ListSome(knownKeys))
	}

	// A value that no object has must at least be possible for its key.
	states, isState := k.States[t.key]
	for _, v := range t.values {
		switch {
		case valuesInUse[v] || slices.Contains(k.Texts, t.key):
			continue
		case isState && !slices.Contains(states, v):
			return Invalid("selector", "%.70q is not a value of %s; use one of %s", v, t.key, JoinList(states))
		case slices.Contains(k.Names, t.key):
			names := ListSome(slices.Collect(maps.Keys(valuesInUse)))
			return Invalid("selector", "no %s has the %s %.70q; in use: %s", k.Noun, t.key, v, names)
		case !isState && ValidateLabel("any", v) != nil: // the key is a dummy; only the value is checked
			return Invalid("selector", "%.70q cannot be the value of a label; to match several values, write %s in (A,B)", v, t.key)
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
