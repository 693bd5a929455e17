package delivery

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// A node's pause is recorded here, and its agent keeps a copy; see api.PauseVersion. Each poll carries the copy.

// Audit actions for the pause of a node's configuration.
const (
	actionPauseConfig  = "pause_config"
	actionResumeConfig = "resume_config"
	actionExpirePause  = "expire_pause"
)

// OverduePausesQuery selects the nodes whose pause should have ended by the time $1.
var OverduePausesQuery = db.Define("expiry/pauses", `SELECT node_id FROM nodes WHERE paused_until IS NOT NULL AND paused_until <= $1`)

var isPauseOverdueQuery = db.Define("expiry/pause", `SELECT 1 FROM nodes WHERE node_id = $1 AND paused_until <= $2`)

func (op Operations) PauseConfig(ctx context.Context, nodeID string, r api.PauseRequest) (api.Node, error) {
	if err := r.Validate(); err != nil {
		return api.Node{}, err
	}
	node, err := op.nodes.LinkedNode(ctx, nodeID)
	if err != nil {
		return api.Node{}, err
	}
	return op.changePause(ctx, "pausing a node's configuration", nodeID, func(t *store.Tx, p store.Pause) error {
		if err := checkCanPause(node.Node); err != nil {
			return err
		}
		p.Version.Revision++
		p.ConfigPause = api.ConfigPause{Until: t.Now.Add(time.Duration(r.Seconds) * time.Second), Reason: r.Reason, By: op.by.String()}
		if _, err := t.Audit(actionPauseConfig, store.NodeSubject(nodeID), db.Detail{"until": p.Until, "reason": p.Reason}); err != nil {
			return err
		}
		return t.PutPause(nodeID, p)
	})
}

// checkCanPause returns a conflict unless the node's agent is known to obey a pause.
func checkCanPause(n api.Node) error {
	switch {
	case n.Link == nil:
		return api.Problemf(api.CodeConflict, "cannot pause node %s: its agent has never asked for a configuration", n.Title())
	case n.Link.Capability < api.PauseCapability:
		return api.Problemf(api.CodeConflict, "cannot pause node %s: its agent, muster-host %.64s, is too old for that; "+
			"upgrade the agent, or stop it on the machine with systemctl stop muster-host", n.Title(), n.Link.Version)
	}
	return nil
}

func (op Operations) ResumeConfig(ctx context.Context, nodeID string) (api.Node, error) {
	return op.changePause(ctx, "ending a node's pause", nodeID, func(t *store.Tx, p store.Pause) error {
		return endPause(t, nodeID, p, actionResumeConfig)
	})
}

// changePause calls change in a transaction, with the pause of a node in the fleet. It returns the changed node.
func (op Operations) changePause(
	ctx context.Context, purpose, nodeID string, change func(*store.Tx, store.Pause) error,
) (n api.Node, err error) {
	err = op.Write(ctx, purpose, op.Now(), op.by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.CheckNodeActive(); err != nil {
			return err
		}
		p, err := store.FindPause(t, nodeID)
		if err != nil {
			return err
		}
		if err := change(t, p); err != nil {
			return err
		}
		n, err = store.FindNodeByID(t, nodeID)
		return err
	})
	return n, err
}

// endPause ends the node's pause p, if it is active, and audits that as the given action.
func endPause(t *store.Tx, nodeID string, p store.Pause, action string) error {
	if !p.IsActive() {
		return nil
	}
	if _, err := t.Audit(action, store.NodeSubject(nodeID), db.Detail{"paused_by": p.By}); err != nil {
		return err
	}
	p.Version.Revision++
	return t.PutPause(nodeID, store.Pause{Version: p.Version})
}

