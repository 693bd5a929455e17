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

// A node has at most one patch instruction. It is a command, so a restore holds the node and an expunge
// cancels it. The row keeps the result until the planner has acted on it.
const isPatchCommand = `kind IN ('patch', 'patch_drained')`

var (
	fleetPatchesQuery = defineNodeQuery("fleet/patches", "node_id", `
SELECT node_id, delivered_at IS NOT NULL, instruction, result FROM node_commands WHERE `+isPatchCommand+` AND %s`)
	patchCommandQuery   = db.Define("node-commands/patch", `SELECT kind, policy, delivered_at IS NOT NULL, instruction, result FROM node_commands WHERE node_id = $1 AND `+isPatchCommand)
	setInstructionQuery = db.Define("node-commands/set-instruction", `UPDATE node_commands SET instruction = $2 WHERE node_id = $1 AND `+isPatchCommand)
	setPatchResultQuery = db.Define("node-commands/set-result", `UPDATE node_commands SET result = $2 WHERE node_id = $1 AND `+isPatchCommand)
	fixedVersionsQuery  = db.Define("rollouts/versions", `SELECT versions FROM rollouts WHERE rollout_id = $1`)
	fixVersionsQuery    = db.Define("rollouts/fix-versions", `UPDATE rollouts SET versions = $2 WHERE rollout_id = $1`)
)

// actionPatched is the audit action for the updates that a node has installed.
const actionPatched = "patched"

// maxFixedVersions bounds the versions of one rollout. Beyond it, a node installs what it has downloaded.
const maxFixedVersions = 4 * api.MaxPatchUpdates

// StartPatch starts a patch rollout. It returns a conflict if another rollout has yet to finish with
// one of the nodes.
func (s *Service) StartPatch(ctx context.Context, now time.Time, by api.Caller, req api.PatchRequest) (api.Rollout, error) {
	if err := req.Validate(); err != nil {
		return api.Rollout{}, err
	}
	reboot := api.RebootRequest{NodeIDs: req.NodeIDs, Image: req.Image, DeadlineSeconds: req.DeadlineSeconds, GiveUp: req.GiveUp}
	return s.startNodeRollout(ctx, now, by, reboot, &req.Patch)
}

// loadPatches fills in the state of each node's patch instruction.
func loadPatches(r *nodeScope, all []FleetNode, at map[string]int) error {
	return r.Each(fleetPatchesQuery, nil, func(scan db.Scan) error {
		var id, instruction, result string
		var c planner.PatchCommand
		if err := scan(&id, &c.Delivered, &instruction, &result); err != nil {
			return err
		}
		var i api.PatchInstruction
		err := json.Unmarshal([]byte(instruction), &i)
		if c.ID = i.ID; err == nil && result != "" {
			err = json.Unmarshal([]byte(result), &c.Result)
		}
		if k, exists := at[id]; exists {
			all[k].Reboot.Patch = c
		}
		return err
	})
}

// A patchCommand is a node's stored patch instruction.
type patchCommand struct {
	api.PatchInstruction
	// Abandoned marks an installation that its rollout no longer waits for. Its result ends the drain.
	Abandoned bool `json:"abandoned,omitempty"`

	kind                api.CommandKind // empty if there is none
	policy              api.NodePolicy  // from before the node was drained
	delivered, answered bool
}

func (c patchCommand) save(t *store.Tx, nodeID string) error {
	document, err := json.Marshal(c)
	if err != nil {
		return err
	}
	return t.UpdateOne(setInstructionQuery, nodeID, string(document))
}

// endDrain deletes an abandoned installation, and returns its node to service.
func (c patchCommand) endDrain(t *store.Tx, nodeID string) error {
	m, err := loadActiveMachine(t, nodeID)
	if m == nil {
		return err
	}
	if _, err := t.Exec(store.DeleteCommandQuery, nodeID, string(c.kind)); err != nil {
		return err
	}
	return EndRebootDrain(t, m, c.policy)
}

func findPatchCommand(from db.Querier, nodeID string) (c patchCommand, err error) {
	var instruction, result string
	if found, err := from.Get(patchCommandQuery, []any{nodeID}, &c.kind, &c.policy, &c.delivered, &instruction, &result); err != nil || !found {
		return c, err
	}
	c.answered = result != ""
	return c, json.Unmarshal([]byte(instruction), &c)
}

