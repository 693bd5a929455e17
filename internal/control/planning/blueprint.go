package planning

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
)

var (
	blueprintList = db.DefineList(&db.List{Name: "blueprints/list", Key: []db.Key{db.IntKey("number")}, Descending: true,
		Select: `SELECT ` + store.BlueprintColumns + ` FROM blueprints`})
	recentReportsQuery = db.Define("blueprints/reports", `SELECT number, created_at, created_by, reason, report FROM blueprints WHERE number > 0 ORDER BY number DESC LIMIT $1`)
	setPlanningQuery   = db.Define("blueprints/planning", `UPDATE blueprint_target SET planning = $1, set_at = $2, set_by = $3, reason = $4 WHERE id = 1`)
)

// Audit actions for blueprints.
const (
	actionPlanning        = "planning"
	actionPruneBlueprints = "prune_blueprints"
)

// NewTarget returns the ID of the blueprint that an audit entry made the target, if any.
func NewTarget(e api.AuditEntry) (id string, is bool) {
	return strings.TrimPrefix(e.Subject, "blueprint/"), e.Action == ActionSetTarget
}

// newBlueprintID returns an ID for a new blueprint. A transaction that builds one must call it in each attempt.
// The blueprint of an attempt that was rolled back may be cached, and later deltas would be made from it.
func (s *Service) newBlueprintID(now time.Time) (string, error) { return s.NewUUID(now.UnixMilli()) }

// AdvanceTarget makes b, a child of the current target, the new target, and updates
// placements, moves and rollouts to match in the same transaction. If a rollback in b
// is impossible, it changes that rollout in b to halted. It returns a conflict, with
// the current target's ID as its state, if the parent is no longer the target, if
// planning is stopped, if a node that gains a placement has since been expunged or
// decommissioned, or if the plan's evidence expires before the commit. The caller should
// then plan again. expires is zero without evidence. b must not be modified afterwards.
func (s *Service) AdvanceTarget(
	ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport, expires time.Time,
) (e api.BlueprintEntry, err error) {
	for {
		e, err = s.setTarget(ctx, now, by, b, report, targetTerms{expires: expires})
		if !haltRefusedRollback(b, err) {
			return e, err
		}
	}
}

// SetTarget makes the content of an older blueprint the target again.
func (op Operations) SetTarget(ctx context.Context, n api.SetTargetRequest) (api.BlueprintEntry, error) {
	none := api.BlueprintEntry{}
	if strings.TrimSpace(n.Reason) == "" {
		return none, api.Invalid("reason", "a reason is required to restore an older blueprint; it is recorded in the blueprint history")
	}
	old, err := op.LoadBlueprint(ctx, n.Blueprint)
	if err != nil {
		return none, err
	}
	current, target, err := op.LoadTarget(ctx)
	if err != nil {
		return none, err
	}
	if old.ID == current.ID {
		return old.BlueprintEntry, nil
	}
	minGenerations, err := op.generations(ctx)
	if err != nil {
		return none, err
	}
	id, err := op.newBlueprintID(op.Now())
	if err != nil {
		return none, err
	}
	b, report := blueprint.Restore(&old.Blueprint, target, id, op.Now(), n.Reason, minGenerations)
	if len(report.Done) == 0 {
		p := api.Problemf(api.CodeConflict, "cannot restore blueprint %d: it does not differ from the target in any way that can be reverted; nodes that were added, removed or taken out of service since then are left unchanged, and so is what must not run twice if it has moved", old.Number)
		p.State = current.ID
		return none, p
	}
	if found := blueprint.Lint(&b); len(found) > 0 {
		p := api.Problemf(api.CodeConflict, "cannot restore blueprint %d: %s; select its module versions with \"muster module use\" and resume planning", old.Number, found[0])
		p.State = current.ID
		return none, p
	}
	in, _, err := op.ReadInput(ctx, false)
	if err != nil {
		return none, err
	}
	return op.SetTargetManually(ctx, op.Now(), op.by, &b, report, Override{Impacts: planner.RestoreImpacts(in, &b), Confirm: n.Confirm})
}

// SetTargetManually is like SetTarget, but requires planning to be stopped. Operators use
// it to restore an older blueprint.
func (s *Service) SetTargetManually(ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport, o Override) (e api.BlueprintEntry, err error) {
	return s.setTarget(ctx, now, by, b, report, targetTerms{override: &o})
}

