// Package selector parses and matches selectors, for the CLI's --selector as well as for a module's
// placement rule and rollout order.
package selector

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// MaxTerms is the maximum number of terms in a selector.
const MaxTerms = 16

// Terms select the objects that satisfy them all. They have the syntax of Kubernetes'
// label selectors, except that a value may contain spaces, as a model's name does:
//
//	KEY=VALUE  KEY==VALUE  KEY!=VALUE  KEY in (A,B)  KEY notin (A,B)  KEY  !KEY
//
// Commas separate the terms. != and notin also match an object that lacks the key.
type Terms []Term

// A Term is a condition on the value of one key.
type Term struct {
	Key     string
	Values  []string // nil for any value
	Negated bool
}

var (
	existsTerm = regexp.MustCompile(`^(!?)\s*([\w./-]+)$`)
	equalsTerm = regexp.MustCompile(`^([\w./-]+)\s*(==|!=|=)\s*([^=!\s][^=]*)$`)
	setTerm    = regexp.MustCompile(`^([\w./-]+)\s+(in|notin)\s*\(([^=]*)\)$`)
)

// Parse checks only the syntax of a selector. An empty selector matches everything.
func Parse(text string) (s Terms, err error) {
	if text == "" {
		return nil, nil
	}
	for _, part := range splitAtCommas(text) {
		var t Term
		if m := existsTerm.FindStringSubmatch(part); m != nil {
			t = Term{Key: m[2], Negated: m[1] == "!"}
		} else if m := equalsTerm.FindStringSubmatch(part); m != nil {
			t = Term{Key: m[1], Values: []string{m[3]}, Negated: m[2] == "!="}
		} else if m := setTerm.FindStringSubmatch(part); m != nil {
			t = Term{Key: m[1], Values: splitAtCommas(m[3]), Negated: m[2] == "notin"}
		}
		isMalformed := func(value string) bool {
			isUnbalanced := strings.Count(value, "(") != strings.Count(value, ")")
			closesFirst := strings.Index(value, ")") < strings.Index(value, "(")
			return value == "" || isUnbalanced || closesFirst
		}
		if t.Key == "" || slices.ContainsFunc(t.Values, isMalformed) {
			return nil, fmt.Errorf("%.70q is not one of KEY=VALUE, KEY!=VALUE, KEY in (A,B), KEY notin (A,B), KEY and !KEY", part)
		}
		if slices.ContainsFunc(s, t.contradicts) {
			return nil, fmt.Errorf("%.70q has conflicting values; to match any of them, write %.70[1]s in (A,B)", t.Key)
		}
		s = append(s, t)
		if len(s) > MaxTerms {
			return nil, fmt.Errorf("has more than %d terms", MaxTerms)
		}
	}
	return s, nil
}

// contradicts reports whether t and o require different values of one key, as a=1 and a=2 do.
func (t Term) contradicts(o Term) bool {
	if !t.isEquality() || !o.isEquality() {
		return false
	}
	return t.Key == o.Key && t.Values[0] != o.Values[0]
}

// isEquality reports whether t requires exactly one value, as KEY=VALUE does.
func (t Term) isEquality() bool { return !t.Negated && len(t.Values) == 1 }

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

// Matches reports whether an object satisfies every term. valueOf returns the object's value of a key, or
// "" if it has none.
func (s Terms) Matches(valueOf func(key string) string) bool {
	for _, t := range s {
		if !t.Accepts(valueOf(t.Key)) {
			return false
		}
	}
	return true
}

// ValueSeparator separates the values of a key that has several, such as a machine's firmware versions.
const ValueSeparator = "\n"

// Accepts reports whether the given value or values of t.Key satisfy t. An empty value counts as absent.
func (t Term) Accepts(values string) bool {
	for value := range strings.SplitSeq(values, ValueSeparator) {
		if value != "" && (t.Values == nil || slices.Contains(t.Values, value)) {
			return !t.Negated
		}
	}
	return t.Negated
}
