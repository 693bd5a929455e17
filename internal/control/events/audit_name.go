package events

import (
	"context"
	"encoding/json"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// machineNameOf returns an SQL expression for a machine's name: the hostname of its live node, or else
// of its newest node, or else the value of the argument serial. Both arguments are SQL expressions. The
// hostname that an unapproved machine reports is never used, because the machine can choose it freely.
func machineNameOf(uuid, serial string) string {
	return `COALESCE((SELECT NULLIF(n.hostname, '') FROM nodes n WHERE n.server_uuid = ` + uuid + `
 ORDER BY n.state = 'decommissioned', n.created_at DESC LIMIT 1), ` + serial + `, '')`
}

var (
	machineNameQuery = db.Define("audit/machine-name", `SELECT `+machineNameOf("$1",
		`(SELECT serial FROM registrations WHERE server_uuid = $1), (SELECT hostname FROM expected_machines WHERE expected_id = $1)`))

	// nameQueries maps the TYPE of an audit subject "TYPE/ID" to the query that finds a display name for the ID.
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
		names := subjectNames{from: r, cache: map[string]string{}}
		for i := range entries {
			e := &entries[i]
			if e.SubjectName, err = names.find(e.Subject); err != nil {
				return err
			}
			// Name a node that acted only if the caller may see that node.
			if id, isNode := strings.CutPrefix(e.Actor, "node:"); isNode && db.LimitOf(ctx).Allows(id) {
				if e.ActorName, err = names.find(store.NodeSubject(id)); err != nil {
					return err
				}
			}
		}
		return nil
	})
}

// subjectNames looks up the names of audit subjects, each only once.
type subjectNames struct {
	from  db.Querier
	cache map[string]string
}

// find returns the name of an audit subject, or "" if it has none.
func (n subjectNames) find(subject string) (string, error) {
	name, isCached := n.cache[subject]
	subjectType, id, _ := strings.Cut(subject, "/")
	q := nameQueries[subjectType]
	if isCached || q == nil {
		return name, nil
	}
	if _, err := n.from.Get(q, []any{id}, &name); err != nil {
		return "", err
	}
	if subjectType == "disk" {
		// The query returns the disk's JSON document. An unknown disk has none, and so has no name.
		var d api.Disk
		json.Unmarshal([]byte(name), &d)
		name = strings.TrimSpace(d.Serial)
	}
	n.cache[subject] = name
	return name, nil
}
