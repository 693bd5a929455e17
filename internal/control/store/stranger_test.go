package store

import (
	"encoding/json"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// A stranger is one of whom nothing is known: each thing that may be known, by
// itself, takes a machine the long way.
func TestStranger(t *testing.T) {
	b := boxNo(1)
	text := strings.Replace(string(b.sysinfo()), `"Boot Parameters"`, `"Muster":{"macs":["52:54:00:99:00:01"],"boot_mac":"52:54:00:99:00:02","disks":[{"path":"/dev/vda","size_bytes":1,"serial":"D1","contents":[{"kind":"zfs","stamp":"`+boxNo(7).uuid+`"}]}]},"Boot Parameters"`, 1)
	uuid, what, err := read(b.uuid, json.RawMessage(text))
	if err != nil {
		t.Fatal(err)
	}
	other := api.SwapUUID(uuid)
	shown := func(kind, value string) func(*tx) error {
		return func(x *tx) error {
			_, err := x.execRows(addEvidence, 3, []any{kind, value, "m"})
			return err
		}
	}
	do := func(q *query, args ...any) func(*tx) error {
		return func(x *tx) error {
			_, err := x.exec(q, args...)
			return err
		}
	}
	engines(t, func(t *testing.T, s *Store) {
		for name, c := range map[string]struct {
			know  func(*tx) error
			known bool
		}{
			"nothing":               {func(*tx) error { return nil }, false},
			"another's evidence":    {shown("mac", "52:54:00:11:22:33"), false},
			"the UUID":              {shown("uuid", inventory.UUIDKey(other)), true},
			"the serial number":     {shown("serial", strings.ToLower(b.serial)), true},
			"the card":              {shown("mac", b.mac), true},
			"a card of our own":     {shown("mac", "52:54:00:99:00:01"), true},
			"the card it booted by": {shown("mac", "52:54:00:99:00:02"), true},
			"a disk":                {shown("disk", what.facts.Disks[0].Identity()), true},
			"the stamp of a pool":   {shown("uuid", inventory.UUIDKey(boxNo(7).uuid)), true},
			"an imported card":      {do(addExpectedEvidence, "mac", b.mac, "x"), true},
			"an imported serial":    {do(addExpectedEvidence, "serial", strings.ToLower(b.serial), "x"), true},
			"a tombstone":           {do(addTombstone, other, "", 1, "ada", "", 1), true},
			"a node":                {do(addNode, "n", other, "", "in_service", "in_service", 1, nil, 1), true},
			"a collection":          {do(addCollection, uuid, 1, "", "sysinfo", 1, []byte("d"), "{}"), true},
			"a boot record": {func(x *tx) error {
				r, err := findRecord(x, "52:54:00:77:00:01")
				if err == nil {
					r.State, r.ServerUUID = api.Discovered, other
					err = x.putRecord(r, 1)
				}
				return err
			}, true},
		} {
			var m *machine
			err := s.write(t.Context(), "looking", start, ada, func(x *tx) (err error) {
				if err = c.know(x); err == nil {
					m, err = x.stranger(uuid, what)
				}
				if err == nil {
					err = errOnlyTried
				}
				return err
			})
			if !api.IsCode(err, api.CodeConflict) || (m == nil) != c.known {
				t.Errorf("%s: known %t, and not %t: %v", name, m == nil, c.known, err)
			}
		}
		must[any](t)(s.Register(t.Context(), start, nobody, b.request()))
		must[any](t)(nil, s.write(t.Context(), "looking", start, ada, func(x *tx) error {
			if m, err := x.stranger(other, said{}); err != nil || m != nil {
				t.Errorf("a registered machine is a stranger: %v", err)
			}
			return nil
		}))
	})
}
