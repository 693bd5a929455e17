package nodes

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
)

var (
	setReservoirQuery  = db.Define("nodes/reservoir", `UPDATE nodes SET reservoir = $2, seq = $3 WHERE node_id = $1`)
	setDiskLabelsQuery = db.Define("disks/labels", `UPDATE disks SET labels = $2, seq = $3 WHERE disk_id = $1`)
)

// actionReservoir is the audit action for capacity that is withheld from the planner.
const actionReservoir = "reservoir"

// LabelNode sets and removes labels on a node. It is idempotent.
func (op Operations) LabelNode(ctx context.Context, nodeID string, c api.LabelChange) (api.Node, error) {
	all, err := op.LabelNodes(ctx, api.BulkLabelChange{IDs: []string{nodeID}, LabelChange: c})
	if err != nil {
		return api.Node{}, err
	}
	return all[0], nil
}

// LabelNodes sets and removes labels on all the given nodes, or on none.
func (op Operations) LabelNodes(ctx context.Context, c api.BulkLabelChange) (all []api.Node, err error) {
	err = op.Write(ctx, "labeling nodes", op.Now(), op.by, func(t *store.Tx) error {
		all = make([]api.Node, len(c.IDs))
		takesAway := false
		for i, id := range c.IDs {
			if all[i], err = findLiveNode(t, id); err != nil {
				return err
			}
			takesAway = takesAway || takesLabelAway(c.LabelChange, all[i].Labels)
		}
		return guardLabels(t, takesAway, c.Confirm, func() error {
			for i := range all {
				if err := t.LabelNode(&all[i], c.LabelChange); err != nil {
					return err
				}
			}
			return nil
		})
	})
	return all, err
}

// takesLabelAway reports whether c removes or overwrites one of labels.
func takesLabelAway(c api.LabelChange, labels map[string]string) bool {
	next, _, _ := c.Apply(labels) // an invalid change fails when it is made
	return !module.Selects(labels, next)
}

// guardLabels makes a change to labels.
func guardLabels(t *store.Tx, takesAway bool, confirm []string, change func() error) error {
	if !takesAway {
		return planning.GuardAddedLabels(t, confirm, change)
	}
	return planning.GuardChange(t, confirm, change)
}

// SetReservoir sets the node capacity that is withheld from the planner.
func (op Operations) SetReservoir(ctx context.Context, nodeID string, c api.ReservoirChange) (api.Node, error) {
	const most = 1 << 50
	if r := c.Apply(module.Capacity{}); min(r.CPUMillis, r.MemoryMiB, r.DiskMiB) < 0 || max(r.CPUMillis, r.MemoryMiB, r.DiskMiB) > most {
		return api.Node{}, api.Invalid("reservoir", "values must be between 0 and %d", int64(most))
	}
	return op.updateNode(ctx, op.Now(), op.by, nodeID, func(t *store.Tx, n *api.Node) error {
		r := c.Apply(n.Reservoir)
		if n.Reservoir == r {
			return nil
		}
		d := db.Detail{"from": n.Reservoir, "to": r}
		n.Reservoir = r
		return t.SetAuditedField(actionReservoir, store.NodeSubject(n.ID), d, setReservoirQuery, n.ID, r)
	})
}

// NoteNode sets the note on a node.
func (op Operations) NoteNode(ctx context.Context, nodeID string, note api.Note) (api.Node, error) {
	return op.updateNode(ctx, op.Now(), op.by, nodeID, func(t *store.Tx, n *api.Node) error {
		m, err := store.FindHardware(t, store.HardwareByUUIDQuery, n.ServerUUID)
		if err != nil {
			return err
		}
		return t.SetNote(m, note.Note)
	})
}

// updateNode runs f on a node in a write transaction. It rejects decommissioned nodes.
func (s *Service) updateNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, f func(*store.Tx, *api.Node) error) (n api.Node, err error) {
	err = s.Write(ctx, "updating a node", now, by, func(t *store.Tx) error {
		if n, err = findLiveNode(t, nodeID); err != nil {
			return err
		}
		return f(t, &n)
	})
	return n, err
}

// findLiveNode returns a node, or a conflict if it is decommissioned.
func findLiveNode(t *store.Tx, nodeID string) (api.Node, error) {
	m, err := t.LoadMachineByNode(nodeID)
	if err != nil {
		return api.Node{}, err
	}
	if m.Node.State == api.NodeDecommissioned {
		p := api.Problemf(api.CodeConflict, "cannot update node %s: it is decommissioned", m.Node.Title())
		p.State = string(m.Node.State)
		return m.Node, p
	}
	return m.Node, nil
}

// LabelDisk sets and removes labels on a disk.
func (op Operations) LabelDisk(ctx context.Context, diskID string, c api.LabelChange) (api.NodeDisk, error) {
	all, err := op.LabelDisks(ctx, api.BulkLabelChange{IDs: []string{diskID}, LabelChange: c})
	if err != nil {
		return api.NodeDisk{}, err
	}
	return all[0], nil
}

// LabelDisks sets and removes labels on all the given disks, or on none.
func (op Operations) LabelDisks(ctx context.Context, c api.BulkLabelChange) (all []api.NodeDisk, err error) {
	err = op.Write(ctx, "labeling disks", op.Now(), op.by, func(t *store.Tx) error {
		all = make([]api.NodeDisk, len(c.IDs))
		takesAway := false
		for i, id := range c.IDs {
			if all[i], err = store.FindDiskByID(t, id); err != nil {
				return err
			}
			if d := all[i]; d.State == api.DiskDecommissioned {
				p := api.Problemf(api.CodeConflict, "cannot update disk %s: it is decommissioned", d.Title())
				p.State = string(d.State)
				return p
			}
			takesAway = takesAway || takesLabelAway(c.LabelChange, all[i].Labels)
		}
		return guardLabels(t, takesAway, c.Confirm, func() error {
			for i := range all {
				if err := labelDisk(t, &all[i], c.LabelChange); err != nil {
					return err
				}
			}
			return nil
		})
	})
	return all, err
}

func labelDisk(t *store.Tx, d *api.NodeDisk, c api.LabelChange) error {
	next, changed, err := c.Apply(d.Labels)
	if err != nil || !changed {
		return err
	}
	d.Labels = next
	return t.SetAuditedField(store.ActionLabel, "disk/"+d.ID, store.LabelDetail(c), setDiskLabelsQuery, d.ID, next)
}

// NoteMachine sets the note on a machine.
func (op Operations) NoteMachine(ctx context.Context, id string, note api.Note) (api.Machine, error) {
	var found api.Machine
	err := op.Write(ctx, "setting a machine's note", op.Now(), op.by, func(t *store.Tx) error {
		m, err := store.FindHardware(t, store.HardwareByIDQuery, id)
		if err != nil {
			return err
		}
		if m == nil {
			return store.MachineNotFound(id)
		}
		found = *m
		return t.SetNote(&found, note.Note)
	})
	return found, err
}