// applyPatchStep changes a node's commands to match a change of its part in a patch rollout.
func applyPatchStep(t *store.Tx, old, r api.Rollout, was, n api.RolloutNode) error {
	if old.State.Ended() {
		return nil
	}
	if r.State.Ended() {
		n.Step, n.Patch.Stage = "", ""
	}
	rebooted, reboots := was.Step == api.RebootRebooting, n.Step == api.RebootRebooting
	if was.Patch.Stage == n.Patch.Stage && was.Patch.Instructions == n.Patch.Instructions && rebooted == reboots {
		return nil
	}
	m, err := loadActiveMachine(t, n.ID)
	if m == nil {
		return err
	}
	if rebooted && !reboots {
		if err := cancelDrainedReboot(t, m); err != nil {
			return err
		}
	}
	last, err := findPatchCommand(t, n.ID)
	if err != nil {
		return err
	}
	if last.kind == api.CommandPatchDrained && last.delivered && !last.answered && n.Patch.Stage == "" {
		last.Abandoned = true // package scripts may still restart services
		return last.save(t, n.ID)
	}
	if _, err := t.Exec(store.DeleteCommandQuery, n.ID, string(last.kind)); err != nil {
		return err
	}
	// One drain lasts through all attempts and the reboot.
	before := m.Node.Policy
	if last.kind == api.CommandPatchDrained && before == api.PolicyQuiesce {
		before = last.policy
	}
	if reboots || n.Patch.Stage == api.PatchInstall {
		if _, _, refused := m.TransitionNode(lifecycle.Quiesce, lifecycle.Facts{}); refused != nil {
			return nil // it is leaving, and the next plan skips it
		}
		err = t.ApplyNodeEvent(m, lifecycle.Quiesce, lifecycle.Facts{})
	} else {
		err = EndRebootDrain(t, m, before)
	}
	switch {
	case err != nil:
		return err
	case reboots:
		return queueRebootOnce(t, n.ID, before)
	case n.Patch.Stage == "":
		return nil
	}
	if err := t.QueueCommand(n.ID, n.Patch.Stage.Command(), before); err != nil {
		return err
	}
	return patchCommand{PatchInstruction: r.Instruction(n)}.save(t, n.ID)
}

// FindPatchInstruction returns a node's patch instruction as its agent receives it, or nil if it has
// none or has answered.
func FindPatchInstruction(from db.Querier, nodeID string) (*api.PatchInstruction, error) {
	c, err := findPatchCommand(from, nodeID)
	if err != nil || c.kind == "" || c.answered {
		return nil, err
	}
	if c.Stage == api.PatchInstall {
		fixed, err := findFixedVersions(from, c.Rollout)
		if c.Versions = fixed[c.Sources]; err != nil {
			return nil, err
		}
	}
	return &c.PatchInstruction, nil
}

// LinkPatch ignores a result that comes late, twice, or for no instruction of the caller's node.
func (op Operations) LinkPatch(ctx context.Context, r api.PatchResult) error {
	if err := r.Validate(); err != nil {
		return err
	}
	return op.Write(ctx, "saving the result of a patch", op.Now(), op.by, func(t *store.Tx) error {
		t.AllowOverAuditBudget() // it answers a command
		nodeID, result := op.by.NodeID, r
		c, err := findPatchCommand(t, nodeID)
		if err != nil || c.kind == "" || c.ID != r.ID || c.answered {
			return err
		}
		result.Versions = nil // they are stored once for all nodes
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
		if err != nil || r.Error != "" {
			return err
		}
		if err := fixVersions(t, c.Rollout, r); err != nil || c.Stage != api.PatchInstall {
			return err
		}
		_, err = t.Audit(actionPatched, store.NodeSubject(nodeID), db.Detail{"updates": r.Updates, "skipped": r.Skipped})
		return err
	})
}

// findFixedVersions returns the versions of a patch rollout, as in api.RolloutDetail.
func findFixedVersions(from db.Querier, rolloutID string) (fixed map[string]map[string]string, err error) {
	document := "{}"
	if _, err := from.Get(fixedVersionsQuery, []any{rolloutID}, &document); err != nil {
		return nil, err
	}
	return fixed, json.Unmarshal([]byte(document), &fixed)
}

// fixVersions adds the versions of a result to its rollout. The first one reported for a package stays.
func fixVersions(t *store.Tx, rolloutID string, r api.PatchResult) error {
	fixed, err := findFixedVersions(t, rolloutID)
	if err != nil || len(r.Versions) == 0 {
		return err
	}
	merged, total := maps.Clone(r.Versions), 0
	maps.Copy(merged, fixed[r.Sources])
	for _, versions := range fixed {
		total += len(versions)
	}
	if len(merged) == len(fixed[r.Sources]) || len(merged) > api.MaxPatchUpdates || total >= maxFixedVersions {
		return nil
	}
	fixed[r.Sources] = merged
	document, err := json.Marshal(fixed)
	if err == nil {
		_, err = t.Exec(fixVersionsQuery, rolloutID, string(document))
	}
	return err
}
