package planning

import (
	"context"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
)

var (
	blueprintList = db.DefineList(&db.List{Name: "blueprints/list", Key: []db.Key{db.IntKey("number")}, Descending: true,
		Select: store.SelectBlueprints + ` FROM blueprints`})
	recentReportsQuery = db.Define("blueprints/reports", `SELECT number, created_at, created_by, reason, report FROM blueprints WHERE number > 0 ORDER BY number DESC LIMIT $1`)
	setPlanningQuery   = db.Define("blueprints/planning", `UPDATE blueprint_target SET planning = $1, set_at = $2, set_by = $3, reason = $4 WHERE id = 1`)
)

// Audit actions for blueprints.
const (
	ActionPlanning        = "planning"
	ActionPruneBlueprints = "prune_blueprints"
)

// NewBlueprintID returns an ID for a new blueprint.
func (s *Service) NewBlueprintID(now time.Time) (string, error) { return s.NewUUID(now.UnixMilli()) }

// AdvanceTarget makes b, a child of the current target, the new target, and updates
// placements, moves and rollouts to match in the same transaction. If a rollback in b
// is impossible, it changes that rollout in b to halted. It returns a conflict, with
// the current target's ID as its state, if the parent is no longer the target, if
// planning is stopped, or if a node that gains a placement has since been expunged or
// decommissioned. The caller should then plan again. b must not be modified
// afterwards.
func (s *Service) AdvanceTarget(ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport) (e api.BlueprintEntry, err error) {
	for {
		e, err = s.setTarget(ctx, now, by, b, report, nil, false)
		if !haltRefusedRollback(b, err) {
			return e, err
		}
	}
}

// SetTargetManually is like SetTarget, but requires planning to be stopped. Operators use
// it to restore an older blueprint.
func (s *Service) SetTargetManually(ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport, o store.Override) (e api.BlueprintEntry, err error) {
	return s.setTarget(ctx, now, by, b, report, &o, false)
}

// SetRevocationTarget is like SetTarget, for a blueprint that only revokes access. It works
// while planning is stopped.
func (s *Service) SetRevocationTarget(ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport) (api.BlueprintEntry, error) {
	return s.setTarget(ctx, now, by, b, report, nil, true)
}

// setTarget stores a planned blueprint if override is nil, and otherwise an operator's.
func (s *Service) setTarget(ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport, override *store.Override, revokes bool) (e api.BlueprintEntry, err error) {
	manual := override != nil
	encoded, err := store.EncodeBlueprint(b, report)
	if err != nil {
		return e, err
	}
	if manual {
		encoded.Abandons = override.Abandons()
	}
	parent := s.CachedTarget.Load()
	if parent != nil && parent.ID != b.Parent {
		parent = nil
	}
	if parent == nil && b.Parent != "" {
		d, err := s.LoadBlueprint(ctx, b.Parent)
		if api.IsCode(err, api.CodeNotFound) {
			return e, s.staleParentErrorFromDB(ctx, b)
		} else if err != nil {
			return e, err
		}
		parent = &d.Blueprint
	}
	err = s.Write(ctx, "setting the target", now, by, func(t *store.Tx) error {
		prev, err := store.FindTarget(t)
		if err != nil {
			return err
		}
		if prev.ID != b.Parent {
			return staleParentError(b, prev)
		}
		for i := 0; manual && i < len(b.Modules); i++ { // an older blueprint may refer to deleted secrets
			if err := store.CheckSecretsExist(t, b.Modules[i].Secrets()); err != nil {
				return err
			}
		}
		if err := checkPlanningMode(prev, manual); err != nil && !revokes {
			return err
		}
		if manual {
			if err := t.Store.ControlPlane.GuardTarget(t, b); err != nil {
				return err
			}
			err = t.RecordOverride(*override, "blueprint/"+b.ID, db.Detail{"operation": store.ActionSetTarget, "reason": b.Reason})
		} else { // a restored blueprint gets the newest value for a version that is gone
			err = checkSecretVersionsExist(t, parent, b)
		}
		if err != nil {
			return err
		}
		if err := t.PruneSecretVersionsFor(b); err != nil {
			return err
		}
		e, err = replaceTarget(t, prev, parent, encoded)
		return err
	})
	if err == nil {
		s.CachedTarget.Store(b)
	}
	return e, err
}

