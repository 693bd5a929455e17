package delivery

import (
	"context"
	"crypto/sha256"
	"errors"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

var setManualQuery = db.Define("nodes/set-manual", `UPDATE nodes SET manual = $2 WHERE node_id = $1`)

// ActionHandOver is the audit action for returning a manually managed node to the
// planner.
const ActionHandOver = "hand_over"

// Declare stores a manual declaration for a node. An unchanged declaration does not
// create a generation, unless the agent has reverted it. If d has a generation, it must
// equal the current one.
func (s *Service) Declare(ctx context.Context, now time.Time, by api.Caller, nodeID string, d resource.Declaration) (api.NodeDeclaration, error) {
	seen := d.Generation
	var out api.NodeDeclaration
	err := s.Write(ctx, "declaring a node", now, by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.CheckNodeActive(); err != nil {
			return err
		}
		if err := checkNotRetiring(t, m.Node); err != nil {
			return err
		}
		if err := checkNoPlacements(t, nodeID); err != nil {
			return err
		}
		prev, err := s.FindDeclaration(t, nodeID)
		if err != nil && !errors.Is(err, store.ErrUndecryptable) {
			return err
		}
		if seen != 0 && seen != prev.Generation {
			return api.Problemf(api.CodeConflict, "node %s is at generation %d, but this declaration is based on %d; review the newer one (muster node declaration %s), then declare again", m.Node.Title(), prev.Generation, seen, api.ShortID(nodeID))
		}
		if err := store.CheckSecretsExist(t, d.Secrets()); err != nil {
			return err
		}
		d, text, err := s.CompleteDeclaration(t, nodeID, d)
		if err != nil {
			return err
		}
		latest, err := store.FindReport(t, nodeID, store.NewestReportSlot)
		if err != nil {
			return err
		}
		sum := sha256.Sum256(text)
		if prev.Generation > 0 && store.ConstantTimeEqual(prev.Digest, sum[:]) && m.Node.Manual && latest.Report.Reverted != prev.Generation {
			out = prev.NodeDeclaration
			return nil
		}
		if _, err := t.Exec(setManualQuery, nodeID, true); err != nil {
			return err
		}
		out, err = t.PutDeclaration(nodeID, prev.Generation, d, text)
		return err
	})
	return out, err
}

// checkNoPlacements rejects a manual declaration for a node that has placements in the
// target blueprint.
func checkNoPlacements(t *store.Tx, nodeID string) error {
	live := 0
	if _, err := t.Get(store.LivePlacementsQuery, []any{nodeID}, &live); err != nil || live == 0 {
		return err
	}
	return api.Problemf(api.CodeConflict, "node %s has %s (muster placement ls --node %s) and is managed by the blueprint; to configure this node alone, pin a module to it (place: {pinned: [%s]}; muster module add --help)", store.NodeTitle(t, nodeID), api.Count(live, "placement"), api.ShortID(nodeID), nodeID)
}

// HandOver returns a manually managed node to the planner.
func (s *Service) HandOver(ctx context.Context, now time.Time, by api.Caller, nodeID string) (n api.Node, err error) {
	err = s.Write(ctx, "handing a node over to the planner", now, by, func(t *store.Tx) error {
		m, err := t.LoadMachineByNode(nodeID)
		if err != nil {
			return err
		}
		if err := m.CheckNodeActive(); err != nil {
			return err
		}
		if n = m.Node; !n.Manual {
			return nil
		}
		n.Manual = false
		if err := t.UpdateOne(setManualQuery, nodeID, false); err != nil {
			return err
		}
		_, err = t.Audit(ActionHandOver, store.NodeSubject(nodeID), nil)
		return err
	})
	return n, err
}

// Declaration returns a node's latest declaration, including sensitive values.
func (s *Service) Declaration(ctx context.Context, nodeID string) (api.NodeDeclaration, error) {
	var d store.DeclarationRow
	err := s.Snapshot(ctx, "reading a declaration", func(r *db.ReadTx) error {
		n, err := store.FindNodeByID(r, nodeID)
		if err != nil {
			return err
		}
		d, err = s.FindDeclaration(r, nodeID)
		if err == nil && d.Generation == 0 {
			err = api.Problemf(api.CodeNotFound, "node %s has no declaration yet", n.Title())
		}
		return err
	})
	return d.NodeDeclaration, err
}

// PendingUpdates holds the updates that a node's agent has not received yet.
type PendingUpdates struct {
	Generation  int64                 // generation of the latest declaration, or 0
	Declaration *resource.Declaration // set if newer than the agent's current generation
	Commands    []api.NodeCommand     // commands waiting for the agent
}

// PendingUpdates returns the declaration and commands that a node's agent has not
// received, given the generation of its current declaration.
func (s *Service) PendingUpdates(ctx context.Context, nodeID string, agentGeneration int64) (n PendingUpdates, err error) {
	err = s.Snapshot(ctx, "reading a node's pending updates", func(r *db.ReadTx) (err error) {
		n = PendingUpdates{}
		if n.Commands, err = store.FindCommands(r, dueCommandsQuery, nodeID); err != nil {
			return err
		}
		if _, err := r.Get(store.LatestGenerationQuery, []any{nodeID}, &n.Generation); err != nil || n.Generation <= agentGeneration {
			return err
		}
		d, err := s.FindDeclaration(r, nodeID)
		if err == nil {
			err = s.addGrants(r, nodeID, &d.Declaration)
		}
		if err == nil {
			err = s.addSecrets(r, &d.Declaration)
		}
		n.Generation, n.Declaration = d.Generation, &d.Declaration
		return err
	})
	return n, err
}