// setRevocationTarget is like SetTarget, for a blueprint that only revokes access. It works
// while planning is stopped.
func (s *Service) setRevocationTarget(ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport) (api.BlueprintEntry, error) {
	return s.setTarget(ctx, now, by, b, report, targetTerms{revokes: true})
}

// targetTerms say on which terms a blueprint becomes the target.
type targetTerms struct {
	override *Override // set for an operator's blueprint, and nil for a planned one
	revokes  bool      // it only revokes access
	expires  time.Time // when its evidence does, or zero
}

func (s *Service) setTarget(ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport, terms targetTerms) (e api.BlueprintEntry, err error) {
	override, manual := terms.override, terms.override != nil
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
	encoded, err := db.Load(ctx, s.Read, "encoding a blueprint", func(r *db.ReadTx) (encodedBlueprint, error) {
		return encodeBlueprint(r, parent, b, report)
	})
	if err != nil {
		return e, err
	}
	if manual {
		encoded.Abandons = override.abandons()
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
		if err := checkPlanningMode(prev, manual); err != nil && !terms.revokes {
			return err
		}
		if manual {
			if err := t.Store.ControlPlane.GuardTarget(t, b); err != nil {
				return err
			}
			err = RecordOverride(t, *override, "blueprint/"+b.ID, db.Detail{"operation": ActionSetTarget, "reason": b.Reason})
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
		if err == nil && !terms.expires.IsZero() && s.Now().After(terms.expires) { // last, so that all the work counts
			p := api.Problemf(api.CodeConflict, "the evidence for blueprint %s expired before it was stored; nothing was changed", b.ID)
			p.State = prev.ID
			return p
		}
		return err
	})
	if err == nil {
		s.CachedTarget.Store(b)
	}
	return e, err
}

