package planning

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/sys/ctxtime"
)

// This file records which services ran on a node before its turn in a reboot rollout, so that the rollout
// can verify that they run again afterwards. The record is a copy of the agent's report, made in the
// transaction that begins the turn, so the node's later reports cannot replace it. The file also adds to the
// preview of a turn what the reports show that it would stop for good or remove.

// Values of the column kind in the table node_mirrors, which stores what agents have reported. Both kinds
// of row hold an api.Services. The first is the agent's latest report, and the second is a copy of the
// report from when the node's turn in a rollout began.
const (
	ServicesMirror       = "services"
	servicesBeforeMirror = "services_before"
)

// actionGiveUp is the audit action for an operator's consent to a reboot after which certain services,
// or workloads that muster does not manage, will not start again.
const actionGiveUp = "give_up_workloads"

var (
	fleetServicesQuery = defineNodeQuery("fleet/services", "m.node_id", `
SELECT m.node_id, m.document, COALESCE(b.document, '') FROM node_mirrors m
LEFT JOIN node_mirrors b ON b.node_id = m.node_id AND b.kind = 'services_before' WHERE m.kind = 'services' AND %s`)
	fleetForeignQuery = defineNodeQuery("fleet/foreign", "f.server_uuid", `
SELECT n.node_id, f.kind, f.name FROM foreign_workloads f JOIN nodes n ON n.server_uuid = f.server_uuid
WHERE n.state <> 'decommissioned' AND %s`)
	nodeMachinesQuery = db.DefineLookup("reboots/machines", `SELECT server_uuid FROM nodes WHERE node_id IN %s`)

	keepServicesQuery = db.Define("mirrors/keep-services", `
INSERT INTO node_mirrors (node_id, kind, reported_at, digest, document) VALUES ($1, $2, $3, $4, $5) ON CONFLICT DO NOTHING`)
	dropServicesQuery = db.Define("mirrors/drop-services", `DELETE FROM node_mirrors WHERE node_id = $1 AND kind = 'services_before'`)
)

// findServices returns, by node ID, the services that the nodes selected by r have reported. Each
// result also lists the services, and the workloads not managed by muster, that would not start again
// after a reboot.
func findServices(r *nodeScope) (map[string]planner.Services, error) {
	foreign := map[string][]api.ForeignName{}
	if err := r.Each(fleetForeignQuery, nil, func(scan db.Scan) error {
		var id string
		var w api.ForeignName
		err := scan(&id, &w.Kind, &w.Name)
		foreign[id] = append(foreign[id], w)
		return err
	}); err != nil {
		return nil, err
	}
	all := map[string]planner.Services{}
	for id, workloads := range foreign {
		all[id] = planner.Services{Losses: api.Services{}.Losses(workloads)}
	}
	err := r.Each(fleetServicesQuery, nil, func(scan db.Scan) error {
		var id, current, before string
		if err := scan(&id, &current, &before); err != nil {
			return err
		}
		now := new(api.Services)
		if err := json.Unmarshal([]byte(current), now); err != nil {
			return fmt.Errorf("services of node %s: %w", id, err)
		}
		s := planner.Services{Reported: true, Unchecked: now.Unchecked, Losses: now.Losses(foreign[id]), Interfaces: now.Interfaces}
		if now.Leftovers.Validate() == nil { // otherwise a request that names them would be refused for all its nodes
			s.Leftovers = now.Leftovers
		}
		// The full lists are kept only for a node whose turn has begun, to save memory.
		if before != "" {
			s.Now = now
			if err := json.Unmarshal([]byte(before), &s.Before); err != nil {
				return fmt.Errorf("earlier services of node %s: %w", id, err)
			}
		}
		all[id] = s
		return nil
	})
	return all, err
}

// loadServices fills in each node's services, by which a rollout verifies the node after its reboot.
func loadServices(r *nodeScope, all []FleetNode, indexByID map[string]int) error {
	services, err := findServices(r)
	for id, i := range indexByID {
		all[i].Reboot.Services = services[id]
	}
	return err
}

