package planning

import (
	"context"
	"encoding/json"
	"maps"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/planner"
)

// isPatchCommand is the SQL condition that selects a node's patch instruction, which tells the agent to
// carry out one stage of a package update. A node has at most one. The instruction is a row of node_commands,
// so like any command it is withheld after a restore of the database and canceled by an expunge. The row
// keeps the agent's result until the planner has acted on it.
const isPatchCommand = `kind IN ('patch', 'patch_drained')`

var (
	fleetPatchesQuery = defineNodeQuery("fleet/patches", "node_id", `
SELECT node_id, delivered_at IS NOT NULL, instruction, result FROM node_commands WHERE `+isPatchCommand+` AND %s`)
	patchCommandQuery = db.Define("node-commands/patch", `
SELECT kind, policy, delivered_at IS NOT NULL, instruction, result FROM node_commands
WHERE node_id = $1 AND `+isPatchCommand)
	setInstructionQuery = db.Define("node-commands/set-instruction", `
UPDATE node_commands SET instruction = $2 WHERE node_id = $1 AND `+isPatchCommand)
	setPatchResultQuery = db.Define("node-commands/set-result", `
UPDATE node_commands SET result = $2 WHERE node_id = $1 AND `+isPatchCommand)
	fixedVersionsQuery = db.Define("rollouts/versions", `SELECT versions FROM rollouts WHERE rollout_id = $1`)
	fixVersionsQuery   = db.Define("rollouts/fix-versions", `UPDATE rollouts SET versions = $2 WHERE rollout_id = $1`)
)

// actionPatched is the audit action for the updates that a node has installed.
const actionPatched = "patched"

// maxFixedVersions limits the number of packages for which a rollout records one version that all its nodes
// must install. For packages beyond the limit, each node installs the version that it has downloaded.
const maxFixedVersions = 4 * api.MaxPatchUpdates

// StartPatch starts a patch rollout. It returns a conflict if one of the nodes is still part of another
// rollout.
func (s *Service) StartPatch(ctx context.Context, now time.Time, by api.Caller, req api.PatchRequest) (api.Rollout, error) {
	if err := req.Validate(); err != nil {
		return api.Rollout{}, err
	}
	reboot := api.RebootRequest{NodeIDs: req.NodeIDs, Image: req.Image, DeadlineSeconds: req.DeadlineSeconds, GiveUp: req.GiveUp, Remove: req.Remove}
	return s.startNodeRollout(ctx, now, by, reboot, &req.Patch)
}

// loadPatches fills in the state of each node's patch instruction.
func loadPatches(r *nodeScope, all []FleetNode, indexByID map[string]int) error {
	return r.Each(fleetPatchesQuery, nil, func(scan db.Scan) error {
		var id, instruction, result string
		var c planner.PatchCommand
		if err := scan(&id, &c.Delivered, &instruction, &result); err != nil {
			return err
		}
		var decoded api.Order
		if err := json.Unmarshal([]byte(instruction), &decoded); err != nil {
			return err
		}
		c.ID = decoded.ID
		if result != "" {
			if err := json.Unmarshal([]byte(result), &c.Result); err != nil {
				return err
			}
		}
		if i, exists := indexByID[id]; exists {
			all[i].Reboot.Patch = c
		}
		return nil
	})
}

// A patchCommand is a node's stored patch instruction.
type patchCommand struct {
	api.Order
	// Abandoned is set if the agent is still installing updates, but the rollout no longer waits for that.
	// The node stays drained until the agent reports the result.
	Abandoned bool `json:"abandoned,omitempty"`

	kind      api.CommandKind // empty if the node has no instruction
	policy    api.NodePolicy  // the node's policy from before it was drained
	delivered bool            // the agent has received the instruction
	answered  bool            // the agent has reported a result
}

func (c patchCommand) save(t *store.Tx, nodeID string) error {
	document, err := json.Marshal(c)
	if err != nil {
		return err
	}
	return t.UpdateOne(setInstructionQuery, nodeID, string(document))
}

