package store

import (
	"encoding/json"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/lifecycle"
)

// What an operator has recorded about a machine (its note, name and labels) outlives its node, in the
// machine's row of the table machines.
//
// The note is always stored there. The name and labels decide which modules and secrets a node gets and
// which operators may access it, so they have an effect only while they are stored on a node.
// When the node is decommissioned, they are copied to the
// machine's row, where only a setup plan reads them. A new node gets exactly the labels of the plan
// that an admin approved.

var (
	setKeptQuery = db.Define("machines/keep", `UPDATE machines SET hostname = $2, labels = $3 WHERE server_uuid = $1 AND server_uuid <> ''`)
	setNoteQuery = db.Define("machines/set-note", `UPDATE machines SET note = $2, seq = $3 WHERE machine_id = $1`)
	endNoteQuery = db.Define("machines/end-note", `UPDATE machines SET note = '' WHERE server_uuid = $1 AND server_uuid <> ''`)
)

const actionNote = "note"

// findKept returns the name and labels that were kept from a machine's former node.
func findKept(from db.Querier, uuid string) (api.Kept, error) {
	h, err := FindHardware(from, HardwareByUUIDQuery, uuid)
	if err != nil {
		return api.Kept{}, err
	}
	if h == nil {
		return api.Kept{}, nil
	}
	return h.Kept, nil
}

func (t *Tx) setKept(uuid string, k api.Kept) error {
	labels, _ := json.Marshal(k.Labels) // strings always encode
	_, err := t.Exec(setKeptQuery, uuid, k.Hostname, string(labels))
	return err
}

// syncRecord updates a machine's note and m.Kept (the name and labels of its former node) when the
// machine's lifecycle state changes. An expunge clears both. Decommissioning a node copies its name and
// labels to m.Kept, where they stay until the machine has a node again. Call syncRecord after the node
// has been saved, and before the registration is saved.
func (t *Tx) syncRecord(m *Machine, old, next lifecycle.State) error {
	hadNode := old.NodeState != "" && old.NodeState != api.NodeDecommissioned
	nodeEnds := hadNode && m.Node.State == api.NodeDecommissioned
	before := m.Kept
	switch {
	case old.Tombstone != lifecycle.Tombstoned && m.Tombstone != nil:
		if _, err := t.Exec(endNoteQuery, m.UUID); err != nil {
			return err
		}
		m.Kept = api.Kept{}
	case nodeEnds && m.Tombstone == nil:
		m.Kept = api.Kept{Hostname: m.Node.Hostname, Labels: m.Node.Labels}
	case m.HasLiveNode():
		m.Kept = api.Kept{}
	}
	m.restoreName(old, next)
	// Kept is only ever filled in or cleared, so comparing its emptiness detects a change.
	if m.Kept.IsZero() == before.IsZero() {
		return nil
	}
	return t.setKept(m.UUID, m.Kept)
}

// restoreName gives a machine that awaits setup the name of its former node. It overwrites any name
// that the machine has reported or that a failed setup has left. If the machine of a former node is reset
// and m.Kept is empty, as after an expunge, the machine's name is cleared.
func (m *Machine) restoreName(old, next lifecycle.State) {
	if next.Registration != api.AwaitingSetup {
		return
	}
	isFormerNodeReset := old.Registration == api.Disabled && m.Node.ID != ""
	if !m.Kept.IsZero() || isFormerNodeReset {
		m.Registration.Hostname = m.Kept.Hostname
	}
}

// applySetupRecord gives a new node the labels and the note of its approved plan.
func (t *Tx) applySetupRecord(m *Machine, plan *api.SetupPlan) error {
	if len(plan.Labels) == 0 && plan.NewNote == nil {
		return nil
	}
	// The caller is the machine, so attribute the labels and the note to the operator who approved the
	// plan.
	cause, err := db.FindCause(t, RegistrationSubject(m.UUID), string(lifecycle.ApproveSetup), "")
	if err != nil {
		return err
	}
	defer t.ActFor(cause)()
	if err := t.LabelNode(&m.Node, api.LabelChange{Set: plan.Labels}); err != nil {
		return err
	}
	if plan.NewNote == nil {
		return nil
	}
	h, err := FindHardware(t, HardwareByUUIDQuery, m.UUID)
	if err != nil {
		return err
	}
	return t.SetNote(h, *plan.NewNote)
}

// NormalizeNote validates a note and returns it without surrounding white space.
func NormalizeNote(text string) (string, error) {
	text = strings.TrimSpace(text)
	if len(text) > api.MaxNoteBytes || !api.Printable(strings.NewReplacer("\n", " ", "\t", " ").Replace(text)) {
		return "", api.Invalid("note", "a note must be at most %d bytes, without control or invisible characters", api.MaxNoteBytes)
	}
	return text, nil
}

// SetNote replaces a machine's note, and updates m. It is idempotent. The audit entry includes the
// text, and is about the machine's node if it has one.
func (t *Tx) SetNote(m *api.Machine, text string) error {
	text, err := NormalizeNote(text)
	if err != nil {
		return err
	}
	if text == m.Note {
		return nil
	}
	n, err := FindNode(t, m.ServerUUID)
	if err != nil {
		return err
	}
	var seq int64
	if n.ID != "" && n.State != api.NodeDecommissioned {
		seq, err = t.Audit(actionNote, NodeSubject(n.ID), db.Detail{"note": text})
	} else {
		seq, err = t.Audit(actionNote, MachineSubject(m.ID), db.Detail{"note": text})
	}
	if err != nil {
		return err
	}
	m.Note = text
	return t.UpdateOne(setNoteQuery, m.ID, text, seq)
}
