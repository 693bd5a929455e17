// Package find resolves what a user types, such as a hostname, a serial number or an ID prefix, to one
// object of the fleet. A reference that matches several objects is an error.
//
// If several machines have the same name, most commands choose the machine whose name is most reliable,
// such as an approved machine over an unapproved one. A destructive command refuses to choose.
// A command acts on the IDs that the user has confirmed, and never looks a name up again.
package find

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// prefer returns the elements for which preferred is true. If there are none, it returns all elements.
func prefer[T any](all []T, preferred func(T) bool) []T {
	if !slices.ContainsFunc(all, preferred) {
		return all
	}
	return slices.DeleteFunc(slices.Clone(all), func(v T) bool { return !preferred(v) })
}

// firstFew joins the descriptions of the first five elements, and says how many more there are.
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

// ByIDPrefix returns the ID of the one object whose ID is ref or starts with ref. A full UUID is
// returned without calling fetch, so that it can name a deleted object, which fetch would not list.
// Two arguments appear only in errors: noun names the kind of object, and listCommand is the command
// that lists such objects.
func ByIDPrefix[T any](noun, listCommand, ref string, fetch func() ([]T, error), idOf func(T) string) (string, error) {
	low := strings.ToLower(strings.TrimSpace(ref))
	if _, err := api.ParseUUID(low); err == nil {
		return low, nil
	}
	objects, err := fetch()
	if err != nil {
		return "", err
	}
	var found []string
	for _, object := range objects {
		switch id := idOf(object); {
		case id == low || id == ref:
			return id, nil
		case api.MatchesID(id, low):
			found = append(found, id)
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return "", cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no %s has the ID or ID prefix %.64q", noun, ref), listCommand)
	}
	return "", cmdutil.WithHint(cmdutil.Usagef("%d %s IDs start with %s: use a longer prefix", len(found), noun, low), listCommand)
}
