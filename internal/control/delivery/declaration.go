package delivery

import (
	"cmp"
	"context"
	"errors"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/grants"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

// SaveOwnDeclaration replaces a node's own declaration. An unchanged one does not create a
// generation, unless the agent has reverted it. If d has a generation, the own
// declaration must not have changed since then.
func (s *Service) SaveOwnDeclaration(ctx context.Context, now time.Time, by api.Caller, nodeID string, d resource.Declaration) (out api.NodeDeclaration, err error) {
	err = s.Write(ctx, "declaring a node", now, by, func(t *store.Tx) error {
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
		prev, err := store.FindOwnDeclaration(t, nodeID)
		if err != nil {
			return err
		}
		if err := checkBaseGeneration(t, m.Node, prev, d.Generation); err != nil {
			return err
		}
		if err := store.CheckSecretsExist(t, d.Secrets()); err != nil {
			return err
		}
		if err := checkNoConflict(t, m.Node, d); err != nil {
			return err
		}
		if err := t.PutOwnDeclaration(prev, d); err != nil {
			return err
		}
		if out, err = s.findNodeDeclaration(t, nodeID); out.Own != nil && errors.Is(err, store.ErrUndecryptable) {
			err = nil // the planner is about to replace the undecryptable generation
		}
		if err == nil {
			out.Generation = max(out.Generation, out.Own.Generation)
		}
		return err
	})
	return out, err
}

// checkBaseGeneration returns a conflict unless own was the node's own declaration in
// generation base. Generation 0 always passes.
func checkBaseGeneration(t *store.Tx, n api.Node, own store.OwnDeclarationRow, base int64) error {
	newest, err := store.FindLatestGeneration(t, n.ID)
	if err != nil {
		return err
	}
	if newest = max(newest, own.Generation); base == 0 || own.Generation <= base && base <= newest {
		return nil
	}
	return api.Problemf(api.CodeConflict, "node %s is at generation %d, but this declaration is based on %d; review the newer one (muster node declaration %s), then declare again", n.Title(), newest, base, n.ID)
}

// checkNoConflict rejects own resources that conflict with the node's placements in the
// target blueprint.
func checkNoConflict(t *store.Tx, n api.Node, d resource.Declaration) error {
	_, b, err := t.Store.FindTargetBlueprint(t)
	if err != nil || b == nil || len(d.Resources) == 0 {
		return err
	}
	r := blueprint.NewRenderer(b)
	share := r.Node(n.ID)
	if share == nil {
		return nil
	}
	if c := r.OwnConflict(n.ID, d.Resources, share.Placements); c != nil {
		return api.Problemf(api.CodeConflict, "cannot declare node %s: %v; remove the resource from the declaration, or use {{ values.NAME }} in the module and declare the node's value under values", n.Title(), c)
	}
	return nil
}

// findNodeDeclaration returns a node's latest declaration and its own declaration.
func (s *Service) findNodeDeclaration(from db.Querier, nodeID string) (api.NodeDeclaration, error) {
	d, lost := s.FindDeclaration(from, nodeID)
	if lost != nil && !errors.Is(lost, store.ErrUndecryptable) {
		return d.NodeDeclaration, lost
	}
	own, err := store.FindOwnDeclaration(from, nodeID)
	if err == nil && own.Found {
		if own.Declaration, err = s.OpenOwn(own); err == nil {
			d.Own = &own.OwnDeclaration
		}
	}
	if d.Declaration.Resources == nil {
		d.Declaration.Resources = []resource.Resource{}
	}
	return d.NodeDeclaration, cmp.Or(lost, err)
}

// LoadDeclaration returns a node's latest declaration, including sensitive values.
func (s *Service) LoadDeclaration(ctx context.Context, nodeID string) (d api.NodeDeclaration, err error) {
	err = s.Snapshot(ctx, "reading a declaration", func(r *db.ReadTx) error {
		n, err := store.FindNodeByID(r, nodeID)
		if err != nil {
			return err
		}
		d, err = s.findNodeDeclaration(r, nodeID)
		if err == nil && d.Generation == 0 && d.Own == nil {
			err = api.Problemf(api.CodeNotFound, "node %s has no declaration yet", n.Title())
		}
		return err
	})
	return d, err
}

// PendingUpdates holds the updates that a node's agent has not received yet.
type PendingUpdates struct {
	Generation  int64                 // generation of the latest declaration, or 0
	Declaration *resource.Declaration // set if newer than the agent's current generation
	Commands    []api.NodeCommand     // commands waiting for the agent
	Erasures    []api.ErasureRequest  // erasures that the agent may start or resume
	// Rebooting is set if a reboot has been delivered, even one that is no longer in
	// Commands because an operator has ended the node's drain.
	Rebooting bool
	// LogsRequested is set if PendingLogRequests may return something.
	LogsRequested bool
	// QuorumVersion is the version of the node's api.QuorumAssignment.
	QuorumVersion string
}

var pendingSummaryQuery = db.Define("polls/summary", `
SELECT COALESCE((SELECT max(generation) FROM declarations WHERE node_id = $1), 0),
 EXISTS (SELECT 1 FROM node_commands WHERE node_id = $1), EXISTS (SELECT 1 FROM log_streams WHERE node_id = $1 AND seq = 0),
 EXISTS (SELECT 1 FROM erasures WHERE node_id = $1 AND deadline IS NOT NULL), `+store.QuorumVersionSQL)

// PendingUpdates returns the declaration and commands that a node's agent has not
// received, given the generation of its current declaration.
func (s *Service) PendingUpdates(ctx context.Context, nodeID string, agentGeneration int64) (n PendingUpdates, err error) {
	hasCommands, hasErasures := false, false
	if err := s.Read(ctx, "checking for a node's pending updates", func(r *db.ReadTx) error {
		_, err := r.Get(pendingSummaryQuery, []any{nodeID}, &n.Generation, &hasCommands, &n.LogsRequested, &hasErasures, &n.QuorumVersion)
		return err
	}); err != nil || !hasCommands && !hasErasures && n.Generation <= agentGeneration { // as for most polls
		return n, err
	}
	err = s.Snapshot(ctx, "reading a node's pending updates", func(r *db.ReadTx) (err error) {
		n = PendingUpdates{LogsRequested: n.LogsRequested, QuorumVersion: n.QuorumVersion}
		if hasErasures {
			if n.Erasures, err = findDueErasures(r, nodeID); err != nil {
				return err
			}
		}
		if hasCommands {
			if n.Commands, err = store.FindCommands(r, dueCommandsQuery, nodeID); err != nil {
				return err
			}
			reboots, err := findReboots(r, nodeID)
			if n.Rebooting = len(reboots) > 0; err != nil {
				return err
			}
		}
		if n.Generation, err = store.FindLatestGeneration(r, nodeID); err != nil || n.Generation <= agentGeneration {
			return err
		}
		d, err := s.findDeliverable(r, nodeID)
		n.Generation, n.Declaration = d.Generation, &d
		return err
	})
	return n, err
}

func findDueErasures(from db.Querier, nodeID string) (due []api.ErasureRequest, err error) {
	open, err := store.FindOpenErasures(from, nodeID)
	for _, e := range open {
		if e.State != api.ErasureWaiting && !e.WholeMachine {
			due = append(due, e.Request())
		}
	}
	return due, err
}

// findDeliverable returns a node's latest declaration as its agent receives it, with secrets.
func (s *Service) findDeliverable(from db.Querier, nodeID string) (resource.Declaration, error) {
	d, err := s.FindDeclaration(from, nodeID)
	if err == nil {
		err = (&grants.Service{Store: s.Store}).AddGrants(from, nodeID, &d.Declaration)
	}
	if err == nil {
		err = s.addSecrets(from, &d.Declaration)
	}
	return d.Declaration, err
}
