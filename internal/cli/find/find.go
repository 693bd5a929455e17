// Package find resolves what a user types, such as a hostname, a serial number or an ID prefix, to one
// object of the fleet. A reference that matches several objects is an error.
package find

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// prefer returns the elements that are preferred, or all if none is.
func prefer[T any](all []T, preferred func(T) bool) []T {
	if !slices.ContainsFunc(all, preferred) {
		return all
	}
	return slices.DeleteFunc(slices.Clone(all), func(v T) bool { return !preferred(v) })
}

func firstFew[T any](all []T, describe func(T) string) string {
	var names []string
	for _, v := range all[:min(len(all), 5)] {
		names = append(names, describe(v))
	}
	if more := len(all) - len(names); more > 0 {
		names = append(names, fmt.Sprintf("and %d more", more))
	}
	return strings.Join(names, ", ")
}

// ByIDPrefix expands a unique ID prefix. A full UUID is not looked up, because its
// object may have been deleted. noun and list (the command that lists such objects)
// appear in errors.
func ByIDPrefix[T any](noun, list, ref string, all func() ([]T, error), id func(T) string) (string, error) {
	low := strings.ToLower(strings.TrimSpace(ref))
	if _, err := api.ParseUUID(low); err == nil {
		return low, nil
	}
	ts, err := all()
	if err != nil {
		return "", err
	}
	var found []string
	for _, t := range ts {
		switch is := id(t); {
		case is == low || is == ref:
			return is, nil
		case api.MatchesID(is, low):
			found = append(found, is)
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return "", cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no %s has the ID or ID prefix %.64q", noun, ref), list)
	}
	return "", cmdutil.WithHint(cmdutil.Usagef("%d %s IDs start with %s: use a longer prefix", len(found), noun, low), list)
}
