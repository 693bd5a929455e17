package store

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

const nodeColumns = `node_id, server_uuid, hostname, policy, state, by_hand, keep_boot_records, created_at, last_seen, labels, reservoir, note,
 COALESCE((SELECT r.serial FROM registrations r WHERE r.server_uuid = nodes.server_uuid), ''),
 COALESCE((SELECT r.state FROM registrations r WHERE ` + isHeld + `), '')`

// isHeld is the SQL condition that joins a node to its registration r when that
// registration prevents the node from serving.
const isHeld = `r.server_uuid = nodes.server_uuid AND r.state IN ('pending', 'disabled') AND nodes.state <> 'decommissioned' AND nodes.policy <> 'expunged'`

var (
	nodesOf   = define("nodes/machine", `SELECT `+nodeColumns+` FROM nodes WHERE server_uuid = $1 ORDER BY created_at`)
	nodesAll  = define("nodes/list", `SELECT `+nodeColumns+` FROM nodes ORDER BY created_at, node_id`)
	nodesHeld = define("nodes/held", `SELECT nodes.node_id, r.state FROM registrations r JOIN nodes ON `+isHeld)
	addNode   = define("nodes/add", `
INSERT INTO nodes (node_id, server_uuid, hostname, policy, state, created_at, last_seen, seq) VALUES ($1, $2, $3, $4, $5, $6, $7, $8)`)
	setNode = define("nodes/set", `
UPDATE nodes SET policy = $2, state = $3, hostname = $4, seq = $5 WHERE node_id = $1 AND policy = $6 AND state = $7`)

	disksOfNode = define("disks/node", `
SELECT disk_id, identity, policy, state, missing_since FROM disks WHERE node_id = $1 ORDER BY created_at, disk_id`)
	addDisk = define("disks/add", `
INSERT INTO disks (disk_id, node_id, identity, document, policy, state, created_at, seq, member) VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)`)
	setDisk = define("disks/set", `
UPDATE disks SET policy = $2, state = $3, seq = $4 WHERE disk_id = $1 AND policy = $5 AND state = $6`)
)

// disk is a current or former disk of a node, or one that a setup plan would use.
type disk struct {
	id       string // empty if not adopted
	identity string
	planned  *api.Disk
	found    *api.Disk // set if it is being adopted now, under the ID in the next field
	next     string
	missing  *time.Time // when it went missing
	policy   api.DiskPolicy
	state    api.DiskState
}

func scanNode(scan func(...any) error) (api.Node, error) {
	var n api.Node
	var created int64
	var seen *int64
	var labels, reservoir string
	if err := scan(&n.ID, &n.ServerUUID, &n.Hostname, &n.Policy, &n.State, &n.Manual, &n.KeepBootRecords, &created, &seen, &labels, &reservoir, &n.Note, &n.Serial, &n.Held); err != nil {
		return n, err
	}
	n.KeepBootRecords = n.KeepBootRecords && n.Policy == api.PolicyGracefulRemove
	n.CreatedAt, n.LastSeen = fromMicro(created), fromMicroPtr(seen)
	err := errors.Join(json.Unmarshal([]byte(labels), &n.Labels), json.Unmarshal([]byte(reservoir), &n.Reservoir))
	if err != nil {
		return n, fmt.Errorf("node %s: %w", n.ID, err)
	}
	return n, nil
}

// findNode returns the machine's live node, or else its newest. Liveness comes first
// because a node that the machine took over may be older than its own former nodes.
func findNode(from source, uuid string) (n api.Node, err error) {
	live := func(n api.Node) int {
		if n.State == api.NodeDecommissioned {
			return 0
		}
		return 1
	}
	err = from.each(nodesOf, []any{uuid}, func(scan func(...any) error) error {
		next, err := scanNode(scan)
		if n.ID == "" || cmp.Or(cmp.Compare(live(next), live(n)), next.CreatedAt.Compare(n.CreatedAt), cmp.Compare(next.ID, n.ID)) > 0 {
			n = next
		}
		return err
	})
	return n, err
}

// findDisks returns the node's disks, keeping the newest of each identity, plus the
// disks of the setup plan.
func findDisks(from source, nodeID string, plan *api.SetupPlan) ([]*disk, error) {
	var ds []*disk
	at := map[string]*disk{}
	if nodeID != "" {
		if err := from.each(disksOfNode, []any{nodeID}, func(scan func(...any) error) error {
			d := new(disk)
			var missing *int64
			if err := scan(&d.id, &d.identity, &d.policy, &d.state, &missing); err != nil {
				return err
			}
			d.missing = fromMicroPtr(missing)
			if old := at[d.identity]; old != nil {
				*old = *d // adopted again: the newer row supersedes the older
				return nil
			}
			at[d.identity] = d
			ds = append(ds, d)
			return nil
		}); err != nil {
			return nil, err
		}
	}
	if plan == nil {
		return ds, nil
	}
	for _, m := range plan.Members() {
		d := at[m.Identity()]
		if d == nil {
			d = &disk{identity: m.Identity()}
			at[d.identity] = d
			ds = append(ds, d)
		}
		d.planned = &m
	}
	return ds, nil
}

