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
	recentReportsQuery = db.Define("blueprints/reports", `
SELECT number, created_at, created_by, reason, report FROM blueprints
WHERE number > 0
ORDER BY number DESC LIMIT $1`)
	setPlanningQuery = db.Define("blueprints/planning", `
UPDATE blueprint_target SET planning = $1, set_at = $2, set_by = $3, reason = $4 WHERE id = 1`)
)

// Audit actions for blueprints.
const (
	actionPlanning        = "planning"
	actionPruneBlueprints = "prune_blueprints"
)

// NewTarget reports whether an audit entry records a new target blueprint, and if so returns the
// blueprint's ID.
func NewTarget(e api.AuditEntry) (id string, ok bool) {
	return strings.TrimPrefix(e.Subject, "blueprint/"), e.Action == ActionSetTarget
}

// newBlueprintID returns an ID for a new blueprint. A transaction that builds a blueprint must get a
// new ID each time it is retried. The blueprint of a rolled-back attempt may be in the cache, and if
// the retry reused its ID, later deltas would be computed from the wrong content.
func (s *Service) newBlueprintID(now time.Time) (string, error) { return s.NewUUID(now.UnixMilli()) }

// AdvanceTarget makes b, a child of the current target, the new target. The same transaction updates
// placements, moves and rollouts to match. If b rolls back a module whose old version cannot be
// restored, that rollout is changed in b to halted. b must not be modified afterwards.
//
// The argument expires is when the nodes' health reports that the plan relies on become too old, or
// zero if the plan relies on none.
//
// The error is a conflict, and the caller should plan again, if:
//   - b's parent is no longer the target;
//   - planning is stopped;
//   - a node that gains a placement has since been expunged or decommissioned; or
//   - those health reports become too old before the commit.
//
// The conflict's State is the ID of the current target.
func (s *Service) AdvanceTarget(
	ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport, expires time.Time,
) (e api.BlueprintEntry, err error) {
	for {
		e, err = s.setTarget(ctx, now, by, b, report, targetTerms{expires: expires})
		// If a module's rollback was refused, halt that rollout in b and try again.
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
		p := api.Problemf(api.CodeConflict,
			"cannot restore blueprint %d: it does not differ from the target in any way that can be reverted; "+
				"nodes that were added, removed or taken out of service since then are left unchanged, "+
				"and so is what must not run twice if it has moved", old.Number)
		p.State = current.ID
		return none, p
	}
	if violations := blueprint.Lint(&b); len(violations) > 0 {
		p := api.Problemf(api.CodeConflict, "cannot restore blueprint %d: %s; "+
			"select its module versions with \"muster module use\" and resume planning", old.Number, violations[0])
		p.State = current.ID
		return none, p
	}
	override := Override{Confirm: n.Confirm, find: func(in planner.Input) []api.Impact { return planner.RestoreImpacts(in, &b) }}
	return op.SetTargetManually(ctx, op.Now(), op.by, &b, report, override)
}

// SetTargetManually is like AdvanceTarget, but requires planning to be stopped. Operators use it to
// restore an older blueprint. It fails unless o.Confirm accepts its effects on modules.
func (s *Service) SetTargetManually(
	ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport, o Override,
) (api.BlueprintEntry, error) {
	return s.setTarget(ctx, now, by, b, report, targetTerms{override: &o})
}

// setRevocationTarget is like AdvanceTarget, for a blueprint that only revokes access. It also works
// while planning is stopped.
func (s *Service) setRevocationTarget(
	ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport,
) (api.BlueprintEntry, error) {
	return s.setTarget(ctx, now, by, b, report, targetTerms{onlyRevokes: true})
}

// targetTerms select the checks that a blueprint must pass to become the target.
type targetTerms struct {
	override    *Override // set for an operator's blueprint, and nil for the planner's
	onlyRevokes bool      // the blueprint only revokes access, so planning may be stopped
	expires     time.Time // when the health reports that the plan relies on become too old, or zero if there are none
}

// setTarget makes b the target by compare-and-swap: it returns a conflict if b's parent is no longer
// the target.
func (s *Service) setTarget(
	ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport, terms targetTerms,
) (e api.BlueprintEntry, err error) {
	// Encoding b for storage is slow for a large fleet, so it is done before the transaction. It needs
	// b's parent blueprint, which is usually the cached target.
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

	err = s.Write(ctx, "setting the target", now, by, func(t *store.Tx) error {
		prev, err := store.FindTarget(t)
		if err != nil {
			return err
		}
		if prev.ID != b.Parent {
			return staleParentError(b, prev)
		}
		if terms.override != nil {
			err = admitManualTarget(t, prev, parent, b, terms.override)
			encoded.Abandons = terms.override.abandons()
		} else {
			err = admitPlannedTarget(t, prev, parent, b, terms.onlyRevokes)
		}
		if err != nil {
			return err
		}
		if err := t.PruneSecretVersionsFor(b); err != nil {
			return err
		}
		if e, err = replaceTarget(t, prev, parent, encoded); err != nil {
			return err
		}
		// This check comes last, so that the time spent in the transaction counts toward the age of
		// the health reports.
		if !terms.expires.IsZero() && s.Now().After(terms.expires) {
			p := api.Problemf(api.CodeConflict, "the evidence for blueprint %s expired before it was stored; nothing was changed", b.ID)
			p.State = prev.ID
			return p
		}
		return nil
	})
	if err != nil {
		return e, err
	}
	s.CachedTarget.Store(b)
	return e, nil
}

