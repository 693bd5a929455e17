package confinement

import (
	"context"
	"encoding/json"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

var (
	lastChangeQuery = db.Define("confinement/last-change", `SELECT COALESCE(MAX(seq), 0) FROM nodes`)
	directoryQuery  = db.Define("confinement/directory", `
SELECT n.node_id, n.state, n.labels, n.lost_labels, n.server_uuid, n.hostname, COALESCE(r.serial, '')
FROM nodes n LEFT JOIN registrations r ON r.server_uuid = n.server_uuid`)

	machineOwnerQuery = db.Define("confinement/machine", `
SELECT node_id FROM nodes WHERE state <> 'decommissioned'
 AND server_uuid = COALESCE((SELECT m.server_uuid FROM machines m WHERE m.machine_id = $1), $1)`)
	// ownerQueries return the node of an object, by its kind or the type of its audit subject.
	ownerQueries = map[string]*db.Query{
		"machine": machineOwnerQuery, "registration": machineOwnerQuery, "power": machineOwnerQuery,
		"disk":      db.Define("confinement/disk", `SELECT node_id FROM disks WHERE disk_id = $1`),
		"placement": db.Define("confinement/placement", `SELECT node_id FROM placements WHERE placement_id = $1`),
	}
)

// A directory holds the labels and names of all nodes. It is read again when a node has changed.
type directory struct {
	seq int64
	// labels is by node ID. It omits decommissioned nodes, whose machines may have gone to another team.
	labels  map[string]map[string]string
	named   map[string][]string  // the IDs of the nodes that have an ID, name, serial number or UUID
	lengths []int                // of the keys of named, longest first
	limits  map[string]*db.Limit // by selector
}

// limitOf returns the current directory, and the nodes that a selector matches in it.
func (s *Service) limitOf(ctx context.Context, selector string) (*directory, *db.Limit, error) {
	seq, err := db.Load(ctx, s.Read, "checking for changed nodes", lastChange)
	if err != nil {
		return nil, nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.latest == nil || s.latest.seq != seq {
		d, err := db.Load(ctx, s.Snapshot, "reading the labels of nodes", readDirectory)
		if err != nil {
			return nil, nil, err
		}
		s.latest = d
	}
	d := s.latest
	if d.limits[selector] == nil {
		limit, err := api.ParseNodeLimit(selector)
		if err != nil {
			return nil, nil, err
		}
		nodes := map[string]bool{}
		for id, labels := range d.labels {
			if limit.Matches(labels) {
				nodes[id] = true
			}
		}
		d.limits[selector] = db.NewLimit(nodes)
	}
	return d, d.limits[selector], nil
}

func lastChange(r *db.ReadTx) (seq int64, err error) {
	_, err = r.Get(lastChangeQuery, nil, &seq)
	return seq, err
}

func readDirectory(r *db.ReadTx) (_ *directory, err error) {
	d := &directory{labels: map[string]map[string]string{}, named: map[string][]string{}, limits: map[string]*db.Limit{}}
	if d.seq, err = lastChange(r); err != nil {
		return nil, err
	}
	err = r.Each(directoryQuery, nil, func(scan func(...any) error) error {
		var n api.Node
		var labels, lost string
		if err := scan(&n.ID, &n.State, &labels, &lost, &n.ServerUUID, &n.Hostname, &n.Serial); err != nil {
			return err
		}
		for _, name := range []string{n.ID, api.ShortID(n.ID), n.ServerUUID, n.Hostname, n.Serial, n.Title()} {
			d.addName(name, n.ID)
		}
		if n.State == api.NodeDecommissioned || labels == "" {
			return nil
		}
		err := json.Unmarshal([]byte(labels), &n.Labels)
		for key := range strings.FieldsSeq(lost) {
			delete(n.Labels, key)
		}
		d.labels[n.ID] = n.Labels
		return err
	})
	slices.Sort(d.lengths)
	slices.Reverse(d.lengths)
	return d, err
}

func (d *directory) addName(name, nodeID string) {
	if name == "" {
		return
	}
	if d.named[name] = append(d.named[name], nodeID); !slices.Contains(d.lengths, len(name)) {
		d.lengths = append(d.lengths, len(name))
	}
}

func (d *directory) isNode(id string) bool { return slices.Contains(d.named[id], id) }

// owns reports whether an object belongs to the caller's nodes. One of an unknown kind does not.
func (r *request) owns(kind, id string) (bool, error) {
	switch d := r.directory; {
	case kind == "node", kind == "machine" && d.isNode(id):
		return r.limit.Nodes[id], nil
	case kind == "rollout":
		rollout, err := r.planning.LoadRollout(r.ctx, id)
		if api.IsCode(err, api.CodeNotFound) || api.IsCode(err, api.CodeInvalid) {
			return false, nil
		}
		return rollout.RebootsOnly(r.limit.Nodes), err
	case ownerQueries[kind] == nil:
		return false, nil
	}
	return db.Load(r.ctx, r.Read, "finding the node of an object", func(from *db.ReadTx) (bool, error) {
		var nodeID string
		_, err := from.Get(ownerQueries[kind], []any{id}, &nodeID)
		return r.limit.Nodes[nodeID], err
	})
}
