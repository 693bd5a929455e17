package inventory_test

import (
	"reflect"
	"slices"
	"strings"
	"testing"

	"muster.internal/api/module"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/testbed/expect"
)

// A module states its needs by the names of the fields of a node's Profile. module.NeedNames must list exactly the JSON names
// of the fields that describe a simple feature.
func TestNeedNames(t *testing.T) {
	var names []string
	for f := range reflect.TypeFor[inventory.Profile]().Fields() {
		if f.Type.Kind() == reflect.Pointer || f.Type.Kind() == reflect.Map {
			continue // not a simple value
		}
		if f.Tag.Get("json") == "-" {
			continue // not sent to the control plane
		}
		if strings.HasPrefix(f.Name, "Overlay") || f.Name == "Unresponsive" {
			continue // a key or a fault, not a feature
		}
		name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		names = append(names, name)
	}
	slices.Sort(names)
	expect.Equal(t, "module.NeedNames, compared with the fields of Profile", module.NeedNames, names)
}