// admitManualTarget checks that an operator may replace the target prev, whose blueprint is parent,
// with b. It reviews and audits the override of the disruption budget.
func admitManualTarget(t *store.Tx, prev api.BlueprintTarget, parent, b *api.Blueprint, override *Override) error {
	// An older blueprint may refer to secrets that have been deleted. Their versions need no check,
	// because a restored blueprint gets the newest value in place of a version that is gone.
	for i := range b.Modules {
		if err := store.CheckSecretsExist(t, b.Modules[i].Secrets()); err != nil {
			return err
		}
	}
	if prev.Planning {
		p := api.Problemf(api.CodeConflict, "planning is enabled, and the next plan would undo this change; "+
			"stop planning first (muster admin blueprint disable --reason WHY), or select other modules (muster module use)")
		p.State = prev.ID
		return p
	}
	if err := t.Store.ControlPlane.GuardTarget(t, b); err != nil {
		return err
	}
	if err := override.review(t, parent); err != nil {
		return err
	}
	return RecordOverride(t, *override, "blueprint/"+b.ID, db.Detail{"operation": ActionSetTarget, "reason": b.Reason})
}

// admitPlannedTarget checks that the planner may replace the target prev, whose blueprint is parent,
// with b. While planning is stopped, the planner may only revoke access. It also carries out b's rollbacks.
func admitPlannedTarget(t *store.Tx, prev api.BlueprintTarget, parent, b *api.Blueprint, onlyRevokes bool) error {
	if !prev.Planning && !onlyRevokes {
		p := api.Problemf(api.CodeConflict, "planning was stopped by %s: %s; the target stays %s",
			prev.SetBy, prev.Reason, describeTarget(prev))
		p.State = prev.ID
		return p
	}
	if err := checkSecretVersionsExist(t, parent, b); err != nil {
		return err
	}
	return reviewRollbacks(t, parent, b)
}

// replaceTarget stores b as the successor of the target prev, and updates the placements, moves and
// rollouts to match. parent is prev's blueprint, or nil if there was no target.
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

func describeTarget(t api.BlueprintTarget) string {
	if t.Number == 0 {
		return "none"
	}
	return fmt.Sprintf("blueprint %d (%s)", t.Number, t.ID)
}

// staleParentError returns the conflict for a blueprint whose parent is no longer the target.
func staleParentError(b *api.Blueprint, target api.BlueprintTarget) error {
	p := api.Problemf(api.CodeConflict, "blueprint %s is based on %s, but the target is %s; "+
		"it was discarded and nothing was changed; plan again from the target",
		b.ID, cmp.Or(b.Parent, "none"), describeTarget(target))
	p.State = target.ID
	return p
}

// staleParentErrorFromDB reads the current target, and returns the staleParentError for b.
func (s *Service) staleParentErrorFromDB(ctx context.Context, b *api.Blueprint) error {
	target, err := db.Load(ctx, s.Read, "reading the target", func(r *db.ReadTx) (api.BlueprintTarget, error) {
		return store.FindTarget(r)
	})
	if err != nil {
		return err
	}
	return staleParentError(b, target)
}

func (s *Service) Target(ctx context.Context) (api.BlueprintTarget, error) {
	current, _, err := s.LoadTarget(ctx)
	return current, err
}

