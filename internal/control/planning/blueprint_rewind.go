package planning

import (
	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
)

// RewindTarget replaces a target that has times from the future. The waits and deadlines that count from them begin again.
func (s *Service) RewindTarget(t *store.Tx) error {
	prev, parent, err := s.FindTargetBlueprint(t)
	if err != nil {
		return err
	}
	if parent == nil {
		return nil
	}
	b, changed := clock.Rewind(*parent, t.Now)
	if !changed {
		return nil
	}
	if b.ID, err = s.newBlueprintID(t.Now); err != nil {
		return err
	}
	b.Parent, b.CreatedAt, b.Reason = prev.ID, t.Now, "times from the future were set to the present, after a correction of the clock"
	encoded, err := encodeBlueprint(t, parent, &b, api.PlanReport{Parent: b.Parent, Blueprint: b.ID, Done: []api.PlanLine{{Text: b.Reason}}})
	if err != nil {
		return err
	}
	_, err = replaceTarget(t, prev, parent, encoded)
	return err
}
