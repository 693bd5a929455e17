package nodes

import (
	"context"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var (
	setReservoirQuery   = db.Define("nodes/reservoir", `UPDATE nodes SET reservoir = $2, seq = $3 WHERE node_id = $1`)
	setNodeNoteQuery    = db.Define("nodes/note", `UPDATE nodes SET note = $2, seq = $3 WHERE node_id = $1`)
	setDiskLabelsQuery  = db.Define("disks/labels", `UPDATE disks SET labels = $2, seq = $3 WHERE disk_id = $1`)
	setMachineNoteQuery = db.Define("machines/note", `UPDATE machines SET note = $2, seq = $3 WHERE machine_id = $1`)
)

// Audit actions for notes and for capacity withheld from the planner (reservoirs).
const (
	ActionReservoir = "reservoir"
	ActionNote      = "note"
)

// LabelNode sets and removes labels on a node. It is idempotent.
func (s *Service) LabelNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, c api.LabelChange) (api.Node, error) {
	return s.updateNode(ctx, now, by, nodeID, func(t *store.Tx, n *api.Node) error {
		next, changed, err := c.Apply(n.Labels)
		if err != nil || !changed {
			return err
		}
		n.Labels = next
		return t.SetAuditedField(store.ActionLabel, store.NodeSubject(n.ID), store.LabelDetail(c), store.SetNodeLabelsQuery, n.ID, next)
	})
}

// SetReservoir sets the node capacity that is withheld from the planner.
func (s *Service) SetReservoir(ctx context.Context, now time.Time, by api.Caller, nodeID string, r module.Capacity) (api.Node, error) {
	const most = 1 << 50
	if r.DurableMiB != 0 || r.TransientMiB != 0 {
		return api.Node{}, api.Invalid("reservoir", "a reservoir accepts only cpu_millis, memory_mib and disk_mib (of the node's pool)")
	}
	if min(r.CPUMillis, r.MemoryMiB, r.DiskMiB) < 0 || max(r.CPUMillis, r.MemoryMiB, r.DiskMiB) > most {
		return api.Node{}, api.Invalid("reservoir", "values must be between 0 and %d", int64(most))
	}
	return s.updateNode(ctx, now, by, nodeID, func(t *store.Tx, n *api.Node) error {
		if n.Reservoir == r {
			return nil
		}
		d := db.Detail{"from": n.Reservoir, "to": r}
		n.Reservoir = r
		return t.SetAuditedField(ActionReservoir, store.NodeSubject(n.ID), d, setReservoirQuery, n.ID, r)
	})
}

// NoteNode sets the note on a node.
func (s *Service) NoteNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, note api.Note) (api.Node, error) {
	text, err := normalizeNote(note)
	if err != nil {
		return api.Node{}, err
	}
	return s.updateNode(ctx, now, by, nodeID, func(t *store.Tx, n *api.Node) error {
		if n.Note == text {
			return nil
		}
		n.Note = text
		return setNote(t, store.NodeSubject(n.ID), setNodeNoteQuery, n.ID, text)
	})
}

// updateNode runs f on a node in a write transaction. It rejects decommissioned nodes.
func (s *Service) updateNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, f func(*store.Tx, *api.Node) error) (n api.Node, err error) {
	err = s.Write(ctx, "updating a node", now, by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		if n = m.Node; n.State == api.NodeDecommissioned {
			p := api.Problemf(api.CodeConflict, "cannot update node %s: it is decommissioned", n.Title())
			p.State = string(n.State)
			return p
		}
		return f(t, &n)
	})
	return n, err
}

// LabelDisk sets and removes labels on a disk.
func (s *Service) LabelDisk(ctx context.Context, now time.Time, by api.Caller, diskID string, c api.LabelChange) (d api.NodeDisk, err error) {
	err = s.Write(ctx, "labeling a disk", now, by, func(t *store.Tx) error {
		if d, err = store.FindDiskByID(t, diskID); err != nil {
			return err
		}
		if d.State == api.DiskDecommissioned {
			p := api.Problemf(api.CodeConflict, "cannot update disk %s: it is decommissioned", d.Title())
			p.State = string(d.State)
			return p
		}
		next, changed, err := c.Apply(d.Labels)
		if err != nil || !changed {
			return err
		}
		d.Labels = next
		return t.SetAuditedField(store.ActionLabel, "disk/"+d.ID, store.LabelDetail(c), setDiskLabelsQuery, d.ID, next)
	})
	return d, err
}

// NoteMachine sets the note on a machine.
func (s *Service) NoteMachine(ctx context.Context, now time.Time, by api.Caller, id string, note api.Note) (api.Machine, error) {
	var found api.Machine
	text, err := normalizeNote(note)
	if err != nil {
		return found, err
	}
	err = s.Write(ctx, "setting a machine's note", now, by, func(t *store.Tx) error {
		m, err := store.FindHardware(t, store.HardwareByIDQuery, id)
		if err != nil {
			return err
		}
		if m == nil {
			return store.MachineNotFound(id)
		}
		if found = *m; found.Note == text {
			return nil
		}
		found.Note = text
		return setNote(t, store.MachineSubject(id), setMachineNoteQuery, id, text)
	})
	return found, err
}

// setNote stores a note and writes an audit entry that includes its text.
func setNote(t *store.Tx, subject string, q *db.Query, id, text string) error {
	seq, err := t.Audit(ActionNote, subject, db.Detail{"note": text})
	if err != nil {
		return err
	}
	return t.UpdateOne(q, id, text, seq)
}

// normalizeNote validates a note and returns it without surrounding white space.
func normalizeNote(n api.Note) (string, error) {
	text := strings.TrimSpace(n.Note)
	if len(text) > api.MaxNoteBytes || !api.Printable(strings.NewReplacer("\n", " ", "\t", " ").Replace(text)) {
		return "", api.Invalid("note", "a note must be at most %d bytes, without control or invisible characters", api.MaxNoteBytes)
	}
	return text, nil
}
