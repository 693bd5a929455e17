package store

import (
	"encoding/json"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/lifecycle"
)

// Audit actions of the erasure of a machine. Each of its disks has entries of its own.
const (
	actionMachineErasureDue   = "machine_erasure_due"
	actionMachineErasureEnded = "machine_erasure_ended"
)

var (
	machineErasureQuery         = db.Define("machine-erasures/get", `SELECT document FROM machine_erasures WHERE node_id = $1`)
	openMachineErasureQuery     = db.Define("machine-erasures/open", `SELECT document FROM machine_erasures WHERE server_uuid = $1 AND active`)
	allOpenMachineErasuresQuery = db.Define("machine-erasures/all-open", `SELECT document FROM machine_erasures WHERE server_uuid > '' AND active`)
	putMachineErasureQuery      = db.Define("machine-erasures/put", `
INSERT INTO machine_erasures (node_id, server_uuid, active, document) VALUES ($1, $2, $3, $4)
ON CONFLICT (node_id) DO UPDATE SET server_uuid = $2, active = $3, document = $4`)
)

// A MachineErasure is the newest erasure of a node's machine.
type MachineErasure struct {
	api.MachineErasure
	DueSeq int64 `json:"due_seq,omitempty"` // change feed position at DueAt
	// KeyHash identifies the key of the machine's latest boot. Recognized is set once its holder
	// has described the approved machine.
	KeyHash    []byte `json:"key_hash,omitempty"`
	Recognized bool   `json:"recognized,omitempty"`
	// KeepOn is set if the erasure ended because the machine is wanted again.
	KeepOn bool `json:"keep_on,omitempty"`
}

func findMachineErasures(from db.Querier, q *db.Query, args ...any) ([]MachineErasure, error) {
	return db.Collect(from, q, args, db.Document[MachineErasure])
}

func findOneMachineErasure(from db.Querier, q *db.Query, id string) (*MachineErasure, error) {
	all, err := findMachineErasures(from, q, id)
	if err != nil || len(all) == 0 {
		return nil, err
	}
	return &all[0], nil
}

// FindMachineErasure returns the newest erasure of a node's machine, or nil.
func FindMachineErasure(from db.Querier, nodeID string) (*MachineErasure, error) {
	return findOneMachineErasure(from, machineErasureQuery, nodeID)
}

// FindOpenMachineErasure returns the erasure of a machine that has not ended, or nil.
func FindOpenMachineErasure(from db.Querier, uuid string) (*MachineErasure, error) {
	return findOneMachineErasure(from, openMachineErasureQuery, uuid)
}

// FindOpenMachineErasures returns all erasures of machines that have not ended.
func FindOpenMachineErasures(from db.Querier) ([]MachineErasure, error) {
	return findMachineErasures(from, allOpenMachineErasuresQuery)
}

// IsErasureDue reports whether a machine should be on, and erasing its disks.
func IsErasureDue(from db.Querier, uuid string) (bool, error) {
	x, err := FindOpenMachineErasure(from, uuid)
	return x != nil && x.IsDue(), err
}

// PutMachineErasure saves x, in place of its node's earlier one.
func (t *Tx) PutMachineErasure(x *MachineErasure) error {
	document, err := json.Marshal(x)
	if err == nil {
		_, err = t.Exec(putMachineErasureQuery, x.NodeID, x.ServerUUID, x.IsOpen(), string(document))
	}
	return err
}

// HasLeft reports whether the machine's node was expunged or removed.
func (m *Machine) HasLeft() bool {
	return m.Node.Policy == api.PolicyExpunged || m.Node.State == api.NodeDecommissioned
}

// BootsFromNetwork reports whether muster can choose what the machine boots.
func (m *Machine) BootsFromNetwork() bool {
	for _, r := range m.BootRecords {
		if r.ServerUUID == m.UUID && r.Address != "" {
			return true
		}
	}
	return false
}

// SyncMachineErasure makes the erasure of a machine follow a change from the state was. It
// becomes due when the node leaves, and ends if the machine is wanted again.
func (t *Tx) SyncMachineErasure(m *Machine, was lifecycle.State) error {
	x, err := FindOpenMachineErasure(t, m.UUID)
	if err != nil || x == nil {
		return err
	}
	problem := ""
	switch state := m.Registration.State; {
	case was.Tombstone == lifecycle.Tombstoned && m.Tombstone == nil:
		problem = "the machine was readmitted"
	case state == lifecycle.NoRegistration:
		problem = "the machine's registration was deleted"
	case m.Node.ID != x.NodeID:
		problem = "the machine and its node were separated"
	case m.HasLeft() && state != api.Disabled && state != api.Pending: // an anonymous boot can make it pending, and must not end the erasure
		problem = "the machine was reset"
	case !m.HasLeft() && m.Node.Policy != api.PolicyGracefulRemove:
		problem = "the node's removal was canceled"
	case !m.HasLeft() || x.IsDue():
		return nil
	case was.NodePolicy == api.PolicyGracefulRemove && m.Node.Policy == api.PolicyExpunged: // it may have the only copy
		problem = "the node was expunged before its data had moved (to erase it anyway, run muster machine erase " + x.NodeID + ")"
	default:
		x.DueAt = new(t.Now.UTC())
		return t.publishMachineErasure(m, x, actionMachineErasureDue)
	}
	x.KeepOn = true
	if err := t.endMachineErasure(m, x); err != nil {
		return err
	}
	return t.WithdrawNodeErasures(x.NodeID, problem)
}

// publishMachineErasure saves and audits x, and tells the booters whether it is due.
func (t *Tx) publishMachineErasure(m *Machine, x *MachineErasure, action string) error {
	seq, err := t.Audit(action, NodeSubject(x.NodeID), db.Detail{"server_uuid": x.ServerUUID})
	if err != nil {
		return err
	}
	if x.IsDue() {
		x.DueSeq = seq
	}
	for _, r := range m.BootRecords {
		if r.ServerUUID != m.UUID || r.Erase == x.IsDue() {
			continue
		}
		r.Erase = x.IsDue()
		if err := t.PutBootRecord(r, seq); err != nil {
			return err
		}
	}
	return t.PutMachineErasure(x)
}

// endMachineErasureIfDone ends the erasure of e's machine if e was the last of its disks.
func (t *Tx) endMachineErasureIfDone(e *api.Erasure) error {
	x, err := FindOpenMachineErasure(t, e.ServerUUID)
	if err != nil || x == nil {
		return err
	}
	if open, err := FindOpenErasures(t, x.NodeID); err != nil || len(open) > 0 {
		return err
	}
	m, err := t.LoadMachine(x.ServerUUID)
	if err != nil {
		return err
	}
	return t.endMachineErasure(m, x)
}

func (t *Tx) endMachineErasure(m *Machine, x *MachineErasure) error {
	x.EndedAt = new(t.Now.UTC())
	if err := t.publishMachineErasure(m, x, actionMachineErasureEnded); err != nil {
		return err
	}
	if m.Node.State != api.NodeDecommissioned || m.Node.Policy == api.PolicyExpunged {
		return nil
	}
	b, err := FindBMC(t, m.UUID) // endPowerControl kept it for the erasure
	if err != nil {
		return err
	}
	return t.RemoveBMC(b, "its node was removed")
}
