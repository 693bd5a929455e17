package store

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"muster.internal/api"
)

var allMirrors = define("mirrors/all", `SELECT node_id, said_at, document FROM node_mirrors WHERE kind = $1 ORDER BY node_id`)

// ActionFlapping is how the audit calls that placements of a node are up and down
// more often than it tells one by one.
const ActionFlapping = "placements_flapping"

// KeepHealth keeps what the host of the caller's node sees of the placements that
// it checks, whole, and tells, unless it shall not, which are up now and which are
// no longer: so many changed. One that was never up is only coming.
func (s *Store) KeepHealth(ctx context.Context, now time.Time, by api.Caller, all []api.PlacementHealth, tells bool) (changes int, err error) {
	err = s.keepMirror(ctx, now, by, healthMirror, all, func(t *tx, document string) error {
		var was []api.PlacementHealth
		if err := json.Unmarshal([]byte(document), &was); err != nil {
			return fmt.Errorf("health of node %s: %w", by.NodeID, err)
		}
		up := map[string]bool{}
		for _, p := range was {
			up[p.ID] = p.Healthy
		}
		var came, went []api.PlacementHealth
		for _, p := range all {
			switch {
			case p.Healthy && !up[p.ID]:
				came = append(came, p)
			case !p.Healthy && up[p.ID]:
				went = append(went, p)
			}
		}
		if changes = len(came) + len(went); !tells {
			return nil
		}
		if err := t.tellHealth("placement_healthy", came); err != nil {
			return err
		}
		return t.tellHealth("placement_unhealthy", went)
	})
	return changes, err
}

// TellFlapping tells how often placements of a node were up and down since a time,
// and which are up now.
func (s *Store) TellFlapping(ctx context.Context, now time.Time, nodeID string, changes int, since time.Time) error {
	return s.write(ctx, "telling that placements are up and down", now, api.SystemCaller, func(t *tx) error {
		var document string
		var is []api.PlacementHealth
		found, err := t.get(getMirror, []any{nodeID, healthMirror}, new(int64), new([]byte), &document)
		if err != nil || !found {
			return err // the node is deleted
		}
		if err := json.Unmarshal([]byte(document), &is); err != nil {
			return fmt.Errorf("health of node %s: %w", nodeID, err)
		}
		down := []string{}
		for _, p := range is {
			if !p.Healthy {
				down = append(down, p.ID)
			}
		}
		_, err = t.record(ActionFlapping, nodeSubject(nodeID), detail{"changes": changes, "since": since, "healthy": len(is) - len(down), "unhealthy": len(down), "unhealthy_placements": down[:min(len(down), maxTold)]})
		return err
	})
}

func (t *tx) tellHealth(action string, all []api.PlacementHealth) error {
	if len(all) == 0 {
		return nil
	}
	var ids, reasons []string
	for _, p := range all[:min(len(all), maxTold)] {
		ids = append(ids, p.ID)
		if p.Reason != "" {
			reasons = append(reasons, p.Reason)
		}
	}
	d := detail{"count": len(all), "placements": ids}
	if reasons != nil {
		d["reasons"] = reasons
	}
	_, err := t.record(action, nodeSubject(t.by.NodeID), d)
	return err
}

// NodeHealth is what a node's host said last of the placements that it checks.
func (s *Store) NodeHealth(ctx context.Context, nodeID string) (api.NodeHealth, error) {
	out := api.NodeHealth{NodeID: nodeID, Placements: []api.PlacementHealth{}}
	at, _, _, err := s.mirror(ctx, nodeID, healthMirror, &out.Placements)
	out.ReportedAt = at
	return out, err
}

// Health is that of every node whose host has said anything of it, by node.
func (s *Store) Health(ctx context.Context) (all []api.NodeHealth, err error) {
	err = s.read(ctx, "reading the health of placements", func(r *reading) error {
		all = nil
		return r.each(allMirrors, []any{healthMirror}, func(scan func(...any) error) error {
			var said int64
			var document string
			h := api.NodeHealth{}
			if err := scan(&h.NodeID, &said, &document); err != nil {
				return err
			}
			h.ReportedAt = fromMicro(said)
			all = append(all, h)
			return json.Unmarshal([]byte(document), &all[len(all)-1].Placements)
		})
	})
	return all, err
}
