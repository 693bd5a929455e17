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

// A nodeRow holds the columns of a node that a directory is built from.
type nodeRow struct {
	Decommissioned                           bool
	Labels, LostLabels, ServerUUID, Hostname string
}

// A directory holds the labels and names of all nodes. When any nodeRow changes, a new directory is
// built.
type directory struct {
	rows map[string]nodeRow // by node ID
	// labels is by node ID. It omits decommissioned nodes, whose machines may have gone to another team.
	labels map[string]map[string]string
	// byID maps a node ID, a short ID or a server UUID to the IDs of the nodes that have it. byName
	// does the same for a hostname.
	byID, byName map[string][]string
	limits       map[string]*db.Limit // by selector
}

// limitOf returns the current labels and names of all nodes, and the set of nodes that the selector
// matches. Both are cached until the labels or names of a node change.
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

// lastChange returns the audit sequence number of the latest change to any node.
func lastChange(r *db.ReadTx) (seq int64, err error) {
	_, err = r.Get(lastChangeQuery, nil, &seq)
	return seq, err
}

// catchUp rebuilds s.latest if the labels or names of a node have changed. Most changes to nodes, such
// as drains, affect neither. The caller must hold s.mu.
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

// readRows returns, by ID, the nodes whose latest change has an audit sequence number greater than
// afterSeq. With -1, it returns all nodes.
func readRows(r *db.ReadTx, afterSeq int64) (map[string]nodeRow, error) {
	return db.Map[string, nodeRow](r, changedNodesQuery, afterSeq)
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
		d.byName[n.Hostname] = append(d.byName[n.Hostname], id)
		if n.Decommissioned || n.Labels == "" {
			continue
		}
		var labels map[string]string
		if err := json.Unmarshal([]byte(n.Labels), &labels); err != nil {
			return nil, err
		}
		// If a restore of the database has lost the latest change to a label, the stored value may be
		// outdated. Such a label must not give an operator access to the node.
		for key := range strings.FieldsSeq(n.LostLabels) {
			delete(labels, key)
		}
		d.labels[id] = labels
	}
	return d, nil
}

func (d *directory) isNode(id string) bool { return slices.Contains(d.byID[id], id) }

// owns reports whether the object with this kind and ID belongs to the nodes that the caller may access.
func (r *request) owns(kind, id string) (bool, error) {
	switch {
	case kind == "rollout":
		return r.ownsRollout(id)
	case kind == "machine" && r.directory.isNode(id):
		kind = "node"
	}
	owner, err := r.OwnerOf(r.ctx, kind+"/"+id)
	if err != nil {
		return false, err
	}
	if kind == "machine" && owner.NodeID == "" { // the ID may be the machine's server UUID
		owner, err = r.OwnerOf(r.ctx, "registration/"+id)
	}
	return r.limit.Nodes[owner.NodeID], err
}

// ownsEntry reports whether the audit entry with this subject and sequence number belongs to the
// nodes that the caller may access. An entry from before the subject belonged to its present node does
// not. With seq 0, ownsEntry reports whether the subject belongs to those nodes now.
func (r *request) ownsEntry(subject string, seq int64) (bool, error) {
	owner, err := r.OwnerOf(r.ctx, subject)
	if err != nil {
		return false, err
	}
	predatesOwner := seq != 0 && seq < owner.Since
	if !r.limit.Nodes[owner.NodeID] || predatesOwner {
		return false, nil
	}
	if id, isRollout := strings.CutPrefix(subject, "rollout/"); isRollout {
		return r.ownsRollout(id)
	}
	return true, nil
}

// ownsRollout reports whether the rollout exists and concerns only the caller's nodes.
func (r *request) ownsRollout(ref string) (bool, error) {
	rollout, err := r.planning.LoadRollout(r.ctx, ref)
	if api.IsCode(err, api.CodeNotFound) || api.IsCode(err, api.CodeInvalid) {
		return false, nil
	}
	return rollout.OnlyOn(r.limit.Nodes), err
}