// replaceTarget stores b as the successor of the target prev, whose blueprint is parent
// or nil.
func replaceTarget(t *store.Tx, prev api.BlueprintTarget, parent *api.Blueprint, b store.EncodedBlueprint) (api.BlueprintEntry, error) {
	e, seq, err := t.PutTarget(prev, parent, b)
	if err != nil {
		return e, err
	}
	if err := syncPlacements(t, parent, b.Blueprint, seq, prev); err != nil {
		return e, err
	}
	if err := syncMigrations(t, parent, b.Blueprint); err != nil {
		return e, err
	}
	return e, syncRollouts(t, parent, b.Blueprint)
}

// checkPlanningMode checks that the planner sets the target blueprint only while
// planning is enabled, and operators only while it is stopped.
func checkPlanningMode(prev api.BlueprintTarget, manual bool) error {
	if prev.Planning != manual {
		return nil
	}
	p := api.Problemf(api.CodeConflict, "planning was stopped by %s: %s; the target stays %s", prev.SetBy, prev.Reason, describeTarget(prev))
	if manual {
		p = api.Problemf(api.CodeConflict, "planning is enabled, and the next plan would undo this change; stop planning first (muster blueprint disable --reason WHY), or select other modules (muster module set-desired)")
	}
	p.State = prev.ID
	return p
}

func describeTarget(t api.BlueprintTarget) string {
	if t.Number == 0 {
		return "none"
	}
	return fmt.Sprintf("blueprint %d (%s)", t.Number, t.ID)
}

// staleParentError returns the conflict for a blueprint whose parent is no longer the target.
func staleParentError(b *api.Blueprint, target api.BlueprintTarget) error {
	p := api.Problemf(api.CodeConflict, "blueprint %s is based on %s, but the target is %s; it was discarded and nothing was changed; plan again from the target", b.ID, orNone(b.Parent), describeTarget(target))
	p.State = target.ID
	return p
}

func orNone(id string) string {
	if id == "" {
		return "none"
	}
	return id
}

func (s *Service) staleParentErrorFromDB(ctx context.Context, b *api.Blueprint) error {
	var target api.BlueprintTarget
	if err := s.Read(ctx, "reading the target", func(r *db.ReadTx) (err error) {
		target, err = store.FindTarget(r)
		return err
	}); err != nil {
		return err
	}
	return staleParentError(b, target)
}

// LoadTarget returns the reference to the target blueprint and the blueprint itself, which
// is nil if there is none yet. The blueprint is shared and must not be modified.
func (s *Service) LoadTarget(ctx context.Context) (target api.BlueprintTarget, b *api.Blueprint, err error) {
	err = s.Snapshot(ctx, "reading the target", func(r *db.ReadTx) (err error) {
		target, b, err = s.FindTargetBlueprint(r)
		return err
	})
	return target, b, err
}

// LoadBlueprint returns a blueprint by ID, by number, or by the reference "target".
func (s *Service) LoadBlueprint(ctx context.Context, ref string) (d api.BlueprintDetail, err error) {
	err = s.Snapshot(ctx, "reading a blueprint", func(r *db.ReadTx) (err error) {
		d, err = s.FindBlueprint(r, ref)
		return err
	})
	return d, err
}

// lastChangeSearchDepth is the number of recent blueprints searched for a subject's last change.
const lastChangeSearchDepth = 200