// putNode creates or updates the machine's node to match next.
func (t *tx) putNode(m *machine, next lifecycle.State, seq int64) error {
	n := &m.node
	if next.NodeState == n.State && next.NodePolicy == n.Policy && (n.ID == "" || n.Hostname == m.reg.Hostname || m.reg.Hostname == "") {
		return nil
	}
	fresh := n.ID == "" || n.State == api.NodeDecommissioned && next.NodeState != api.NodeDecommissioned
	if !fresh {
		was := *n
		n.Policy, n.State = next.NodePolicy, next.NodeState
		if m.reg.Hostname != "" && n.State != api.NodeDecommissioned {
			n.Hostname = m.reg.Hostname
		}
		if err := t.change(setNode, n.ID, string(n.Policy), string(n.State), n.Hostname, seq, string(was.Policy), string(was.State)); err != nil {
			return err
		}
		if err := t.voidOrders(n); err != nil {
			return err
		}
		return t.tellClaims(n.ID)
	}
	id, err := t.s.newUUID(t.now.UnixMilli())
	if err != nil {
		return err
	}
	*n = api.Node{ID: id, ServerUUID: m.reg.ServerUUID, Hostname: m.reg.Hostname, Policy: next.NodePolicy, State: next.NodeState, CreatedAt: t.now, LastSeen: &t.now}
	m.reg.NodeID = id
	if _, err = t.exec(addNode, id, n.ServerUUID, n.Hostname, string(n.Policy), string(n.State), micro(t.now), micro(t.now), seq); err != nil {
		return err
	}
	t.adopted = append(t.adopted, *n)
	return t.labelImported(n.ServerUUID)
}

// putDisks creates or updates the machine's disks to match next. A decommissioned disk
// that returns to service gets a new row.
func (t *tx) putDisks(m *machine, next lifecycle.State, seq int64) error {
	told := false
	for i, d := range m.disks {
		to := next.Disks[i]
		if to.Policy == d.policy && to.State == d.state {
			continue
		}
		if d.state == api.DiskInService || d.id != "" && to.State != api.DiskInService {
			if err := t.change(setDisk, d.id, string(to.Policy), string(to.State), seq, string(d.policy), string(d.state)); err != nil {
				return err
			}
			d.policy, d.state = to.Policy, to.State
			told = true
			continue
		}
		adopted := cmp.Or(d.found, d.planned)
		if adopted == nil || m.node.ID == "" {
			return fmt.Errorf("machine %s: cannot adopt a disk that is in no plan or has no node", m.reg.ServerUUID)
		}
		document, err := json.Marshal(adopted)
		if err != nil {
			return err
		}
		id := d.next
		if id == "" {
			id, err = t.s.newUUID(t.now.UnixMilli())
		}
		if err != nil {
			return err
		}
		d.id, d.policy, d.state = id, to.Policy, to.State
		if _, err := t.exec(addDisk, id, m.node.ID, d.identity, string(document), string(d.policy), string(d.state), micro(t.now), seq, d.found == nil); err != nil {
			return err
		}
	}
	if told {
		return t.tellClaims(m.node.ID)
	}
	return nil
}

// Nodes returns every node, oldest first, including decommissioned ones.
func (s *Store) Nodes(ctx context.Context) ([]api.Node, error) {
	ns := []api.Node{}
	err := s.read(ctx, "listing nodes", func(r *reading) error {
		ns = ns[:0]
		links, err := findLinks(r)
		if err != nil {
			return err
		}
		return r.each(nodesAll, nil, func(scan func(...any) error) error {
			n, err := scanNode(scan)
			if at, ok := s.LastHeard(n.ServerUUID); ok && n.State != api.NodeDecommissioned {
				n.LastSeen = &at
			}
			n.Link = links[n.ID]
			ns = append(ns, n)
			return err
		})
	})
	return ns, err
}

// heldNodes maps the nodes that their registration prevents from serving to its state.
// There are few, regardless of fleet size.
type heldNodes map[string]api.RegistrationState

func findHeld(from source) (heldNodes, error) {
	all := heldNodes{}
	err := from.each(nodesHeld, nil, func(scan func(...any) error) error {
		var id string
		var state api.RegistrationState
		err := scan(&id, &state)
		all[id] = state
		return err
	})
	return all, err
}

func (h heldNodes) mark(p api.PlacementRecord) api.PlacementRecord {
	if !ended(p.State) {
		p.NodeHeld = h[p.NodeID]
	}
	return p
}
