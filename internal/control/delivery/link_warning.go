package delivery

import (
	"encoding/json"
	"reflect"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

// maxEventWarnings limits the number of warnings in one audit entry.
const maxEventWarnings = 8

// A placementWarning is a warning about one placement, in the form in which audit entries list it.
type placementWarning struct {
	Module    string `json:"module,omitempty"`
	Placement string `json:"placement"`
	api.Warning
}

// amendWarnings returns the warnings that a node's new health report raises and clears, compared
// with its previous report. The arguments stored and next are the database copies of the previous
// and the new report, and prev and reported are the same two reports decoded.
//
// It rewrites next so that each warning has the time at which it first appeared. A placement that
// could not be checked keeps its old warnings, so that neither a restart of the agent nor a failing
// check command clears a warning.
func amendWarnings(
	now time.Time, prev, reported []api.PlacementHealth, stored mirror, next *mirror,
) (raised, cleared []placementWarning, err error) {
	hasWarnings := func(h api.PlacementHealth) bool { return len(h.Warnings) > 0 || h.WarningsPending }
	if !slices.ContainsFunc(prev, hasWarnings) && !slices.ContainsFunc(reported, hasWarnings) {
		return nil, nil, nil
	}
	all, before := slices.Clone(reported), warningsByPlacement(prev)
	for i := range all {
		h := &all[i]
		if h.WarningsPending || api.FindWarning(h.Warnings, api.WarningUnchecked) != nil {
			h.Warnings = slices.Concat(h.Warnings, before[h.ID])
		}
	}
	api.BoundWarnings(all) // this also copies the warnings, so the loop below does not modify reported

	for _, h := range all {
		for k := range h.Warnings {
			w := &h.Warnings[k]
			old := api.FindWarning(before[h.ID], w.Code)
			w.Since = now.UTC()
			if old != nil {
				w.Since = old.Since
			}
			if old == nil || old.Level != w.Level {
				raised = append(raised, placementWarning{Placement: h.ID, Warning: *w})
			}
		}
	}
	after := warningsByPlacement(all)
	for _, h := range prev {
		for _, w := range h.Warnings {
			if api.FindWarning(after[h.ID], w.Code) == nil {
				cleared = append(cleared, placementWarning{Placement: h.ID, Warning: w})
			}
		}
	}

	// The planner measures from reportedAt how long a placement has stayed healthy, so a change to the
	// warnings alone must not move that time.
	if slices.EqualFunc(prev, all, sameApartFromWarnings) {
		next.reportedAt = stored.reportedAt
	}
	document, err := json.Marshal(all)
	next.document = string(document)
	return raised, cleared, err
}

func warningsByPlacement(all []api.PlacementHealth) map[string][]api.Warning {
	found := map[string][]api.Warning{}
	for _, h := range all {
		found[h.ID] = h.Warnings
	}
	return found
}

func sameApartFromWarnings(a, b api.PlacementHealth) bool {
	a.Warnings, a.WarningsPending = b.Warnings, b.WarningsPending
	return reflect.DeepEqual(a, b)
}

func (s *Service) emitWarningEvent(t *store.Tx, action string, all []placementWarning) error {
	if len(all) == 0 {
		return nil
	}
	listed, err := s.describeWarnings(t, t.Caller.NodeID, all)
	if err != nil {
		return err
	}
	_, err = t.Audit(action, store.NodeSubject(t.Caller.NodeID), db.Detail{"count": len(all), "warnings": listed})
	return err
}

// describeWarnings returns up to maxEventWarnings of the given warnings, the most severe first, with
// the names of their modules filled in.
func (s *Service) describeWarnings(t *store.Tx, nodeID string, all []placementWarning) ([]placementWarning, error) {
	slices.SortStableFunc(all, func(a, b placementWarning) int { return a.Compare(b.Warning) })
	all = all[:min(len(all), maxEventWarnings)]
	_, target, err := s.FindTargetBlueprint(t)
	if n := blueprint.FindNode(target, nodeID); n != nil {
		for i := range all {
			if k := slices.IndexFunc(n.Placements, func(p api.BlueprintPlacement) bool { return p.ID == all[i].Placement }); k >= 0 {
				all[i].Module = n.Placements[k].Module
			}
		}
	}
	return all, err
}
