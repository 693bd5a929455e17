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
	lastChangeQuery   = db.Define("confinement/last-change", `SELECT COALESCE(MAX(seq), 0) FROM nodes`)
	changedNodesQuery = db.Define("confinement/changed-nodes", `
SELECT node_id, state = 'decommissioned' AS decommissioned, labels, lost_labels, server_uuid, hostname
FROM nodes
WHERE seq > $1`)
)

// A nodeRow is what a directory is made from.
type nodeRow struct {
	Decommissioned                           bool
	Labels, LostLabels, ServerUUID, Hostname string
}

// A directory holds the labels and names of all nodes. It is replaced when one of its rows has changed.
type directory struct {
	rows map[string]nodeRow // by node ID
	// labels is by node ID. It omits decommissioned nodes, whose machines may have gone to another team.
	labels map[string]map[string]string
	// These give the IDs of the nodes that have an ID, short ID or server UUID, and that have a hostname.
	byID, byName map[string][]string
	limits       map[string]*db.Limit // by selector
}

// limitOf returns the current directory, and the nodes that a selector matches in it.
func (s *Service) limitOf(ctx context.Context, selector string) (*directory, *db.Limit, error) {
	seq, err := db.Load(ctx, s.Read, "checking for changed nodes", lastChange)
	if err != nil {
		return nil, nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.latest == nil || s.seq != seq {
		if err := s.Snapshot(ctx, "reading the labels of nodes", s.catchUp); err != nil {
			return nil, nil, err
		}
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

// catchUp makes the directory current. Most changes to nodes, such as drains, leave it as it is.
func (s *Service) catchUp(r *db.ReadTx) error {
	seq, err := lastChange(r)
	if err != nil {
		return err
	}
	isCurrent := s.latest != nil && s.seq <= seq
	if isCurrent {
		changed, err := readRows(r, s.seq)
		if err != nil {
			return err
		}
		for id, row := range changed {
			isCurrent = isCurrent && s.latest.rows[id] == row
		}
	}
	if !isCurrent {
		d, err := readDirectory(r)
		if err != nil {
			return err
		}
		s.latest = d
	}
	s.seq = seq
	return nil
}

// readRows returns the nodes that have changed after an audit entry.
func readRows(r *db.ReadTx, after int64) (map[string]nodeRow, error) {
	return db.Map[string, nodeRow](r, changedNodesQuery, after)
}

func readDirectory(r *db.ReadTx) (_ *directory, err error) {
	d := &directory{
		labels: map[string]map[string]string{}, limits: map[string]*db.Limit{},
		byID: map[string][]string{}, byName: map[string][]string{},
	}
	if d.rows, err = readRows(r, -1); err != nil {
		return nil, err
	}
	for id, n := range d.rows {
		for _, key := range []string{id, api.ShortID(id), n.ServerUUID} {
			d.byID[key] = append(d.byID[key], id)
		}
		if d.byName[n.Hostname] = append(d.byName[n.Hostname], id); n.Decommissioned || n.Labels == "" {
			continue
		}
		var labels map[string]string
		if err := json.Unmarshal([]byte(n.Labels), &labels); err != nil {
			return nil, err
		}
		for key := range strings.FieldsSeq(n.LostLabels) {
			delete(labels, key)
		}
		d.labels[id] = labels
	}
	return d, nil
}

func (d *directory) isNode(id string) bool { return slices.Contains(d.byID[id], id) }

// owns reports whether an object that the request names belongs to the caller's nodes.
func (r *request) owns(kind, id string) (bool, error) {
	switch {
	case kind == "rollout":
		return r.ownsRollout(id)
	case kind == "machine" && r.directory.isNode(id):
		kind = "node"
	}
	o, err := r.OwnerOf(r.ctx, kind+"/"+id)
	if err == nil && kind == "machine" && o.NodeID == "" {
		o, err = r.OwnerOf(r.ctx, "registration/"+id)
	}
	return r.limit.Nodes[o.NodeID], err
}

// ownsEntry reports whether the audit entry seq about a subject belongs to the caller's nodes. seq is 0 for the present.
func (r *request) ownsEntry(subject string, seq int64) (bool, error) {
	o, err := r.OwnerOf(r.ctx, subject)
	if err != nil || !r.limit.Nodes[o.NodeID] || seq != 0 && seq < o.Since {
		return false, err
	}
	if id, isRollout := strings.CutPrefix(subject, "rollout/"); isRollout {
		return r.ownsRollout(id)
	}
	return true, nil
}

func (r *request) ownsRollout(ref string) (bool, error) {
	rollout, err := r.planning.LoadRollout(r.ctx, ref)
	if api.IsCode(err, api.CodeNotFound) || api.IsCode(err, api.CodeInvalid) {
		return false, nil
	}
	return rollout.OnlyOn(r.limit.Nodes), err
}