// Rollout returns a rollout with its progress. ref is a rollout's ID or a module's name. If the
// module's desired version still waits for its rollout to start, that future rollout is described.
func (s *Service) Rollout(ctx context.Context, ref string) (d api.RolloutDetail, err error) {
	in, unstarted, err := s.startNextRollout(ctx, ref)
	if err != nil {
		return d, err
	}
	if unstarted != nil {
		d = planner.DescribeRollout(in, *unstarted)
		d.Reason = cmp.Or(d.Reason, "it has not started")
		d.Total = len(d.Placements)
	} else if d, err = s.describeStarted(ctx, ref); err != nil {
		return d, err
	}
	d.StartedBy, err = db.Load(ctx, s.Read, "reading who started a rollout", func(r *db.ReadTx) (api.Cause, error) {
		return db.FindCause(r, "rollout/"+d.ID, actionRolloutStarted, "")
	})
	if err != nil {
		return d, err
	}
	target, _, err := s.LoadTarget(ctx)
	if err != nil {
		return d, err
	}
	if !target.Planning {
		d.Stopped = target.SetBy + ": " + target.Reason
	}
	return d, nil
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

// Blueprint returns a blueprint. For a caller who may not change the plan, the modules are redacted
// and the template values that were declared directly on nodes are hidden.
func (op Operations) Blueprint(ctx context.Context, ref string) (api.BlueprintDetail, error) {
	d, err := op.LoadBlueprint(ctx, ref)
	if err != nil {
		return d, err
	}
	if op.by.May(api.ActPlanChange) {
		return d, nil
	}
	// The blueprint's slices are shared with other readers, so each is cloned before it is changed.
	b := &d.Blueprint
	b.Modules, b.Nodes = slices.Clone(b.Modules), hideNodeValues(b.Nodes, resource.Hidden)
	for i := range b.Modules {
		b.Modules[i] = b.Modules[i].Redacted()
	}
	return d, nil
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
	matches := func(l *api.PlanLine) bool {
		switch kind {
		case api.SubjectNode:
			return l.Node == id
		case api.SubjectDisk:
			return l.Disk == id
		case api.SubjectPlacement:
			return l.Placement == id
		}
		return l.Module == id
	}
	err = s.Read(ctx, "finding the last change", func(r *db.ReadTx) error {
		found = nil
		return r.Each(recentReportsQuery, []any{lastChangeSearchDepth}, func(scan db.Scan) error {
			c := &api.ExplainedChange{}
			var encodedReport []byte
			if err := scan(&c.Number, &c.At, &c.By, &c.Reason, &encodedReport); err != nil {
				return err
			}
			if found != nil {
				return nil // the rows come newest first, so this one is older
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
		if target, err = store.FindTarget(t); err != nil {
			return err
		}
		if target.Planning == c.Planning && target.Reason == reason {
			return nil
		}
		target.Planning, target.Reason = c.Planning, reason
		target.SetAt, target.SetBy = &t.Now, op.by.String()
		if err := t.UpdateOne(setPlanningQuery, c.Planning, t.Now, target.SetBy, reason); err != nil {
			return err
		}
		_, err := t.Audit(actionPlanning, "blueprint/target", db.Detail{"planning": c.Planning, "reason": reason})
		return err
	})
	return target, err
}

// generations returns the generation of each node's latest declaration, by node ID.
func (s *Service) generations(ctx context.Context) (map[string]int64, error) {
	return db.Load(ctx, s.Read, "reading generations", func(r *db.ReadTx) (map[string]int64, error) {
		return db.Map[string, int64](r, fleetGenerationsQuery)
	})
}

// PruneBlueprints deletes all blueprints except the target and its p.Keep most recent ancestors.
func (op Operations) PruneBlueprints(ctx context.Context, p api.BlueprintPrune) (pruned api.BlueprintsPruned, err error) {
	if p.Keep < 0 {
		return pruned, api.Invalid("keep", "must be 0 or more; the target itself is always kept")
	}
	err = op.Write(ctx, "pruning blueprints", op.Now(), op.by, func(t *store.Tx) error {
		target, err := store.FindTarget(t)
		if err != nil {
			return err
		}
		if pruned.Deleted, err = pruneBlueprints(t, target.Number-p.Keep); err != nil {
			return err
		}
		if pruned.Deleted == 0 {
			return nil
		}
		_, err = t.Audit(actionPruneBlueprints, "blueprint/target", db.Detail{"forgotten": pruned.Deleted, "ancestors": p.Keep})
		return err
	})
	return pruned, err
}

// hideNodeValues returns a copy of a blueprint's nodes with the placeholder in place of their own values.
func hideNodeValues(nodes []api.BlueprintNode, placeholder string) []api.BlueprintNode {
	nodes = slices.Clone(nodes)
	for i := range nodes {
		n := &nodes[i]
		n.Variables = hideValues(n.Variables, placeholder)
		n.Placements = slices.Clone(n.Placements)
		for k := range n.Placements {
			hidePlacementValues(&n.Placements[k], placeholder)
		}
	}
	return nodes
}

// hideValues returns a copy of a node's template variables in which the values that were declared
// directly on the node are replaced by a placeholder, because modules may use those values in secrets.
func hideValues(variables map[string]string, placeholder string) map[string]string {
	variables = maps.Clone(variables)
	for name, v := range variables {
		if v != "" && strings.HasPrefix(name, module.ValuePrefix) {
			variables[name] = placeholder
		}
	}
	return variables
}

// HidePlacementValues hides the template values in p, without modifying what p shares with its blueprint.
func HidePlacementValues(p *api.BlueprintPlacement) { hidePlacementValues(p, resource.Hidden) }

func hidePlacementValues(p *api.BlueprintPlacement, placeholder string) {
	p.Inputs, p.Changes = hideValues(p.Inputs, placeholder), slices.Clone(p.Changes)
	for i := range p.Changes {
		if c := &p.Changes[i]; strings.HasPrefix(c.Name, module.ValuePrefix) {
			c.From, c.To = placeholder, placeholder
		}
	}
}
