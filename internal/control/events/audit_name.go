package events

import (
	"context"
	"encoding/json"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// machineNameOf returns SQL for the name of a machine's live or newest node, or else for serial. The
// hostname of a machine that nobody has approved is its own claim.
func machineNameOf(uuid, serial string) string {
	return `COALESCE((SELECT NULLIF(n.hostname, '') FROM nodes n WHERE n.server_uuid = ` + uuid + `
 ORDER BY n.state = 'decommissioned', n.created_at DESC LIMIT 1), ` + serial + `, '')`
}

var (
	machineNameQuery = db.Define("audit/machine-name", `SELECT `+machineNameOf("$1",
		`(SELECT serial FROM registrations WHERE server_uuid = $1), (SELECT hostname FROM expected_machines WHERE expected_id = $1)`))

	// nameQueries find the name of an ID, for each type of subject that has one.
	nameQueries = map[string]*db.Query{
		"registration":     machineNameQuery,
		"machine-of":       machineNameQuery,
		"condition":        machineNameQuery,
		"power":            machineNameQuery,
		"node":             db.Define("audit/node-name", `SELECT `+store.NodeNameOf("$1")),
		"machine":          db.Define("audit/identity-name", `SELECT `+machineNameOf("m.server_uuid", "m.serial")+` FROM machines m WHERE m.machine_id = $1`),
		"expected-machine": db.Define("audit/expected-name", `SELECT hostname FROM expected_machines WHERE expected_id = $1`),
		"placement":        db.Define("audit/placement-name", `SELECT name FROM placements WHERE placement_id = $1`),
		"disk":             db.Define("audit/disk-name", `SELECT document FROM disks WHERE disk_id = $1`),
	}
)

// addNames sets the names of the entries' subjects and actors.
func (s *Service) addNames(ctx context.Context, entries []api.AuditEntry) error {
	return s.Read(ctx, "naming the subjects of audit entries", func(r *db.ReadTx) (err error) {
		names := map[string]string{}
		nameOf := func(subject string) string {
			name, known := names[subject]
			subjectType, id, _ := strings.Cut(subject, "/")
			if q := nameQueries[subjectType]; !known && q != nil && err == nil {
				if _, err = r.Get(q, []any{id}, &name); subjectType == "disk" {
					var d api.Disk
					json.Unmarshal([]byte(name), &d) // an unknown disk has no name
					name = strings.TrimSpace(d.Serial)
				}
				names[subject] = name
			}
			return name
		}
		for i := range entries {
			e := &entries[i]
			e.SubjectName = nameOf(e.Subject)
			if id, isNode := strings.CutPrefix(e.Actor, "node:"); isNode && db.LimitOf(ctx).Allows(id) {
				e.ActorName = nameOf(store.NodeSubject(id))
			}
		}
		return err
	})
}
