package store

import (
	"context"
	"encoding/json"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
)

var (
	setNodeLabels  = define("nodes/labels", `UPDATE nodes SET labels = $2, seq = $3 WHERE node_id = $1`)
	setReservoir   = define("nodes/reservoir", `UPDATE nodes SET reservoir = $2, seq = $3 WHERE node_id = $1`)
	setNodeNote    = define("nodes/note", `UPDATE nodes SET note = $2, seq = $3 WHERE node_id = $1`)
	setDiskLabels  = define("disks/labels", `UPDATE disks SET labels = $2, seq = $3 WHERE disk_id = $1`)
	setMachineNote = define("machines/note", `UPDATE machines SET note = $2, seq = $3 WHERE machine_id = $1`)
)

// Audit actions for labels, reservoirs and notes.
const (
	ActionLabel     = "label"
	ActionReservoir = "reservoir"
	ActionNote      = "note"
)

// LabelNode sets and removes labels on a node. It is idempotent.
func (s *Store) LabelNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, c api.LabelChange) (api.Node, error) {
	return s.sayOfNode(ctx, now, by, nodeID, func(t *tx, n *api.Node) error {
		next, changed, err := c.Apply(n.Labels)
		if err != nil || !changed {
			return err
		}
		n.Labels = next
		return t.say(ActionLabel, nodeSubject(n.ID), labelDetail(c), setNodeLabels, n.ID, next)
	})
}

// SetReservoir sets the node capacity that is withheld from the planner.
func (s *Store) SetReservoir(ctx context.Context, now time.Time, by api.Caller, nodeID string, r module.Capacity) (api.Node, error) {
	const most = 1 << 50
	if r.DurableMiB != 0 || r.TransientMiB != 0 {
		return api.Node{}, api.Invalid("reservoir", "a reservoir accepts only cpu_millis, memory_mib and disk_mib (of the node's pool)")
	}
	if min(r.CPUMillis, r.MemoryMiB, r.DiskMiB) < 0 || max(r.CPUMillis, r.MemoryMiB, r.DiskMiB) > most {
		return api.Node{}, api.Invalid("reservoir", "values must be between 0 and %d", int64(most))
	}
	return s.sayOfNode(ctx, now, by, nodeID, func(t *tx, n *api.Node) error {
		if n.Reservoir == r {
			return nil
		}
		d := detail{"from": n.Reservoir, "to": r}
		n.Reservoir = r
		return t.say(ActionReservoir, nodeSubject(n.ID), d, setReservoir, n.ID, r)
	})
}

// NoteNode sets the note on a node.
func (s *Store) NoteNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, note api.Note) (api.Node, error) {
	text, err := noteText(note)
	if err != nil {
		return api.Node{}, err
	}
	return s.sayOfNode(ctx, now, by, nodeID, func(t *tx, n *api.Node) error {
		if n.Note == text {
			return nil
		}
		n.Note = text
		return t.note(nodeSubject(n.ID), setNodeNote, n.ID, text)
	})
}

// sayOfNode runs f on a node in a write transaction. It rejects decommissioned nodes.
func (s *Store) sayOfNode(ctx context.Context, now time.Time, by api.Caller, nodeID string, f func(*tx, *api.Node) error) (n api.Node, err error) {
	err = s.write(ctx, "updating a node", now, by, func(t *tx) error {
		m, err := t.onNode(nodeID)
		if err != nil {
			return err
		}
		if n = m.node; n.State == api.NodeDecommissioned {
			p := api.Problemf(api.CodeConflict, "cannot update node %s: it is decommissioned", n.Title())
			p.State = string(n.State)
			return p
		}
		return f(t, &n)
	})
	return n, err
}

// LabelDisk sets and removes labels on a disk.
func (s *Store) LabelDisk(ctx context.Context, now time.Time, by api.Caller, diskID string, c api.LabelChange) (d api.NodeDisk, err error) {
	err = s.write(ctx, "labeling a disk", now, by, func(t *tx) error {
		if d, err = diskOf(t, diskID); err != nil {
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
		return t.say(ActionLabel, "disk/"+d.ID, labelDetail(c), setDiskLabels, d.ID, next)
	})
	return d, err
}

// NoteMachine sets the note on a machine.
func (s *Store) NoteMachine(ctx context.Context, now time.Time, by api.Caller, id string, note api.Note) (api.Machine, error) {
	var found api.Machine
	text, err := noteText(note)
	if err != nil {
		return found, err
	}
	err = s.write(ctx, "setting a machine's note", now, by, func(t *tx) error {
		m, err := findHardware(t, getMachine, id)
		if err != nil {
			return err
		}
		if m == nil {
			return noMachine(id)
		}
		if found = *m; found.Note == text {
			return nil
		}
		found.Note = text
		return t.note(machineSubject(id), setMachineNote, id, text)
	})
	return found, err
}

// Disks returns all current and former disks of the fleet, ordered by node.
func (s *Store) Disks(ctx context.Context) (ds []api.NodeDisk, err error) {
	err = s.snapshot(ctx, "listing disks", func(r *reading) error {
		ds = []api.NodeDisk{}
		live, err := findClaims(r, claimsLive)
		if err != nil {
			return err
		}
		on := map[string][]api.Claim{}
		for _, c := range live {
			on[c.DiskID] = append(on[c.DiskID], c)
		}
		return r.each(disksAll, nil, func(scan func(...any) error) error {
			d, err := scanNodeDisk(scan)
			d.Claims = on[d.ID]
			ds = append(ds, d)
			return err
		})
	})
	return ds, err
}

// say writes an audit entry, then runs q to store value as JSON.
func (t *tx) say(action, subject string, d detail, q *query, id string, value any) error {
	seq, err := t.record(action, subject, d)
	if err != nil {
		return err
	}
	text, err := json.Marshal(value)
	if err != nil {
		return err
	}
	return t.change(q, id, string(text), seq)
}

// note stores a note and writes an audit entry that includes its text.
func (t *tx) note(subject string, q *query, id, text string) error {
	seq, err := t.record(ActionNote, subject, detail{"note": text})
	if err != nil {
		return err
	}
	return t.change(q, id, text, seq)
}

func labelDetail(c api.LabelChange) detail {
	d := detail{}
	if len(c.Set) > 0 {
		d["set"] = c.Set
	}
	if len(c.Remove) > 0 {
		d["removed"] = c.Remove
	}
	return d
}

// noteText validates a note and returns it without surrounding white space.
func noteText(n api.Note) (string, error) {
	text := strings.TrimSpace(n.Note)
	if len(text) > api.MaxNoteBytes || !api.Printable(strings.NewReplacer("\n", " ", "\t", " ").Replace(text)) {
		return "", api.Invalid("note", "a note must be at most %d bytes, without control or invisible characters", api.MaxNoteBytes)
	}
	return text, nil
}