// endDrain deletes the command of an abandoned installation, and returns the node to the policy that it
// had before it was drained.
func (c patchCommand) endDrain(t *store.Tx, nodeID string) error {
	m, err := loadActiveMachine(t, nodeID)
	if err != nil {
		return err
	}
	if m == nil {
		return nil // the node has left the fleet
	}
	if _, err := t.Exec(store.DeleteCommandQuery, nodeID, string(c.kind)); err != nil {
		return err
	}
	return EndRebootDrain(t, m, c.policy)
}

// findPatchCommand returns a node's patch instruction. Its kind is empty if the node has none.
func findPatchCommand(from db.Querier, nodeID string) (c patchCommand, err error) {
	var instruction, result string
	found, err := from.Get(patchCommandQuery, []any{nodeID}, &c.kind, &c.policy, &c.delivered, &instruction, &result)
	if err != nil {
		return c, err
	}
	if !found {
		return c, nil
	}
	c.answered = result != ""
	err = json.Unmarshal([]byte(instruction), &c)
	return c, err
}

// applyPatchStep changes a node's commands and drain to match its progress in a patch rollout. The
// arguments old and r are the rollout in the previous and in the new target blueprint. The arguments was and
// n are the node's entries in those two versions of the rollout.
func applyPatchStep(t *store.Tx, old, r api.Rollout, was, n api.RolloutNode) error {
	if old.State.Ended() {
		return nil
	}
	if r.State.Ended() {
		n.Step, n.Patch.Stage = "", "" // an ended rollout asks nothing more of the node
	}
	wasRebooting, isRebooting := was.Step == api.RebootRebooting, n.Step == api.RebootRebooting
	sameInstruction := was.Patch.Stage == n.Patch.Stage && was.Patch.Instructions == n.Patch.Instructions
	if sameInstruction && wasRebooting == isRebooting {
		return nil
	}
	m, err := loadActiveMachine(t, n.ID)
	if err != nil {
		return err
	}
	if m == nil {
		return nil // the node has left the fleet
	}

	// Withdraw the previous command.
	if wasRebooting && !isRebooting {
		if err := cancelDrainedReboot(t, m); err != nil {
			return err
		}
	}
	last, err := findPatchCommand(t, n.ID)
	if err != nil {
		return err
	}
	isInstalling := last.kind == api.CommandPatchDrained && last.delivered && !last.answered
	if isInstalling && n.Patch.Stage == "" {
		// Package scripts may still restart services, so the node stays drained until the agent answers.
		last.Abandoned = true
		return last.save(t, n.ID)
	}
	if _, err := t.Exec(store.DeleteCommandQuery, n.ID, string(last.kind)); err != nil {
		return err
	}

	// Begin or end the drain. One drain lasts through all attempts to install and the reboot. Each command
	// hands the node's policy from before the drain on to the next command, so that it can be restored.
	before := m.Node.Policy
	if last.kind == api.CommandPatchDrained && before == api.PolicyQuiesce {
		before = last.policy
	}
	if isRebooting || n.Patch.Stage == api.OrderInstall {
		if _, _, refused := m.TransitionNode(lifecycle.Quiesce, lifecycle.Facts{}); refused != nil {
			return nil // the node is being removed, and the next plan skips it
		}
		err = t.ApplyNodeEvent(m, lifecycle.Quiesce, lifecycle.Facts{})
	} else {
		err = EndRebootDrain(t, m, before)
	}
	if err != nil {
		return err
	}

	// Queue the next command, if there is one.
	if isRebooting {
		return queueRebootOnce(t, n.ID, before)
	}
	if n.Patch.Stage == "" {
		return nil
	}
	if err := t.QueueCommand(n.ID, n.Patch.Stage.Command(), before); err != nil {
		return err
	}
	return patchCommand{Order: r.Instruction(n)}.save(t, n.ID)
}