// replaceTarget stores b as the successor of the target prev, whose blueprint is parent
// or nil.
func replaceTarget(t *store.Tx, prev api.BlueprintTarget, parent *api.Blueprint, b encodedBlueprint) (api.BlueprintEntry, error) {
	e, seq, err := putTarget(t, prev, parent, b)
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
		p = api.Problemf(api.CodeConflict, "planning is enabled, and the next plan would undo this change; stop planning first (muster admin blueprint disable --reason WHY), or select other modules (muster module use)")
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

func (s *Service) Target(ctx context.Context) (api.BlueprintTarget, error) {
	current, _, err := s.LoadTarget(ctx)
	return current, err
}

func (s *Service) Rollout(ctx context.Context, ref string) (d api.RolloutDetail, err error) {
	in, unstarted, err := s.startNextRollout(ctx, ref)
	if err != nil {
		return d, err
	}
	if unstarted != nil {
		d = planner.DescribeRollout(in, *unstarted)
		d.Reason, d.Total = cmp.Or(d.Reason, "it has not started"), len(d.Placements)
	} else if d, err = s.describeStarted(ctx, ref); err != nil {
		return d, err
	}
	if d.StartedBy, err = db.Load(ctx, s.Read, "reading who started a rollout", func(r *db.ReadTx) (api.Cause, error) {
		return db.FindCause(r, "rollout/"+d.ID, actionRolloutStarted, "")
	}); err != nil {
		return d, err
	}
	target, _, err := s.LoadTarget(ctx)
	if !target.Planning {
		d.Stopped = target.SetBy + ": " + target.Reason
	}
	return d, err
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

func (op Operations) Blueprint(ctx context.Context, ref string) (api.BlueprintDetail, error) {
	d, err := op.LoadBlueprint(ctx, ref)
	if err == nil && !op.by.May(api.ActPlanChange) {
		all := slices.Clone(d.Blueprint.Modules) // the original is shared with other readers
		for i := range all {
			all[i] = all[i].Redacted()
		}
		d.Blueprint.Modules, d.Blueprint.Nodes = all, slices.Clone(d.Blueprint.Nodes)
		for i := range d.Blueprint.Nodes {
			n := &d.Blueprint.Nodes[i]
			n.Variables, n.Placements = HideValues(n.Variables), slices.Clone(n.Placements)
			for k := range n.Placements {
				n.Placements[k].Inputs = HideValues(n.Placements[k].Inputs)
			}
		}
	}
	return d, err
}

// LoadBlueprint returns a blueprint by ID, by number, or by the reference "target".
func (s *Service) LoadBlueprint(ctx context.Context, ref string) (api.BlueprintDetail, error) {
	return db.Load(ctx, s.Snapshot, "reading a blueprint", func(r *db.ReadTx) (api.BlueprintDetail, error) {
		return s.FindBlueprint(r, ref)
	})
}

// lastChangeSearchDepth is the number of recent blueprints searched for a subject's last change.
const lastChangeSearchDepth = 200

// LastChange returns the most recent planned change to a node, disk, module or placement, or
// nil if no recent blueprint changed it.
func (s *Service) LastChange(ctx context.Context, kind api.Subject, id string) (found *api.ExplainedChange, err error) {
	matches := map[api.Subject]func(l *api.PlanLine) bool{
		api.SubjectNode:      func(l *api.PlanLine) bool { return l.Node == id },
		api.SubjectDisk:      func(l *api.PlanLine) bool { return l.Disk == id },
		api.SubjectPlacement: func(l *api.PlanLine) bool { return l.Placement == id },
		api.SubjectModule:    func(l *api.PlanLine) bool { return l.Module == id },
	}[kind]
	err = s.Read(ctx, "finding the last change", func(r *db.ReadTx) error {
		found = nil
		return r.Each(recentReportsQuery, []any{lastChangeSearchDepth}, func(scan db.Scan) error {
			c := &api.ExplainedChange{}
			var encodedReport []byte
			if err := scan(&c.Number, &c.At, &c.By, &c.Reason, &encodedReport); err != nil || found != nil {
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
			if len(c.Lines) > 0 {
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
		page, err = db.ReadPage(r, blueprintList.Page(f.Paging), func(scan db.Scan) (api.BlueprintEntry, error) {
			e, err := db.Row[api.BlueprintEntry](scan)
			e.Target = e.Number == target.Number
			return e, err
		})
		return err
	})
	return page, err
}

// SetPlanning enables or stops planning. Stopping requires a reason.
func (op Operations) SetPlanning(ctx context.Context, c api.PlanningChange) (target api.BlueprintTarget, err error) {
	reason := c.Reason
	if !c.Planning || reason != "" {
		if err := store.ValidateReason(reason); err != nil {
			return target, err
		}
	}
	err = op.Write(ctx, "enabling or stopping planning", op.Now(), op.by, func(t *store.Tx) error {
		if target, err = store.FindTarget(t); err != nil || target.Planning == c.Planning && target.Reason == reason {
			return err
		}
		target.Planning, target.SetAt, target.SetBy, target.Reason = c.Planning, &t.Now, op.by.String(), reason
		if err := t.UpdateOne(setPlanningQuery, c.Planning, t.Now, target.SetBy, reason); err != nil {
			return err
		}
		_, err := t.Audit(actionPlanning, "blueprint/target", db.Detail{"planning": c.Planning, "reason": reason})
		return err
	})
	return target, err
}

// generations returns the generation of each node's latest declaration.
func (s *Service) generations(ctx context.Context) (map[string]int64, error) {
	return db.Load(ctx, s.Read, "reading generations", func(r *db.ReadTx) (map[string]int64, error) {
		return db.Map[string, int64](r, fleetGenerationsQuery)
	})
}

// PruneBlueprints deletes all blueprints except the target and its most recent
// ancestors.
func (op Operations) PruneBlueprints(ctx context.Context, p api.BlueprintPrune) (pruned api.BlueprintsPruned, err error) {
	if p.Keep < 0 {
		return pruned, api.Invalid("keep", "must be 0 or more; the target itself is always kept")
	}
	err = op.Write(ctx, "pruning blueprints", op.Now(), op.by, func(t *store.Tx) error {
		target, err := store.FindTarget(t)
		if err != nil {
			return err
		}
		if pruned.Deleted, err = pruneBlueprints(t, target.Number-p.Keep); err != nil || pruned.Deleted == 0 {
			return err
		}
		_, err = t.Audit(actionPruneBlueprints, "blueprint/target", db.Detail{"forgotten": pruned.Deleted, "ancestors": p.Keep})
		return err
	})
	return pruned, err
}

// HideValues returns a copy of a node's template variables without its own values, which
// modules may use in secrets.
func HideValues(variables map[string]string) map[string]string {
	variables = maps.Clone(variables)
	for name, v := range variables {
		if v != "" && strings.HasPrefix(name, module.ValuePrefix) {
			variables[name] = resource.Hidden
		}
	}
	return variables
}
