package jinja

import (
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// A test is what follows "is" in an expression.
type test func(input any, c *call) bool

// applyTest applies the test that c names.
func applyTest(input any, c *call) bool {
	if name, isLate := input.(late); isLate {
		failLate(string(name))
	}
	t, found := tests[c.name]
	if operator, isComparison := operatorNames[c.name]; isComparison {
		t, found = func(v any, c *call) bool { return comparisons[operator](v, c.required("other")) }, true
	}
	if !found {
		fail("the test %s is not supported; these are: %s", c.name, strings.Join(TestNames(), ", "))
	}
	return c.run(func(c *call) any { return t(input, c) }).(bool)
}

// TestNames returns the sorted names of the supported tests, other than the comparisons.
func TestNames() []string { return slices.Sorted(maps.Keys(tests)) }

// operatorNames maps each name of a comparison, as a test or as an argument of version, to its operator.
var operatorNames = map[string]string{
	"==": "==", "=": "==", "eq": "==", "equalto": "==", "!=": "!=", "<>": "!=", "ne": "!=",
	"<": "<", "lt": "<", "lessthan": "<", "<=": "<=", "le": "<=",
	">": ">", "gt": ">", "greaterthan": ">", ">=": ">=", "ge": ">=", "in": "in",
}

var tests = map[string]test{
	"defined":         func(v any, _ *call) bool { return !isUndefined(v) },
	"undefined":       func(v any, _ *call) bool { return isUndefined(v) },
	"none":            func(v any, _ *call) bool { return v == nil },
	"true":            func(v any, _ *call) bool { return defined(v) == true },
	"false":           func(v any, _ *call) bool { return defined(v) == false },
	"boolean":         hasType[bool],
	"integer":         hasType[int],
	"float":           hasType[float64],
	"string":          hasType[string],
	"mapping":         hasType[*Dict],
	"iterable":        isIterable,
	"sequence":        isIterable,
	"number":          func(v any, c *call) bool { return hasType[int](v, c) || hasType[float64](v, c) || hasType[bool](v, c) },
	"sameas":          isSameAs,
	"even":            func(v any, _ *call) bool { return integer(v)%2 == 0 },
	"odd":             func(v any, _ *call) bool { return integer(v)%2 != 0 },
	"divisibleby":     func(v any, c *call) bool { return equal(arithmetic("%", v, c.required("num")), 0) },
	"contains":        func(v any, c *call) bool { return contains(v, c.required("value")) },
	"subset":          func(v any, c *call) bool { return len(intersect(v, c.required("other"), false).Elements) == 0 },
	"superset":        func(v any, c *call) bool { return len(intersect(c.required("other"), v, false).Elements) == 0 },
	"any":             func(v any, _ *call) bool { return slices.Contains(mapped(elements(v), truth), true) },
	"all":             func(v any, _ *call) bool { return !slices.Contains(mapped(elements(v), truth), false) },
	"truthy":          func(v any, _ *call) bool { return truth(v) },
	"falsy":           func(v any, _ *call) bool { return !truth(v) },
	"match":           func(v any, c *call) bool { return matches(v, `\A(?:`+text(c.required("pattern"))+")", c) },
	"search":          func(v any, c *call) bool { return matches(v, text(c.required("pattern")), c) },
	"regex":           func(v any, c *call) bool { return matches(v, text(c.required("pattern")), c) },
	"version":         compareVersion,
	"version_compare": compareVersion,
}

// hasType is false for an undefined variable, because roles write "is string" without "is defined".
func hasType[T any](v any, _ *call) bool {
	_, has := v.(T)
	return has
}

func isIterable(v any, c *call) bool {
	v = defined(v)
	return hasType[string](v, c) || hasType[*List](v, c) || hasType[*Dict](v, c)
}

func isSameAs(v any, c *call) bool {
	other := c.required("other")
	if other != nil && !hasType[bool](other, c) {
		fail("sameas supports only true, false and none; use == for other values")
	}
	return v == other
}

func matches(v any, pattern string, c *call) bool {
	return compilePattern(pattern, text(v), c).MatchString(text(v))
}

var versionPart = regexp.MustCompile(`\d+|[a-z]+|[^\da-z.]+`)

// compareVersion compares as Python's LooseVersion does, which is Ansible's default.
func compareVersion(v any, c *call) bool {
	parts := func(version any) *List {
		found := versionPart.FindAllString(text(version), -1)
		if len(found) == 0 {
			fail("a version to compare is empty")
		}
		list := listOf(found)
		for i, part := range found {
			if n, err := strconv.ParseUint(part, 10, 62); err == nil {
				list.Elements[i] = int(n)
			}
		}
		return list
	}
	other, name := c.required("version"), text(c.optional("operator", "eq"))
	operator, found := operatorNames[name]
	if !found {
		fail("version has no operator %q; use <, <=, ==, !=, >= or >", name)
	}
	return comparisons[operator](parts(v), parts(other))
}
