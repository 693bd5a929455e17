package jinja

import (
	"cmp"
	"fmt"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
)

// A List is Python's list or tuple.
type List struct {
	Elements []any
	isTuple  bool
}

func listOf[T any](from []T) *List {
	list := new(List)
	for _, element := range from {
		list.Elements = append(list.Elements, element)
	}
	return list
}

func tupleOf(elements ...any) *List { return &List{elements, true} }

// A Dict is a map that keeps the order of its keys. The zero value is empty.
type Dict struct {
	Keys   []any
	Values map[any]any
}

// Set adds or replaces an entry.
func (d *Dict) Set(key, value any) {
	if d.Values == nil {
		d.Values = map[any]any{}
	}
	if _, found := d.Values[key]; !found {
		d.Keys = append(d.Keys, key)
	}
	d.Values[key] = value
}

func (d *Dict) update(from *Dict) {
	for _, key := range from.Keys {
		d.Set(key, from.Values[key])
	}
}

func (d *Dict) items() *List {
	items := new(List)
	for _, key := range d.Keys {
		items.Elements = append(items.Elements, tupleOf(key, d.Values[key]))
	}
	return items
}

// Omit is the value of "omit", which removes the field that it is given to.
type Omit struct{}

// An undefined stands for a variable or attribute that does not exist, and holds the error that using it causes.
// The empty one is the result of an "if" without "else", which prints as nothing.
type undefined string

func isUndefined(v any) bool {
	_, ok := v.(undefined)
	return ok
}

// A late is one of muster's own variables, such as "node.hostname". A template can only print it or join it
// with other text. That text then contains the variable, and is as opaque.
type late string

// memberList matches the end of a late variable that lists placements, such as peers.addresses.
var memberList = regexp.MustCompile(`\.(addresses|endpoints|hosts|names|placements)$`)

func failLate(name string) {
	if memberList.MatchString(name) {
		fail("%s is filled in later, as one text, so it cannot be looped over, tested or filtered here; "+
			"print it as it is, or list the members in the module's vars", name)
	}
	fail("%s is filled in later, for each node, so it cannot be tested or filtered here; "+
		`use one of the module's vars instead, and add the module once for each group of nodes, with "from", "vars" and "where"`, name)
}

// defined returns v, or fails if it is undefined.
func defined(v any) any {
	reason, ok := v.(undefined)
	if !ok {
		return v
	}
	if reason != "" {
		fail("%s", reason)
	}
	return "" // an "if" without "else"
}

// known returns v, or fails if it is undefined or is not known until later.
func known(v any) any {
	switch v := v.(type) {
	case late:
		failLate(string(v))
	case string:
		if match := latePattern.FindStringSubmatch(v); match != nil {
			failLate(match[1])
		}
	}
	return defined(v)
}

// settle returns v with only the types that this package exports.
func settle(v any) any {
	switch v := defined(v).(type) {
	case nil, bool, int, float64, Omit:
		return v
	case *List:
		return listOf(mapped(v.Elements, settle))
	case *Dict:
		settled := new(Dict)
		for _, key := range v.Keys {
			settled.Set(key, settle(v.Values[key]))
		}
		return settled
	}
	return fragment(v)
}

func mapped[T any](from []any, convert func(any) T) []T {
	var to []T
	for _, element := range from {
		to = append(to, convert(element))
	}
	return to
}

// output returns what a {{ tag }} prints for v. Ansible prints nothing for null.
func output(v any) string {
	if v == nil {
		return ""
	}
	return fragment(v)
}

// fragment returns v as text that can contain late variables, and so may only be joined with other text.
func fragment(v any) string {
	switch v := defined(v).(type) {
	case late:
		return lateStart + string(v) + lateEnd
	case string:
		return v
	}
	return repr(v)
}

// text returns what Python's str returns for v.
func text(v any) string { return fragment(known(v)) }

// repr returns what Python's repr returns for v.
func repr(v any) string {
	switch v := known(v).(type) {
	case nil:
		return "None"
	case bool:
		if v {
			return "True"
		}
		return "False"
	case int:
		return strconv.Itoa(v)
	case float64:
		return formatFloat(v)
	case string:
		return quoteLikePython(v)
	case *List:
		inside := strings.Join(mapped(v.Elements, repr), ", ")
		switch {
		case !v.isTuple:
			return "[" + inside + "]"
		case len(v.Elements) == 1:
			return "(" + inside + ",)"
		}
		return "(" + inside + ")"
	case *Dict:
		entries := mapped(v.Keys, func(key any) string { return repr(key) + ": " + repr(v.Values[key]) })
		return "{" + strings.Join(entries, ", ") + "}"
	}
	fail("%s cannot be written as text", typeName(v))
	return ""
}