// FindPatchInstruction returns a node's patch instruction as its agent receives it. It returns nil if the
// node has no instruction, or if the agent has already reported the result.
func FindPatchInstruction(from db.Querier, nodeID string) (*api.Order, error) {
	c, err := findPatchCommand(from, nodeID)
	if err != nil {
		return nil, err
	}
	if c.kind == "" || c.answered {
		return nil, nil
	}
	if c.Stage == api.OrderInstall {
		fixed, err := findFixedVersions(from, c.Rollout)
		if err != nil {
			return nil, err
		}
		c.Versions = fixed[c.Sources]
	}
	return &c.Order, nil
}

// LinkPatch stores an agent's result for its patch instruction. It ignores a result that is a duplicate,
// or that does not belong to the node's current instruction.
func (op Operations) LinkPatch(ctx context.Context, r api.OrderResult) error {
	if err := r.Validate(); err != nil {
		return err
	}
	return op.Write(ctx, "saving the result of a patch", op.Now(), op.by, func(t *store.Tx) error {
		t.AllowOverAuditBudget() // the control plane asked for this result, so it must not be refused
		nodeID, result := op.by.NodeID, r
		c, err := findPatchCommand(t, nodeID)
		if err != nil {
			return err
		}
		isCurrent := c.kind != "" && c.ID == r.ID
		if !isCurrent || c.answered {
			return nil
		}
		result.Versions = nil // fixVersions stores them in the rollout, once for all nodes
		document, err := json.Marshal(result)
		if err != nil {
			return err
		}
		if t.Cause, err = findRolloutCause(t, c.Rollout); err != nil {
			return err
		}
		if c.Abandoned {
			err = c.endDrain(t, nodeID)
		} else {
			err = t.UpdateOne(setPatchResultQuery, nodeID, string(document))
		}
		if err != nil {
			return err
		}
		if r.Error != "" {
			return nil // after a failure, record neither package versions nor an audit entry
		}
		if err := fixVersions(t, c.Rollout, r); err != nil {
			return err
		}
		if c.Stage != api.OrderInstall {
			return nil
		}
		_, err = t.Audit(actionPatched, store.NodeSubject(nodeID), db.Detail{"updates": r.Updates, "skipped": r.Skipped})
		return err
	})
}

// findFixedVersions returns the package versions that a patch rollout installs on all its nodes. The outer
// key identifies a node's package sources (api.OrderResult.Sources), and the inner key is the package.
func findFixedVersions(from db.Querier, rolloutID string) (fixed map[string]map[string]string, err error) {
	document := "{}"
	if _, err := from.Get(fixedVersionsQuery, []any{rolloutID}, &document); err != nil {
		return nil, err
	}
	err = json.Unmarshal([]byte(document), &fixed)
	return fixed, err
}

// fixVersions adds the package versions in one node's result to the rollout, so that nodes with the same
// package sources install the same versions. The first version that is reported for a package stays.
func fixVersions(t *store.Tx, rolloutID string, r api.OrderResult) error {
	fixed, err := findFixedVersions(t, rolloutID)
	if err != nil {
		return err
	}
	if len(r.Versions) == 0 {
		return nil
	}
	merged := maps.Clone(r.Versions)
	maps.Copy(merged, fixed[r.Sources]) // versions that are already recorded override the reported ones
	total := 0
	for _, versions := range fixed {
		total += len(versions)
	}
	addsNothing := len(merged) == len(fixed[r.Sources])
	exceedsLimits := len(merged) > api.MaxPatchUpdates || total >= maxFixedVersions
	if addsNothing || exceedsLimits {
		return nil
	}
	fixed[r.Sources] = merged
	document, err := json.Marshal(fixed)
	if err != nil {
		return err
	}
	_, err = t.Exec(fixVersionsQuery, rolloutID, string(document))
	return err
}