// ExpirePause ends a node's pause if its time is up, and reports whether it was.
func ExpirePause(t *store.Tx, nodeID string) (bool, error) {
	// The column decides, because it is corrected after the clock has been ahead.
	isOverdue, err := t.Get(isPauseOverdueQuery, []any{nodeID, t.Now}, new(int))
	if err != nil {
		return false, err
	}
	if !isOverdue {
		return false, nil
	}
	p, err := store.FindPause(t, nodeID)
	if err != nil {
		return false, err
	}
	return true, endPause(t, nodeID, p, actionExpirePause)
}

// syncPause compares the stored record of the node's pause with the copy in the poll. It stores what the copy
// reveals, and returns the record if the agent lacks it.
func (q *Poll) syncPause(ctx context.Context, stored store.Pause) (*api.LinkPause, error) {
	reported := q.request.Pause
	// An agent that was rolled back to an older version no longer obeys the pause.
	isTooOld := q.request.Capability < api.PauseCapability
	awaitsConfirmation := stored.IsActive() && !stored.Confirmed && reported.PauseVersion == stored.Version
	isDisobeyed := isTooOld && stored.IsActive()
	if isNewerCopy(reported, stored) || awaitsConfirmation || isDisobeyed {
		err := q.service.Write(ctx, "saving a node's pause", q.service.Now(), q.by, func(t *store.Tx) (err error) {
			t.AllowOverAuditBudget() // a node that has used up its budget must still be able to poll
			if stored, err = store.FindPause(t, q.by.NodeID); err != nil {
				return err
			}
			switch {
			case isTooOld:
				return endPause(t, q.by.NodeID, stored, actionResumeConfig)
			case isNewerCopy(reported, stored):
				stored, err = takeOverPause(t, stored, reported)
				return err
			case reported.PauseVersion == stored.Version:
				stored.Confirmed = true
				return t.PutPause(q.by.NodeID, stored)
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	if isTooOld || reported.PauseVersion == stored.Version {
		return nil, nil
	}
	return new(api.NewLinkPause(stored.Version, stored.Until.Sub(q.service.Now()), stored.Reason, stored.By)), nil
}

// isNewerCopy reports whether the agent's copy of a pause has a change that the stored record lacks. An operator
// has made that change on the node, or a restore of the database has lost it.
func isNewerCopy(reported api.LinkPause, stored store.Pause) bool {
	return reported.Local > stored.Version.Local || reported.Revision > stored.Version.Revision
}

// takeOverPause replaces the stored record of the calling node's pause with the agent's copy, and audits that.
func takeOverPause(t *store.Tx, stored store.Pause, reported api.LinkPause) (store.Pause, error) {
	next := store.Pause{Version: api.PauseVersion{
		Revision: max(stored.Version.Revision, reported.Revision),
		Local:    max(stored.Version.Local, reported.Local),
	}}
	// The node's word does not count for who paused it.
	pause := api.ConfigPause{Until: t.Now.Add(reported.Remaining()), Reason: reported.Reason, By: api.PausedLocally, Confirmed: true}
	node := t.Caller.NodeID
	// A pause that has begun and ended while the node was cut off gets both entries.
	if reported.Remaining() > 0 || !stored.IsActive() && reported.Reason != "" {
		if err := t.AuditNotice(actionPauseConfig, store.NodeSubject(node), db.Detail{"until": pause.Until, "reason": pause.Reason}); err != nil {
			return next, err
		}
	}
	if reported.Remaining() > 0 {
		next.ConfigPause = pause
	} else if err := t.AuditNotice(actionResumeConfig, store.NodeSubject(node), db.Detail{}); err != nil {
		return next, err
	}
	return next, t.PutPause(t.Caller.NodeID, next)
}

// admitPause checks the copy of its pause that a node has sent.
func admitPause(p *api.LinkPause) error {
	if min(p.Revision, p.Local) < 0 || max(p.Revision, p.Local) > api.MaxGeneration {
		return api.Invalid("pause", "its version must have numbers from 0 to %d", api.MaxGeneration)
	}
	if !api.Printable(p.Reason) {
		p.Reason = "(not printable)"
	}
	return nil
}