func formatFloat(f float64) string {
	if size := math.Abs(f); size != 0 && (size < 1e-4 || size >= 1e16) {
		return strconv.FormatFloat(f, 'e', -1, 64)
	}
	digits := strconv.FormatFloat(f, 'f', -1, 64)
	if !strings.Contains(digits, ".") {
		return digits + ".0"
	}
	return digits
}

func quoteLikePython(s string) string {
	quote := '\''
	if strings.Contains(s, "'") && !strings.Contains(s, `"`) {
		quote = '"'
	}
	out := new(strings.Builder)
	for _, c := range s {
		switch {
		case c == quote, c == '\\':
			out.WriteString(`\` + string(c))
		case unicode.IsPrint(c):
			out.WriteRune(c)
		case c <= 0xff && !strings.ContainsRune("\t\n\r", c):
			fmt.Fprintf(out, `\x%02x`, c)
		default:
			out.WriteString(strings.Trim(strconv.QuoteRune(c), "'"))
		}
	}
	return string(quote) + out.String() + string(quote)
}

// typeName names the type of v in an error.
func typeName(v any) string {
	switch v.(type) {
	case nil:
		return "null"
	case bool:
		return "a boolean"
	case int, float64:
		return "a number"
	case string, late:
		return "text"
	case *List:
		return "a list"
	case *Dict:
		return "a map"
	case Omit:
		return "omit"
	}
	return "a function"
}

func truth(v any) bool {
	switch v := known(v).(type) {
	case *List:
		return len(v.Elements) > 0
	case *Dict:
		return len(v.Keys) > 0
	default:
		return !slices.ContainsFunc([]any{nil, false, 0, 0.0, ""}, func(empty any) bool { return equal(v, empty) })
	}
}

// asNumber returns v as a float. In Python, a boolean is a number too.
func asNumber(v any) (number float64, ok bool) {
	if f, isFloat := v.(float64); isFloat {
		return f, true
	}
	i, ok := asInteger(v)
	return float64(i), ok
}

func asInteger(v any) (number int, ok bool) {
	switch v {
	case true:
		return 1, true
	case false:
		return 0, true
	}
	number, ok = v.(int)
	return number, ok
}

func integer(v any) int {
	i, ok := asInteger(known(v))
	if !ok {
		fail("expected a whole number, but got %s", repr(v))
	}
	return i
}

func number(v any) float64 {
	f, ok := asNumber(known(v))
	if !ok {
		fail("expected a number, but got %s; the filters int and float convert text", repr(v))
	}
	return f
}

func dict(v any) *Dict {
	d, ok := known(v).(*Dict)
	if !ok {
		fail("expected a map, but got %s", typeName(v))
	}
	return d
}

// elements returns a copy of what a loop over v visits: the elements of a list, the keys of a map, or characters.
func elements(v any) []any {
	switch v := known(v).(type) {
	case *List:
		return slices.Clone(v.Elements)
	case *Dict:
		return slices.Clone(v.Keys)
	case string:
		return listOf(strings.Split(v, "")).Elements
	}
	fail("expected a list, but got %s", typeName(v))
	return nil
}

func equal(a, b any) bool {
	a, b = known(a), known(b)
	switch a := a.(type) {
	case *List:
		b, ok := b.(*List)
		return ok && a.isTuple == b.isTuple && slices.EqualFunc(a.Elements, b.Elements, equal)
	case *Dict:
		b, ok := b.(*Dict)
		return ok && len(a.Keys) == len(b.Keys) && !slices.ContainsFunc(a.Keys, func(key any) bool {
			other, found := b.Values[key]
			return !found || !equal(a.Values[key], other)
		})
	case bool, int, float64:
		_, isNumber := asNumber(b)
		return isNumber && compare(a, b) == 0
	}
	return a == b
}

// compare orders two numbers, texts or lists.
func compare(a, b any) int {
	a, b = known(a), known(b)
	if x, y, ok := both[int](a, b); ok {
		return cmp.Compare(x, y)
	}
	if x, y, ok := both[string](a, b); ok {
		return cmp.Compare(x, y)
	}
	if x, y, ok := both[*List](a, b); ok {
		return slices.CompareFunc(x.Elements, y.Elements, compare)
	}
	x, aIsNumber := asNumber(a)
	y, bIsNumber := asNumber(b)
	if !aIsNumber || !bIsNumber {
		fail("cannot compare %s with %s", typeName(a), typeName(b))
	}
	return cmp.Compare(x, y)
}

// both returns a and b, if both have the type T.
func both[T any](a, b any) (x, y T, ok bool) {
	x, aOK := a.(T)
	y, bOK := b.(T)
	return x, y, aOK && bOK
}

func contains(container, element any) bool {
	if s, isText := known(container).(string); isText {
		part, isText := known(element).(string)
		if !isText {
			fail("cannot look for %s in text; the filter string converts it", typeName(element))
		}
		return strings.Contains(s, part)
	}
	known(element)
	return slices.ContainsFunc(elements(container), func(other any) bool { return equal(element, other) })
}
