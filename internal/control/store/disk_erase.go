package store

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/lifecycle"
)

// ActionApproveErasure is the audit action that creates an erasure. The erasure's later audit entries
// are named after the events of its lifecycle.
const ActionApproveErasure = "approve_erasure"

var (
	erasureQuery      = db.Define("erasures/get", `SELECT document FROM erasures WHERE erasure_id = $1`)
	openErasuresQuery = db.Define("erasures/open", `
SELECT document FROM erasures WHERE node_id = $1 AND deadline IS NOT NULL ORDER BY created_at, erasure_id`)
	allOpenErasuresQuery = db.Define("erasures/all-open", `SELECT document FROM erasures WHERE deadline >= 0 ORDER BY deadline`)
	addErasureQuery      = db.Define("erasures/add", `
INSERT INTO erasures (erasure_id, node_id, identity, names, state, created_at, deadline, document) VALUES ($1, $2, $3, $4, $5, $6, $7, $8)`)
	setErasureQuery = db.Define("erasures/set", `UPDATE erasures SET state = $3, deadline = $4, document = $5 WHERE erasure_id = $1 AND state = $2`)
)

func findErasures(from db.Querier, q *db.Query, args ...any) ([]api.Erasure, error) {
	return db.Collect(from, q, args, db.Document[api.Erasure])
}

// FindErasure returns an erasure, or a not-found error.
func FindErasure(from db.Querier, id string) (api.Erasure, error) {
	all, err := findErasures(from, erasureQuery, id)
	if err != nil {
		return api.Erasure{}, err
	}
	if len(all) == 0 {
		return api.Erasure{}, api.Problemf(api.CodeNotFound, "there is no erasure %.64q; see muster disk erasure ls", id)
	}
	return all[0], nil
}

// FindOpenErasures returns the erasures of a node that have not ended, oldest first.
func FindOpenErasures(from db.Querier, nodeID string) ([]api.Erasure, error) {
	return findErasures(from, openErasuresQuery, nodeID)
}

// encodeErasure sets the deadline or the end time of e, according to its state, and returns the values
// of the columns deadline and document. deadline is nil once e has ended.
func (t *Tx) encodeErasure(e *api.Erasure) (deadline any, document string, err error) {
	if e.State.Ended() {
		e.Deadline, e.Progress, e.EndedAt = nil, nil, new(t.Now.UTC())
	} else {
		e.Deadline = new(t.Now.Add(lifecycle.ErasureTimeout(e.State)).UTC())
		deadline = db.Micros(*e.Deadline)
	}
	text, err := json.Marshal(e)
	return deadline, string(text), err
}

// AddErasure stores and audits a new erasure.
func (t *Tx) AddErasure(e *api.Erasure) error {
	deadline, document, err := t.encodeErasure(e)
	if err != nil {
		return err
	}
	names := strings.Join([]string{e.Disk.Serial, e.Disk.WWN, e.NodeName, e.MachineSerial}, " ")
	if _, err := t.Exec(addErasureQuery, e.ID, e.NodeID, e.Disk.PreciseIdentity(), names, string(e.State), t.Now, deadline, document); err != nil {
		return err
	}
	return t.auditErasure(ActionApproveErasure, e, db.Detail{"reason": e.Reason, "attempt": e.Attempt, "plan": e.Digest})
}

func (t *Tx) auditErasure(action string, e *api.Erasure, detail db.Detail) error {
	detail["erasure_id"], detail["disk"], detail["to"] = e.ID, e.Disk.Describe(), e.State
	// Attribute the audit entry to the person who approved the erasure, unless the action cancels, abandons
	// or withdraws the erasure. ActFor takes effect at once; the deferred call undoes it.
	if action != string(lifecycle.CancelErasure) && action != string(lifecycle.AbandonErasure) && action != string(lifecycle.WithdrawErasure) {
		defer t.ActFor(api.Cause{By: e.ApprovedBy, Reason: cmp.Or(e.Reason, t.Cause.Reason)})()
	}
	_, err := t.Audit(action, NodeSubject(e.NodeID), detail)
	return err
}

// PutErasure saves e and restarts its timeout. storedState must be the state in which e is currently
// stored.
func (t *Tx) PutErasure(e *api.Erasure, storedState api.ErasureState) error {
	deadline, document, err := t.encodeErasure(e)
	if err != nil {
		return err
	}
	return t.UpdateOne(setErasureQuery, e.ID, string(storedState), string(e.State), deadline, document)
}