// LastChange returns the most recent planned change to a node, disk or placement, or
// nil if no recent blueprint changed it.
func (s *Service) LastChange(ctx context.Context, kind api.Subject, id string) (found *api.ExplainedChange, err error) {
	matches := map[api.Subject]func(l *api.PlanLine) bool{
		api.SubjectNode:      func(l *api.PlanLine) bool { return l.Node == id },
		api.SubjectDisk:      func(l *api.PlanLine) bool { return l.Disk == id },
		api.SubjectPlacement: func(l *api.PlanLine) bool { return l.Placement == id },
	}[kind]
	err = s.Read(ctx, "finding the last change", func(r *db.ReadTx) error {
		found = nil
		return r.Each(recentReportsQuery, []any{lastChangeSearchDepth}, func(scan func(...any) error) error {
			c := &api.ExplainedChange{}
			var at int64
			var encodedReport []byte
			if err := scan(&c.Number, &at, &c.By, &c.Reason, &encodedReport); err != nil || found != nil {
				return err
			}
			var report api.PlanReport
			if err := store.DecodeCompressed(encodedReport, &report); err != nil {
				return err
			}
			for i := range report.Done {
				if matches(&report.Done[i]) {
					c.Lines = append(c.Lines, report.Done[i])
				}
			}
			if c.At = db.FromMicros(at); len(c.Lines) > 0 {
				found = c
			}
			return nil
		})
	})
	return found, err
}

// Blueprints returns one page of blueprints.
func (s *Service) Blueprints(ctx context.Context, f api.BlueprintFilter) (page api.Page[api.BlueprintEntry], err error) {
	err = s.Snapshot(ctx, "listing blueprints", func(r *db.ReadTx) error {
		target, err := store.FindTarget(r)
		if err != nil {
			return err
		}
		page, err = db.ReadPage(r, blueprintList.Page(f.Paging), func(scan func(...any) error) (api.BlueprintEntry, error) {
			e, err := store.ScanBlueprint(scan)
			e.Target = e.Number == target.Number
			return e, err
		})
		return err
	})
	return page, err
}

// SetPlanning enables or stops planning. Stopping requires a reason.
func (s *Service) SetPlanning(ctx context.Context, now time.Time, by api.Caller, on bool, reason string) (target api.BlueprintTarget, err error) {
	if !on || reason != "" {
		if err := store.ValidateReason(reason); err != nil {
			return target, err
		}
	}
	err = s.Write(ctx, "enabling or stopping planning", now, by, func(t *store.Tx) error {
		if target, err = store.FindTarget(t); err != nil || target.Planning == on && target.Reason == reason {
			return err
		}
		target.Planning, target.SetAt, target.SetBy, target.Reason = on, &t.Now, by.String(), reason
		if err := t.UpdateOne(setPlanningQuery, on, db.Micros(t.Now), target.SetBy, reason); err != nil {
			return err
		}
		_, err := t.Audit(ActionPlanning, "blueprint/target", db.Detail{"planning": on, "reason": reason})
		return err
	})
	return target, err
}

// Generations returns the generation of each node's latest declaration.
func (s *Service) Generations(ctx context.Context) (all map[string]int64, err error) {
	err = s.Read(ctx, "reading generations", func(r *db.ReadTx) error {
		all = map[string]int64{}
		return r.Each(fleetGenerationsQuery, nil, func(scan func(...any) error) error {
			var id string
			var n int64
			err := scan(&id, &n)
			all[id] = n
			return err
		})
	})
	return all, err
}

// PruneBlueprints deletes all blueprints except the target and its most recent
// ancestors. It returns the number deleted.
func (s *Service) PruneBlueprints(ctx context.Context, now time.Time, by api.Caller, ancestors int64) (deleted int64, err error) {
	if ancestors < 0 {
		return 0, api.Invalid("keep", "must be 0 or more; the target itself is always kept")
	}
	err = s.Write(ctx, "pruning blueprints", now, by, func(t *store.Tx) error {
		target, err := store.FindTarget(t)
		if err != nil {
			return err
		}
		if deleted, err = t.Exec(store.PruneBlueprintsQuery, target.Number-ancestors); err != nil || deleted == 0 {
			return err
		}
		_, err = t.Audit(ActionPruneBlueprints, "blueprint/target", db.Detail{"forgotten": deleted, "ancestors": ancestors})
		return err
	})
	return deleted, err
}

// AbandonData records an operator's decisions to give up data.
func (s *Service) AbandonData(ctx context.Context, now time.Time, by api.Caller, all []blueprint.Abandonment) error {
	return s.Write(ctx, "giving up data", now, by, func(t *store.Tx) error { return t.AbandonData(all) })
}
