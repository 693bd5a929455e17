package jinja

import (
	"slices"
	"strconv"
	"strings"
)

func length(v any, _ *call) any { return len(elements(v)) }

// attribute returns the attribute of v at a path such as "owner.name". A nil path stands for v itself.
func attribute(v, path any) any {
	if path == nil {
		return v
	}
	for name := range strings.SplitSeq(text(path), ".") {
		if i, err := strconv.Atoi(name); err == nil {
			v = item(v, i)
		} else {
			v = item(v, name)
		}
	}
	return v
}

// sortKey takes the parameters case_sensitive and attribute, and returns the function whose results are compared.
func sortKey(c *call) func(any) any {
	isCaseSensitive, path := truth(c.optional("case_sensitive", false)), c.optional("attribute", nil)
	return func(v any) any { return foldCase(attribute(v, path), isCaseSensitive) }
}

func foldCase(v any, isCaseSensitive bool) any {
	if s, isText := known(v).(string); isText && !isCaseSensitive {
		return strings.ToLower(s)
	}
	return v
}

func sorted(all []any, key func(any) any, reverse bool) *List {
	slices.SortStableFunc(all, func(a, b any) int {
		if reverse {
			a, b = b, a
		}
		return compare(key(a), key(b))
	})
	return listOf(all)
}

func sortList(v any, c *call) any {
	reverse := truth(c.optional("reverse", false))
	return sorted(elements(v), sortKey(c), reverse)
}

func sortDict(v any, c *call) any {
	isCaseSensitive := truth(c.optional("case_sensitive", false))
	part := slices.Index([]string{"key", "value"}, text(c.optional("by", "key")))
	if part < 0 {
		fail("dictsort sorts by key or by value")
	}
	key := func(entry any) any { return foldCase(item(entry, part), isCaseSensitive) }
	return sorted(dict(v).items().Elements, key, truth(c.optional("reverse", false)))
}

// extreme returns the smallest or the largest element, as choose decides.
func extreme(v any, c *call, choose func([]any, func(a, b any) int) any) any {
	all, key := elements(v), sortKey(c)
	if len(all) == 0 {
		return undefined(c.name + " was applied to an empty list")
	}
	return choose(all, func(a, b any) int { return compare(key(a), key(b)) })
}

func join(v any, c *call) any {
	separator, path := fragment(c.optional("d", "")), c.optional("attribute", nil)
	return strings.Join(mapped(elements(v), func(element any) string { return fragment(attribute(element, path)) }), separator)
}

func sum(v any, c *call) any {
	path, total := c.optional("attribute", nil), c.optional("start", 0)
	for _, element := range elements(v) {
		if a, b, ok := both[*List](total, attribute(element, path)); ok {
			total = listOf(slices.Concat(a.Elements, b.Elements))
		} else {
			total = arithmetic("+", total, attribute(element, path))
		}
	}
	return total
}

func unique(v any, c *call) any { return distinct(elements(v), sortKey(c)) }

// distinct returns the first of all elements that have the same key.
func distinct(all []any, key func(any) any) *List {
	result, seen := new(List), new(List)
	for _, element := range all {
		if !contains(seen, key(element)) {
			seen.Elements = append(seen.Elements, key(element))
			result.Elements = append(result.Elements, element)
		}
	}
	return result
}

// intersect returns the elements of v that other has, or those that it lacks.
func intersect(v, other any, inOther bool) *List {
	otherList := listOf(elements(other))
	return distinct(slices.DeleteFunc(elements(v), func(element any) bool { return contains(otherList, element) != inOther }), known)
}

func flatten(v any, c *call) any {
	var flattenTo func(v any, levels int) []any
	flattenTo = func(v any, levels int) (flat []any) {
		for _, element := range elements(v) {
			if _, isList := element.(*List); isList && levels != 0 {
				flat = append(flat, flattenTo(element, levels-1)...)
			} else if element != nil && element != "None" && element != "null" { // Ansible drops all three.
				flat = append(flat, element)
			}
		}
		return flat
	}
	return listOf(flattenTo(v, integer(c.optional("levels", -1))))
}

// forward takes the name of a filter or test and all its arguments, and returns a maker of such calls.
func forward(c *call) func() *call {
	name, positional, named := text(c.required("name")), c.rest(), c.restNamed()
	return func() *call { return &call{name, positional, &Dict{slices.Clone(named.Keys), named.Values}} }
}

func mapList(v any, c *call) any {
	if len(c.positional) > 0 {
		newCall := forward(c)
		return listOf(mapped(elements(v), func(element any) any { return applyFilter(element, newCall()) }))
	}
	path, fallback := c.required("attribute"), c.option("default", nil)
	return listOf(mapped(elements(v), func(element any) any {
		value := attribute(element, path)
		if isUndefined(value) && fallback != nil {
			return fallback
		}
		return value
	}))
}

// selectBy returns the elements for whose attribute at path the test that c names has the wanted result.
func selectBy(v, path any, c *call, wanted bool) *List {
	passes := truth
	if len(c.positional) > 0 {
		newCall := forward(c)
		passes = func(value any) bool { return applyTest(value, newCall()) }
	}
	return listOf(slices.DeleteFunc(elements(v), func(element any) bool { return passes(attribute(element, path)) != wanted }))
}

func zip(v any, c *call) any {
	first, second := elements(v), elements(c.required("other"))
	pairs := new(List)
	for i := range min(len(first), len(second)) {
		pairs.Elements = append(pairs.Elements, tupleOf(first[i], second[i]))
	}
	return pairs
}

func product(v any, c *call) any {
	second := elements(c.required("other"))
	pairs := new(List)
	for _, a := range elements(v) {
		for _, b := range second {
			pairs.Elements = append(pairs.Elements, tupleOf(a, b))
		}
	}
	return pairs
}

func combine(v any, c *call) any {
	recursive := truth(c.option("recursive", false))
	var merge func(base, changes *Dict) *Dict
	merge = func(base, changes *Dict) *Dict {
		merged := new(Dict)
		merged.update(base)
		for _, key := range changes.Keys {
			merged.Set(key, changes.Values[key])
			if a, b, ok := both[*Dict](base.Values[key], changes.Values[key]); ok && recursive {
				merged.Set(key, merge(a, b))
			}
		}
		return merged
	}

	result := new(Dict)
	for _, argument := range append([]any{v}, c.rest()...) {
		list, isList := argument.(*List)
		if !isList {
			list = tupleOf(argument)
		}
		for _, changes := range list.Elements {
			result = merge(result, dict(changes))
		}
	}
	return result
}

func dictToItems(v any, c *call) any {
	keyName, valueName := text(c.optional("key_name", "key")), text(c.optional("value_name", "value"))
	from := dict(v)
	return listOf(mapped(from.Keys, func(key any) *Dict {
		entry := new(Dict)
		entry.Set(keyName, key)
		entry.Set(valueName, from.Values[key])
		return entry
	}))
}

func itemsToDict(v any, c *call) any {
	keyName, valueName := text(c.optional("key_name", "key")), text(c.optional("value_name", "value"))
	result := new(Dict)
	for _, entry := range elements(v) {
		result.Set(known(item(entry, keyName)), defined(item(entry, valueName)))
	}
	return result
}