// RewindErasures corrects the times that were stored while the control plane's clock was ahead. It
// restarts the timeout of each open erasure whose deadline is further away than its timeout allows. If the
// erasure of a whole machine is recorded as having become due in the future, it moves that time to now.
func (t *Tx) RewindErasures() error {
	open, err := findErasures(t, allOpenErasuresQuery)
	if err != nil {
		return err
	}
	for _, e := range open {
		if clock.IsFuture(*e.Deadline, t.Now.Add(lifecycle.ErasureTimeout(e.State))) {
			if err := t.PutErasure(&e, e.State); err != nil {
				return err
			}
		}
	}
	machines, err := findMachineErasures(t, allOpenMachineErasuresQuery)
	if err != nil {
		return err
	}
	for _, x := range machines {
		// With a due time in the future, no power action would count as having happened after it.
		if x.IsDue() && clock.IsFuture(*x.DueAt, t.Now) {
			x.DueAt = new(t.Now.UTC())
			if err := t.PutMachineErasure(&x); err != nil {
				return err
			}
		}
	}
	return nil
}

// TransitionErasure applies an event to an erasure, and saves and audits the result. If the event ends
// the erasure in any state but erased, the argument problem says why.
func (t *Tx) TransitionErasure(e *api.Erasure, event api.Event, problem string) error {
	from := e.State
	next, allowed := lifecycle.ApplyErasure(from, event)
	if !allowed {
		p := api.Problemf(api.CodeConflict, "cannot %s %s: its state is %s", strings.ReplaceAll(string(event), "_", " "), e.ID, from)
		p.State = string(from)
		return p
	}
	if next == from {
		return nil
	}
	e.State = next
	detail := db.Detail{"from": from}
	switch {
	case next == api.ErasureErased:
		detail["method"], detail["category"], detail["bytes"] = e.Result.Method, e.Result.Category, e.Result.Bytes
	case !next.Ended():
	case e.OutcomeUnknown:
		e.Problem = problem + "; the disk may have been erased"
	case from != api.ErasureRunning:
		e.Problem = problem + "; the disk was not touched"
	case e.Result != nil && e.Result.Failure != nil:
		e.Problem = problem // it already says whether the disk was touched
	default:
		e.Problem, e.OutcomeUnknown = problem+"; the disk may be partly erased", true
	}
	if e.Problem != "" {
		detail["problem"] = e.Problem
	}
	if err := t.PutErasure(e, from); err != nil {
		return err
	}
	if err := t.auditErasure(string(event), e, detail); err != nil {
		return err
	}
	if !e.WholeMachine || !next.Ended() {
		return nil
	}
	return t.endMachineErasureIfDone(e)
}

// syncErasures updates a node's open erasures after a change of the node or of its disks. It withdraws
// an erasure that can no longer run. An erasure that waits for the removal of its disk is allowed to start
// once the disk is decommissioned.
func (t *Tx) syncErasures(n *api.Node, disks []*Disk) error {
	open, err := FindOpenErasures(t, n.ID)
	if err != nil {
		return err
	}
	for _, e := range open {
		i := slices.IndexFunc(disks, func(d *Disk) bool { return d.ID == e.DiskID })
		switch {
		case e.WholeMachine: // SyncMachineErasure handles these
		case n.Policy == api.PolicyExpunged || n.State == api.NodeDecommissioned:
			err = t.TransitionErasure(&e, lifecycle.WithdrawErasure, "the node left the fleet")
		case e.State != api.ErasureWaiting || i < 0:
		case disks[i].Policy == api.DiskPolicyInService:
			err = t.TransitionErasure(&e, lifecycle.WithdrawErasure, "the disk's removal was canceled")
		case disks[i].Policy == api.DiskPolicyExpunged && e.Removal == lifecycle.RemoveDisk:
			// The erasure was approved to follow a graceful removal, which moves the data first. The disk
			// was expunged instead, and so may still hold the only copy of that data.
			err = t.TransitionErasure(&e, lifecycle.WithdrawErasure, "the disk was expunged before its data had moved")
		case disks[i].State == api.DiskDecommissioned:
			err = t.TransitionErasure(&e, lifecycle.ReleaseErasure, "")
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// WithdrawErasures ends every open erasure after the database went back in time. Their outcomes are
// recorded as unknown, because they may have run in the period that the database has lost.
func (t *Tx) WithdrawErasures(problem string) error {
	open, err := findErasures(t, allOpenErasuresQuery)
	if err != nil {
		return err
	}
	for i := range open {
		open[i].OutcomeUnknown = true
	}
	return t.withdrawErasures(open, problem)
}

// WithdrawNodeErasures ends the open erasures of one node.
func (t *Tx) WithdrawNodeErasures(nodeID, problem string) error {
	open, err := FindOpenErasures(t, nodeID)
	if err != nil {
		return err
	}
	return t.withdrawErasures(open, problem)
}

func (t *Tx) withdrawErasures(open []api.Erasure, problem string) error {
	for i := range open {
		if err := t.TransitionErasure(&open[i], lifecycle.WithdrawErasure, problem); err != nil {
			return err
		}
	}
	return nil
}
