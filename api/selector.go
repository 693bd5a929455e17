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
			t = selectorTerm{m[1], []string{m[3]}, m[2] == "!="}
		} else if m := setTerm.FindStringSubmatch(part); m != nil {
			t = selectorTerm{m[1], splitAtCommas(m[3]), m[2] == "notin"}
		}
		isMalformed := func(v string) bool {
			return v == "" || strings.Count(v, "(") != strings.Count(v, ")") || strings.Index(v, ")") < strings.Index(v, "(")
		}
		if t.key == "" || slices.ContainsFunc(t.values, isMalformed) {
			return nil, Invalid("selector", "%.70q is not one of KEY=VALUE, KEY!=VALUE, KEY in (A,B), KEY notin (A,B), KEY and !KEY", part)
		}
		if slices.ContainsFunc(s, t.contradicts) {
			return nil, Invalid("selector", "%.70q has conflicting values; to match any of them, write %.70[1]s in (A,B)", t.key)
		}
		if s = append(s, t); len(s) > MaxSelectorTerms {
			return nil, Invalid("selector", "has more than %d terms", MaxSelectorTerms)
		}
	}
	return s, nil
}

func (t selectorTerm) contradicts(o selectorTerm) bool {
	return t.key == o.key && !t.negated && !o.negated && len(t.values) == 1 && len(o.values) == 1 && t.values[0] != o.values[0]
}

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
			parts, start = append(parts, strings.TrimSpace(text[start:i])), i+1
		}
	}
	return append(parts, strings.TrimSpace(text[start:]))
}

// Attributes are what a selector matches of an object. A label hides a property with the same
// key, and an empty value counts as absent.
type Attributes struct {
	Labels   map[string]string
	Property func(key string) string // may be nil

	machineLabels map[string]string // that Property also returns, for listing the keys in use
}

func (a Attributes) get(key string) string {
	if value, found := a.Labels[key]; found || a.Property == nil {
		return value
	}
	return a.Property(key)
}

// Matches reports whether an object satisfies every term.
func (s Selector) Matches(a Attributes) bool {
	for _, t := range s {
		value := a.get(t.key)
		if has := value != "" && (t.values == nil || slices.Contains(t.values, value)); has == t.negated {
			return false
		}
	}
	return true
}

// Mentions reports whether a term has one of the keys.
func (s Selector) Mentions(keys ...string) bool {
	return slices.ContainsFunc(s, func(t selectorTerm) bool { return slices.Contains(keys, t.key) })
}

// SelectorKeys describes the keys that one kind of object has besides its labels.
type SelectorKeys struct {
	Noun   string
	Texts  []string            // properties that can have any value
	Names  []string            // properties that name an object, which must exist
	States map[string][]string // properties with their possible values
}

// Strings converts named strings to plain ones.
func Strings[S ~string](of []S) []string {
	all := make([]string, len(of))
	for i, s := range of {
		all[i] = string(s)
	}
	return all
}

// Parse parses a selector for some objects. A key, name or state that does not exist is a
// CodeInvalid problem, because a mistyped term would match nothing or, if negated, everything.
func (k SelectorKeys) Parse(text string, all iter.Seq[Attributes]) (Selector, error) {
	s, err := ParseSelector(text)
	for _, t := range s {
		if err == nil {
			err = k.check(t, all)
		}
	}
	return s, err
}

func (k SelectorKeys) check(t selectorTerm, all iter.Seq[Attributes]) error {
	used := map[string]bool{}
	for a := range all {
		used[a.get(t.key)] = true
	}
	delete(used, "")
	properties := slices.Concat(k.Texts, k.Names, slices.Collect(maps.Keys(k.States)))
	if len(used) == 0 && !slices.Contains(properties, t.key) {
		for a := range all {
			properties = slices.AppendSeq(properties, maps.Keys(a.Labels))
			properties = slices.AppendSeq(properties, maps.Keys(a.machineLabels))
		}
		return Invalid("selector", "no %s has the label %.70q; keys in use: %s", k.Noun, t.key, ListSome(properties))
	}
	for _, v := range t.values {
		var err error
		switch states, isState := k.States[t.key]; {
		case used[v] || slices.Contains(k.Texts, t.key):
		case isState && !slices.Contains(states, v):
			err = Invalid("selector", "%.70q is not a value of %s; use one of %s", v, t.key, JoinList(states))
		case slices.Contains(k.Names, t.key):
			err = Invalid("selector", "no %s has the %s %.70q; in use: %s", k.Noun, t.key, v, ListSome(slices.Collect(maps.Keys(used))))
		case !isState && ValidateLabel("any", v) != nil:
			err = Invalid("selector", "%.70q cannot be the value of a label; to match several values, write %s in (A,B)", v, t.key)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// ListSome lists the first few of some names in sorted order, for an error message.
func ListSome(names []string) string {
	const limit = 30
	switch names = slices.Compact(slices.Sorted(slices.Values(names))); {
	case len(names) == 0:
		return "none"
	case len(names) > limit:
		return JoinList(names[:limit]) + " and more"
	}
	return JoinList(names)
}
