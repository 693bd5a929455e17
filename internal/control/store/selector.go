package store

import (
	"encoding/json"
	"maps"
	"slices"
	"sync"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	nodeAttributesQuery = db.Define("nodes/attributes", `
SELECT n.node_id, n.node_id, n.labels, n.hostname, n.policy, n.state,
 COALESCE(r.state, ''), COALESCE(r.manufacturer, ''), COALESCE(r.product, ''), COALESCE(r.serial, ''), COALESCE(l.image, ''),
 COALESCE(m.document, '{}')
FROM nodes n LEFT JOIN registrations r ON r.server_uuid = n.server_uuid LEFT JOIN node_links l ON l.node_id = n.node_id
 LEFT JOIN node_mirrors m ON m.node_id = n.node_id AND m.kind = 'software' ORDER BY n.node_id`)
	diskAttributesQuery = db.Define("disks/attributes", `SELECT disk_id, node_id, labels FROM disks ORDER BY disk_id`)
)

// OfLimitedMachines is the db.List.Within of a table that has the column server_uuid.
const OfLimitedMachines = "server_uuid IN (SELECT n.server_uuid FROM nodes n WHERE n.node_id IN " + db.LimitedNodes + ")"

// What the filters of lists refer to.
var (
	NodeReference = &db.Reference{Missing: "there is no node with the ID %.70q; IDs: %s",
		Exists: db.Define("nodes/exists", `SELECT 1 FROM nodes WHERE node_id = $1`),
		List:   db.Define("nodes/ids", `SELECT node_id FROM nodes ORDER BY node_id LIMIT 100`)}
	ModuleReference = &db.Reference{Missing: "there is no module %.70q; modules: %s",
		Exists: db.Define("modules/exists", `SELECT 1 FROM modules WHERE name = $1 LIMIT 1`),
		List:   db.Define("modules/names", `SELECT DISTINCT name FROM modules ORDER BY name LIMIT 100`)}
)

// softwareColumn names the column that holds an api.SoftwareSummary. No selector can have it as a key.
const softwareColumn = "(software)"

// nodeProperties names the columns of nodeAttributesQuery that follow the labels.
var nodeProperties = []string{"host", "policy", "state", "registration", "vendor", "model", "serial", "image", softwareColumn}

// SelectNodes returns the IDs of the nodes that match a selector, or nil if it is empty.
func SelectNodes(from db.Querier, selector string) (map[string]bool, error) {
	return selectRows(from, nodeAttributesQuery, api.NodeSelectorKeys, selector, nodeProperties)
}

// SelectDisks is like SelectNodes for the labels of disks.
func SelectDisks(from db.Querier, selector string) (map[string]bool, error) {
	return selectRows(from, diskAttributesQuery, api.SelectorKeys{Noun: "disk"}, selector, nil)
}

// MatchNodes is SelectNodes for a selector that was checked when it was stored. A label or name that
// no node has any longer is no typing error there, and the rest of the selector still applies.
func MatchNodes(from db.Querier, selector string) (map[string]bool, error) {
	if selector == "" {
		return nil, nil
	}
	s, err := api.ParseSelector(selector)
	if err != nil {
		return nil, err
	}
	all, err := findAttributes(from, nodeAttributesQuery, api.NodeSelectorKeys, nodeProperties)
	if err != nil {
		return nil, err
	}
	return matchEach(s, all), nil
}

func selectRows(from db.Querier, q *db.Query, keys api.SelectorKeys, selector string, properties []string) (map[string]bool, error) {
	if selector == "" {
		return nil, nil
	}
	all, err := findAttributes(from, q, keys, properties)
	if err != nil {
		return nil, err
	}
	s, err := keys.Parse(selector, maps.Values(all))
	if err != nil {
		return nil, err
	}
	return matchEach(s, all), nil
}

func matchEach(s api.Selector, all map[string]api.Attributes) map[string]bool {
	matches := map[string]bool{}
	for id, a := range all {
		matches[id] = s.Matches(a)
	}
	return matches
}

// findAttributes reads the rows of q, whose columns are an ID, the ID of a node, labels and the
// properties. It ignores the rows outside the reader's limit, so that no error mentions them.
func findAttributes(from db.Querier, q *db.Query, keys api.SelectorKeys, properties []string) (map[string]api.Attributes, error) {
	column := map[string]int{}
	for i, key := range properties {
		column[key] = i
	}
	all, limit := map[string]api.Attributes{}, db.LimitOfRead(from)
	if err := from.Each(q, nil, func(scan func(...any) error) error {
		var id, nodeID, labels string
		values, dest := make([]string, len(properties)), []any{&id, &nodeID, &labels}
		for i := range values {
			dest = append(dest, &values[i])
		}
		if err := scan(dest...); err != nil || !limit.Allows(nodeID) {
			return err
		}
		if i, has := column["image"]; has {
			values[i] = api.ParseImageRef(values[i]).Name
		}
		software := sync.OnceValue(func() (s api.SoftwareSummary) { // most selectors do not need it
			if i, has := column[softwareColumn]; has {
				_ = json.Unmarshal([]byte(values[i]), &s) // if it is unreadable, the properties are unknown
			}
			return s
		})
		a := api.Attributes{Property: func(key string) string {
			if i, has := column[key]; has {
				return values[i]
			}
			if keys.States[key] != nil || slices.Contains(keys.Texts, key) {
				return software().Property(key)
			}
			return ""
		}}
		var err error
		if labels != "" {
			err = json.Unmarshal([]byte(labels), &a.Labels)
		}
		all[id] = a
		return err
	}); err != nil {
		return nil, err
	}
	return all, nil
}