// applyServiceSteps saves a node's list of services when its turn in a reboot rollout begins, and deletes
// the list when the turn ends. It also audits the workloads whose loss an operator has newly accepted. r is
// the rollout in the new target blueprint. old is the same rollout in the previous target blueprint, and
// has no nodes if r is new.
func applyServiceSteps(t *store.Tx, old, r api.Rollout) error {
	for i, n := range r.Nodes {
		var was api.RolloutNode
		if i < len(old.Nodes) {
			was = old.Nodes[i]
		}
		if len(n.GivenUp) > len(was.GivenUp) {
			added := slices.DeleteFunc(slices.Clone(n.GivenUp), func(name string) bool { return slices.Contains(was.GivenUp, name) })
			detail := db.Detail{"workloads": api.ListSome(added), "count": len(added), "rollout_id": r.ID}
			if _, err := t.Audit(actionGiveUp, store.NodeSubject(n.ID), detail); err != nil {
				return err
			}
		}
		isFirstAttempt := was.BootID == "" && n.BootID != ""
		// If a node's turn was called off and now begins again, the saved list may be outdated, so save a new
		// one. A retry after a failed attempt (Repair) keeps the list from before the failure.
		beginsAfresh := n.Step == api.RebootDraining && was.Step != api.RebootDraining && !n.Repair
		var err error
		switch {
		case isFirstAttempt || beginsAfresh:
			err = saveServices(t, n.ID, n.Repair || r.RollbackOf != "")
		case n.Step.Finished() && !was.Step.Finished():
			_, err = t.Exec(dropServicesQuery, n.ID)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// saveServices copies a node's latest report of its services, to record what ran before the node's turn
// in a rollout. isRepair says that this turn retries or rolls back a failed turn. An existing copy is
// then kept, because the failure may have stopped services.
func saveServices(t *store.Tx, nodeID string, isRepair bool) error {
	if !isRepair {
		if _, err := t.Exec(dropServicesQuery, nodeID); err != nil {
			return err
		}
	}
	var reportedAt int64
	var digest []byte
	var document string
	found, err := t.Get(store.MirrorQuery, []any{nodeID, ServicesMirror}, &reportedAt, &digest, &document)
	if err != nil {
		return err
	}
	if !found {
		return nil // the node's agent reports no services
	}
	_, err = t.Exec(keepServicesQuery, nodeID, servicesBeforeMirror, reportedAt, digest, document)
	return err
}

// acceptDifferences records in the rollout r that an operator accepts the losses or unmet requirements
// in the field Difference of some of its nodes. Each code must equal the DifferenceCode of one node.
func acceptDifferences(r *api.Rollout, codes []string) error {
	r.Nodes = slices.Clone(r.Nodes)
	for _, code := range codes {
		i := slices.IndexFunc(r.Nodes, func(n api.RolloutNode) bool { return code != "" && n.DifferenceCode() == code })
		if i < 0 {
			return api.Problemf(api.CodeConflict, "cannot resume the %s: none of its nodes has halted with the confirmation code %.32q; "+
				"muster rollout status %s shows the current codes", r.Title(), code, r.ID)
		}
		r.Nodes[i] = r.Nodes[i].AcceptingDifference()
	}
	return nil
}

// addTurnEffects adds to the preview of the reboot or patch w what it would remove from its nodes, and what would
// not start again there. Unless there are too many nodes, it first asks their agents for current reports.
func (s *Service) addTurnEffects(ctx context.Context, p *api.ImpactPreview, w planner.WhatIf) error {
	ids := map[string]bool{}
	for _, n := range p.Nodes {
		ids[n.ID] = true
	}
	services, err := s.readServices(ctx, ids)
	if err != nil {
		return err
	}
	if len(ids) <= maxPreviewProbes && s.awaitProbes(ctx, services) {
		if services, err = s.readServices(ctx, ids); err != nil {
			return err
		}
	}
	if w.Reboots() {
		addLosses(p, services)
	}
	return s.Snapshot(ctx, "reading the nodes' images", func(r *db.ReadTx) error { return addLeftovers(r, p, services, w) })
}

// addLeftovers adds to a preview the old kernels that a patch removes, and the old roots that an image upgrade does.
func addLeftovers(from db.Querier, p *api.ImpactPreview, services map[string]planner.Services, w planner.WhatIf) (err error) {
	var image api.Image
	if w.Image != "" {
		if image, err = findBootableImage(from, w.Image); err != nil {
			return err
		}
	}
	isNewRoot := func(name string) bool {
		return slices.ContainsFunc(image.RootArchives(), func(a api.RootArchive) bool { return a.Name == name })
	}
	for i := range p.Nodes {
		n := &p.Nodes[i]
		reported := services[n.ID].Leftovers
		if w.Patch != nil {
			n.Leftovers.Kernels = reported.Kernels
		}
		if w.Image == "" || len(reported.Roots) == 0 {
			continue
		}
		link, err := store.FindLink(from, n.ID)
		if err != nil {
			return err
		}
		if link != nil && link.Image.Digest != image.Digest { // a node that runs the image is left alone
			n.Leftovers.Roots = slices.DeleteFunc(slices.Clone(reported.Roots), isNewRoot)
		}
	}
	return nil
}

// addLosses adds to a preview the services and workloads that would not start again after a reboot of its nodes.
func addLosses(p *api.ImpactPreview, services map[string]planner.Services) {
	var unchecked, unreported []string
	for i := range p.Nodes {
		n := &p.Nodes[i]
		n.Lost = services[n.ID].Losses
		switch {
		case !services[n.ID].Reported:
			unreported = append(unreported, n.Name)
		case services[n.ID].Unchecked != "":
			unchecked = append(unchecked, n.Name)
		}
	}
	if len(unreported) > 0 {
		p.Unchecked = append(p.Unchecked,
			"which services would start again on "+api.JoinNames(unreported)+", whose services have not been reported")
	}
	if len(unchecked) > 0 {
		p.Unchecked = append(p.Unchecked,
			"which services would start again on "+api.JoinNames(unchecked)+", whose units cannot be read from systemd")
	}
}

// maxUnreportedLosses is how many names a request may give up on a node besides those that the node would lose.
// A few are allowed, because a service may have stopped since the preview.
const maxUnreportedLosses = 16

// checkGiveUp refuses a request whose GiveUp is not a list of workloads. The rollout stores that list.
func (s *Service) checkGiveUp(ctx context.Context, req api.RebootRequest) error {
	withLongList := map[string]bool{}
	for _, id := range req.NodeIDs {
		if slices.ContainsFunc(req.GiveUp[id], func(name string) bool { return !api.Printable(name) }) {
			return api.Invalid("give_up", "a name for node %s has control or invisible characters", id)
		}
		if len(req.GiveUp[id]) > maxUnreportedLosses {
			withLongList[id] = true
		}
	}
	if len(withLongList) == 0 {
		return nil
	}
	services, err := s.readServices(ctx, withLongList)
	if err != nil {
		return err
	}
	for id := range withLongList {
		unreported := slices.DeleteFunc(slices.Clone(req.GiveUp[id]), func(name string) bool {
			_, isReported := slices.BinarySearch(services[id].Losses, name)
			return isReported
		})
		if len(unreported) > maxUnreportedLosses {
			return api.Invalid("give_up", "names %d workloads that node %s would not lose, such as %.64q; preview the reboot again",
				len(unreported), id, unreported[0])
		}
	}
	return nil
}

// readServices returns the reported services of the nodes with the given IDs; see findServices.
func (s *Service) readServices(ctx context.Context, ids map[string]bool) (map[string]planner.Services, error) {
	return db.Load(ctx, s.Snapshot, "reading the nodes' services", func(r *db.ReadTx) (map[string]planner.Services, error) {
		scope := newNodeScope(r, ids)
		if err := r.EachBatch(nodeMachinesQuery, scope.keys, func(scan db.Scan) error {
			var uuid string
			err := scan(&uuid)
			scope.machines = append(scope.machines, uuid)
			return err
		}); err != nil {
			return nil, err
		}
		return findServices(scope)
	})
}

// Limits for asking the agents that are connected to this replica for their current services. If an agent
// does not answer in time, the preview uses its last report. That is safe, because the rollout halts before
// a reboot that would stop anything that the operator has not confirmed.
const (
	maxPreviewProbes     = 200
	previewProbeTimeout  = 5 * time.Second
	previewProbeInterval = 50 * time.Millisecond
)

// awaitProbes asks the agents of the given nodes to report their services afresh, and waits until all have
// answered or previewProbeTimeout has passed. It skips agents that are not connected or have never reported
// services. It reports whether it asked any agent.
func (s *Service) awaitProbes(ctx context.Context, nodes map[string]planner.Services) (asked bool) {
	ctx, cancel := context.WithTimeout(ctx, previewProbeTimeout)
	defer cancel()
	began := s.Now()
	for {
		waiting := false
		for id, services := range nodes {
			node := api.Node{ID: id}
			s.Presence.FillLink(s.Now(), &node)
			canAnswer := services.Reported && node.Link != nil && node.Link.Linked
			if !canAnswer || !node.Link.ProbedAt.Before(began) {
				continue
			}
			waiting, asked = true, true
			s.requestProbe(id)
		}
		if !waiting || ctxtime.Sleep(ctx, previewProbeInterval) != nil {
			return asked
		}
	}
}
