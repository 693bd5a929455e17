package store

import (
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

var (
	uuidKnown = define("machines/uuid-known", `
SELECT 1 FROM registrations WHERE server_uuid IN ($1, $2)
UNION ALL SELECT 1 FROM tombstones WHERE server_uuid IN ($1, $2)
UNION ALL SELECT 1 FROM nodes WHERE server_uuid IN ($1, $2)
UNION ALL SELECT 1 FROM boot_records WHERE server_uuid IN ($1, $2) AND server_uuid <> ''
UNION ALL SELECT 1 FROM collections WHERE server_uuid IN ($1, $2)
LIMIT 1`)
	evidenceKnown = defineMany("evidence/known", func(n int) string {
		given := `(VALUES ` + rows(n, 2, "text", "text") + `) AS given`
		return `
SELECT 1 FROM ` + given + ` JOIN evidence e ON e.kind = given.column1 AND e.value = given.column2
UNION ALL SELECT 1 FROM ` + given + ` JOIN expected_evidence w ON w.kind = given.column1 AND w.value = given.column2
LIMIT 1`
	})
)

// stranger is a machine of which nothing at all is known, nil if something is:
// nothing has its UUID, in either byte order, and nobody has shown anything
// that it shows, registered or waiting, or was imported with it. Most machines
// come as strangers, and what would be looked up for them one by one is not
// there.
func (t *tx) stranger(uuid string, what said) (*machine, error) {
	known := false
	found := func(scan func(...any) error) error {
		known = true
		return scan(new(int))
	}
	err := t.each(uuidKnown, []any{uuid, api.SwapUUID(uuid)}, found)
	if err == nil && !known {
		err = evidenceKnown.parts(2, shownBy(uuid, what.facts), func(q *query, keys []any) error {
			if known {
				return nil
			}
			return t.each(q, keys, found)
		})
	}
	if err != nil || known {
		return nil, err
	}
	r := &registration{Registration: api.Registration{ServerUUID: uuid, RegisteredAt: t.now}, stranger: true}
	return &machine{uuid: uuid, reg: r}, nil
}

// shownBy is all that a machine shows that may be evidence, as it is kept.
func shownBy(uuid string, f inventory.Facts) (keys []any) {
	keys = append(keys, "uuid", inventory.UUIDKey(uuid))
	if f.Serial != "" {
		keys = append(keys, "serial", strings.ToLower(f.Serial))
	}
	for _, mac := range f.MACs {
		keys = append(keys, "mac", mac)
	}
	if f.AdminMAC != "" {
		keys = append(keys, "mac", f.AdminMAC)
	}
	for _, d := range f.Disks {
		if id := d.Identity(); id != "" {
			keys = append(keys, "disk", id)
		}
		for _, c := range d.Contents {
			if stamp, err := api.ParseUUID(c.Stamp); err == nil {
				keys = append(keys, "uuid", inventory.UUIDKey(stamp))
			}
		}
	}
	return keys
}
