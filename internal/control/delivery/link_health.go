package delivery

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// ActionFlapping is the audit action that summarizes a node's health changes when they
// are too frequent to audit individually.
const ActionFlapping = "placements_flapping"

func (op Operations) SetLinkHealth(ctx context.Context, all []api.PlacementHealth) error {
	all, err := detachExcerpts(ctx, op, HealthExcerpts, all, healthExcerpt)
	if err != nil {
		return err
	}
	now, node := op.Now(), op.by.NodeID
	// Changes of health are audited one by one only while the node does not report them too often.
	emitEvents := op.flaps.mayEmit(now, node)
	changes, err := op.SaveHealth(ctx, now, op.by, all, emitEvents)
	if err != nil {
		return err
	}
	op.flaps.recordChanges(now, node, changes, emitEvents)
	return nil
}

// SaveHealth stores the complete placement health report of the caller's agent, and
// returns how many placements became healthy or unhealthy, plus how many warnings were raised or
// cleared. It audits the changes if emitEvents is set. A new placement that is reported as unhealthy
// is still starting, and does not count as a change.
func (s *Service) SaveHealth(
	ctx context.Context, now time.Time, by api.Caller, all []api.PlacementHealth, emitEvents bool,
) (changes int, err error) {
	err = s.saveMirror(ctx, now, by, store.HealthMirror, all, func(t *store.Tx, stored mirror, next *mirror) error {
		// Lift the usual limit on audit entries. The caller limits their rate through emitEvents.
		t.AllowOverAuditBudget()
		var prev []api.PlacementHealth
		if err := json.Unmarshal([]byte(stored.document), &prev); err != nil {
			return fmt.Errorf("health of node %s: %w", by.NodeID, err)
		}
		wasHealthy := map[string]bool{}
		for _, p := range prev {
			wasHealthy[p.ID] = p.Healthy
		}
		var nowHealthy, nowUnhealthy []api.PlacementHealth
		for _, p := range all {
			switch {
			case p.Healthy && !wasHealthy[p.ID]:
				nowHealthy = append(nowHealthy, p)
			case !p.Healthy && wasHealthy[p.ID]:
				nowUnhealthy = append(nowUnhealthy, p)
			}
		}
		raised, cleared, err := amendWarnings(t.Now, prev, all, stored, next)
		if err != nil {
			return err
		}
		changes = len(nowHealthy) + len(nowUnhealthy) + len(raised) + len(cleared)
		if !emitEvents {
			return nil
		}

		if err := s.emitWarningEvent(t, "warning_cleared", cleared); err != nil {
			return err
		}
		if err := s.emitWarningEvent(t, "warning_raised", raised); err != nil {
			return err
		}
		if err := emitHealthEvent(t, "placement_healthy", nowHealthy); err != nil {
			return err
		}
		return emitHealthEvent(t, "placement_unhealthy", nowUnhealthy)
	})
	return changes, err
}

// EmitFlapping audits how often a node's placements changed health since a given time,
// and their current health.
func (s *Service) EmitFlapping(ctx context.Context, now time.Time, nodeID string, changes int, since time.Time) error {
	return s.Write(ctx, "recording flapping placements", now, api.SystemCaller, func(t *store.Tx) error {
		var document string
		var health []api.PlacementHealth
		found, err := t.Get(store.MirrorQuery, []any{nodeID, store.HealthMirror}, new(int64), new([]byte), &document)
		if err != nil {
			return err
		}
		if !found {
			return nil // the node was deleted
		}
		if err := json.Unmarshal([]byte(document), &health); err != nil {
			return fmt.Errorf("health of node %s: %w", nodeID, err)
		}
		down := []string{}
		var warnings []placementWarning
		for _, p := range health {
			for _, w := range p.Warnings {
				warnings = append(warnings, placementWarning{Placement: p.ID, Warning: w})
			}
			if !p.Healthy {
				down = append(down, p.ID)
			}
		}
		d := db.Detail{
			"changes":              changes,
			"since":                since,
			"healthy":              len(health) - len(down),
			"unhealthy":            len(down),
			"unhealthy_placements": down[:min(len(down), MaxEventRefs)],
		}
		if len(warnings) > 0 {
			if d["warnings"], err = s.describeWarnings(t, nodeID, warnings); err != nil {
				return err
			}
		}
		_, err = t.Audit(ActionFlapping, store.NodeSubject(nodeID), d)
		return err
	})
}

func emitHealthEvent(t *store.Tx, action string, all []api.PlacementHealth) error {
	if len(all) == 0 {
		return nil
	}
	var ids, reasons []string
	for _, p := range all[:min(len(all), MaxEventRefs)] {
		ids = append(ids, p.ID)
		if p.Reason != "" {
			reasons = append(reasons, p.Reason)
		}
	}
	d := db.Detail{"count": len(all), "placements": ids}
	if reasons != nil {
		d["reasons"] = reasons
	}
	_, err := t.Audit(action, store.NodeSubject(t.Caller.NodeID), d)
	return err
}

func (op Operations) NodeHealth(ctx context.Context, nodeID string) (api.NodeHealth, error) {
	h, err := op.LoadHealth(ctx, nodeID)
	if err != nil {
		return h, err
	}
	if err := attachExcerpts(ctx, op, nodeID, HealthExcerpts, h.Placements, healthExcerpt); err != nil {
		return h, err
	}
	node, err := op.nodes.LinkedNode(ctx, nodeID)
	if err != nil {
		return h, err
	}
	if node.Link == nil {
		h.UnavailableReason = "the agent has never connected"
	}
	return h, nil
}

// LoadHealth returns the placement health that a node's agent last reported. If the report cannot be
// trusted to be current, the field Unknown of each placement says why.
func (s *Service) LoadHealth(ctx context.Context, nodeID string) (api.NodeHealth, error) {
	out := api.NodeHealth{NodeID: nodeID, Placements: []api.PlacementHealth{}}
	at, _, _, err := s.readMirror(ctx, nodeID, store.HealthMirror, &out.Placements)
	if err != nil {
		return out, err
	}
	out.ReportedAt = at
	link, err := s.findLink(ctx, nodeID)
	if err != nil {
		return out, err
	}
	unknown := api.WhyHealthIsUnknown(link, out.Placements)
	for i := range out.Placements {
		out.Placements[i].Unknown = unknown
	}
	return out, nil
}
