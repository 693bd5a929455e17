package store

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"fmt"
	"strconv"
	"time"

	"muster.internal/api"
)

const blueprintColumns = `SELECT number, blueprint_id, parent_id, made_at, made_by, why, changes`

var (
	theTarget      = define("blueprints/target", `SELECT number, blueprint_id, planning, set_at, set_by, reason FROM blueprint_target WHERE id = 1`)
	blueprintsPage = define("blueprints/list", blueprintColumns+` FROM blueprints WHERE number < $1 ORDER BY number DESC LIMIT $2`)
	blueprintBy    = define("blueprints/by-id", blueprintColumns+`, document, report FROM blueprints WHERE blueprint_id = $1`)
	blueprintNo    = define("blueprints/by-number", blueprintColumns+`, document, report FROM blueprints WHERE number = $1`)
	reportsBack    = define("blueprints/reports", `SELECT number, made_at, made_by, why, report FROM blueprints WHERE number > 0 ORDER BY number DESC LIMIT $1`)
	addBlueprint   = define("blueprints/add", `
INSERT INTO blueprints (number, blueprint_id, parent_id, made_at, made_by, why, changes, document, report) VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9)`)
	oldBlueprints = define("blueprints/forget", `DELETE FROM blueprints WHERE number < $1`)
	// Compare-and-swap: the parent must still be the target.
	setTarget   = define("blueprints/set-target", `UPDATE blueprint_target SET number = $1, blueprint_id = $2, seq = $3 WHERE id = 1 AND number = $4 AND blueprint_id = $5`)
	setPlanning = define("blueprints/planning", `UPDATE blueprint_target SET planning = $1, set_at = $2, set_by = $3, reason = $4 WHERE id = 1`)
)

// Audit actions for blueprints.
const (
	ActionSetTarget       = "set_target"
	ActionPlanning        = "planning"
	ActionPruneBlueprints = "prune_blueprints"
)

// theTargetRef is the blueprint reference that selects the current target.
const theTargetRef = "target"

func findTarget(from source) (t api.BlueprintTarget, err error) {
	var at *int64
	found, err := from.get(theTarget, nil, &t.Number, &t.ID, &t.Planning, &at, &t.SetBy, &t.Reason)
	if err == nil && !found {
		err = fmt.Errorf("the blueprint target row is missing")
	}
	t.SetAt = fromMicroPtr(at)
	return t, err
}

// NewBlueprintID returns an ID for a new blueprint.
func (s *Store) NewBlueprintID(now time.Time) (string, error) { return s.newUUID(now.UnixMilli()) }

// SetTarget makes b, a child of the current target, the new target, and updates
// placements and moves to match in the same transaction. It returns a conflict, with
// the current target's ID as its state, if the parent is no longer the target, if
// planning is stopped, or if a node that gains a placement has since been expunged or
// become manually managed. The caller should then plan again. b must not be modified
// afterwards.
func (s *Store) SetTarget(ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport) (e api.BlueprintEntry, err error) {
	return s.setTarget(ctx, now, by, b, report, false)
}

// SetTargetByHand is like SetTarget, but requires planning to be stopped. Operators use
// it to restore an older blueprint.
func (s *Store) SetTargetByHand(ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport) (e api.BlueprintEntry, err error) {
	return s.setTarget(ctx, now, by, b, report, true)
}

func (s *Store) setTarget(ctx context.Context, now time.Time, by api.Caller, b *api.Blueprint, report api.PlanReport, byHand bool) (e api.BlueprintEntry, err error) {
	document, err := pack(b)
	if err != nil {
		return e, err
	}
	said, err := pack(report)
	if err != nil {
		return e, err
	}
	parent := s.target.Load()
	if parent != nil && parent.ID != b.Parent {
		parent = nil
	}
	if parent == nil && b.Parent != "" {
		d, err := s.Blueprint(ctx, b.Parent)
		if api.IsCode(err, api.CodeNotFound) {
			return e, s.staleNow(ctx, b)
		} else if err != nil {
			return e, err
		}
		parent = &d.Blueprint
	}
	err = s.write(ctx, "setting the target", now, by, func(t *tx) error {
		was, err := findTarget(t)
		if err != nil {
			return err
		}
		if was.ID != b.Parent {
			return stale(b, was)
		}
		for i := 0; byHand && i < len(b.Modules); i++ { // an older blueprint may refer to deleted secrets
			if err := secretsThere(t, b.Modules[i].Secrets()); err != nil {
				return err
			}
		}
		if err := mayFollow(was, byHand); err != nil {
			return err
		}
		e = api.BlueprintEntry{Number: was.Number + 1, ID: b.ID, Parent: b.Parent, CreatedAt: b.CreatedAt, CreatedBy: by.String(), Reason: b.Reason, Changes: int64(len(report.Done)), Target: true}
		if _, err := t.exec(addBlueprint, e.Number, e.ID, e.Parent, micro(e.CreatedAt), e.CreatedBy, e.Reason, e.Changes, document, said); err != nil {
			return err
		}
		seq, err := t.record(ActionSetTarget, "blueprint/"+e.ID, detail{"number": e.Number, "parent": e.Parent, "why": e.Reason, "changes": e.Changes})
		if err != nil {
			return err
		}
		if err := t.change(setTarget, e.Number, e.ID, seq, was.Number, was.ID); err != nil {
			return err
		}
		if e.Number%100 == 0 {
			if _, err := t.exec(oldBlueprints, e.Number-blueprintsKept); err != nil {
				return err
			}
		}
		return t.follow(parent, b, seq, was)
	})
	if err == nil {
		s.target.Store(b)
	}
	return e, err
}

// mayFollow checks that the planner sets the target only while planning is enabled, and
// operators only while it is stopped.
func mayFollow(was api.BlueprintTarget, byHand bool) error {
	if was.Planning != byHand {
		return nil
	}
	p := api.Problemf(api.CodeConflict, "planning was stopped by %s: %s; the target stays %s", was.SetBy, was.Reason, named(was))
	if byHand {
		p = api.Problemf(api.CodeConflict, "planning is enabled, and the next plan would undo this change; stop planning first (muster blueprint disable --reason WHY), or select other modules (muster module wanted)")
	}
	p.State = was.ID
	return p
}

func named(t api.BlueprintTarget) string {
	if t.Number == 0 {
		return "none"
	}
	return fmt.Sprintf("blueprint %d (%s)", t.Number, t.ID)
}

// stale returns the conflict for a blueprint whose parent is no longer the target.
func stale(b *api.Blueprint, is api.BlueprintTarget) error {
	p := api.Problemf(api.CodeConflict, "blueprint %s is based on %s, but the target is %s; it was discarded and nothing was changed; plan again from the target", b.ID, orNone(b.Parent), named(is))
	p.State = is.ID
	return p
}

func orNone(id string) string {
	if id == "" {
		return "none"
	}
	return id
}

func (s *Store) staleNow(ctx context.Context, b *api.Blueprint) error {
	var is api.BlueprintTarget
	if err := s.read(ctx, "reading the target", func(r *reading) (err error) {
		is, err = findTarget(r)
		return err
	}); err != nil {
		return err
	}
	return stale(b, is)
}

// Target returns the target and its blueprint, which is nil if there is none yet. The
// blueprint is shared and must not be modified.
func (s *Store) Target(ctx context.Context) (is api.BlueprintTarget, b *api.Blueprint, err error) {
	err = s.snapshot(ctx, "reading the target", func(r *reading) (err error) {
		is, b, err = s.findTargetBlueprint(r)
		return err
	})
	return is, b, err
}

func (s *Store) findTargetBlueprint(r source) (is api.BlueprintTarget, b *api.Blueprint, err error) {
	if is, err = findTarget(r); err != nil || is.ID == "" {
		return is, nil, err
	}
	if b = s.target.Load(); b != nil && b.ID == is.ID {
		return is, b, nil
	}
	d, err := s.findBlueprint(r, is.ID)
	if err == nil {
		s.target.Store(&d.Blueprint)
	}
	return is, &d.Blueprint, err
}

// Blueprint returns a blueprint by ID, by number, or by the reference "target".
func (s *Store) Blueprint(ctx context.Context, ref string) (d api.BlueprintDetail, err error) {
	err = s.snapshot(ctx, "reading a blueprint", func(r *reading) (err error) {
		d, err = s.findBlueprint(r, ref)
		return err
	})
	return d, err
}

func (s *Store) findBlueprint(r source, ref string) (d api.BlueprintDetail, err error) {
	is, err := findTarget(r)
	if err != nil {
		return d, err
	}
	q, arg := blueprintBy, any(ref)
	if n, bad := strconv.ParseInt(ref, 10, 64); bad == nil {
		q, arg = blueprintNo, n
	} else if ref == theTargetRef {
		q, arg = blueprintNo, is.Number
	}
	found := false
	err = r.each(q, []any{arg}, func(scan func(...any) error) error {
		found = true
		var document, report []byte
		if d.BlueprintEntry, err = scanBlueprint(scan, &document, &report); err != nil {
			return err
		}
		if t := s.target.Load(); t != nil && t.ID == d.ID {
			d.Blueprint = *t
		} else if err := unpack(document, &d.Blueprint); err != nil {
			return fmt.Errorf("blueprint %s: %w", d.ID, err)
		}
		return unpack(report, &d.Report)
	})
	if d.Target = d.Number == is.Number; err == nil && !found {
		if ref == theTargetRef {
			return d, api.Problemf(api.CodeNotFound, "there is no blueprint yet; the first is created once a node or module exists and planning is enabled")
		}
		err = api.Problemf(api.CodeNotFound, "there is no blueprint %.64q; use a number, an ID or \"target\" (old blueprints are pruned)", ref)
	}
	return d, err
}

func scanBlueprint(scan func(...any) error, more ...any) (e api.BlueprintEntry, err error) {
	var at int64
	err = scan(append([]any{&e.Number, &e.ID, &e.Parent, &at, &e.CreatedBy, &e.Reason, &e.Changes}, more...)...)
	e.CreatedAt = fromMicro(at)
	return e, err
}

// blueprintsKept is the number of the target's ancestors that automatic pruning
// retains. Pruning runs once per 100 blueprints.
const blueprintsKept = 1000

// lookBack is the number of recent blueprints searched for a subject's last change.
const lookBack = 200

// LastChange returns the most recent planned change to a node, disk or placement, or
// nil if no recent blueprint changed it.
func (s *Store) LastChange(ctx context.Context, kind api.Subject, id string) (found *api.ExplainedChange, err error) {
	about := map[api.Subject]func(l *api.PlanLine) bool{
		api.SubjectNode:      func(l *api.PlanLine) bool { return l.Node == id },
		api.SubjectDisk:      func(l *api.PlanLine) bool { return l.Disk == id },
		api.SubjectPlacement: func(l *api.PlanLine) bool { return l.Placement == id },
	}[kind]
	err = s.read(ctx, "finding the last change", func(r *reading) error {
		found = nil
		return r.each(reportsBack, []any{lookBack}, func(scan func(...any) error) error {
			c := &api.ExplainedChange{}
			var at int64
			var said []byte
			if err := scan(&c.Number, &at, &c.By, &c.Reason, &said); err != nil || found != nil {
				return err
			}
			var report api.PlanReport
			if err := unpack(said, &report); err != nil {
				return err
			}
			for i := range report.Done {
				if about(&report.Done[i]) {
					c.Lines = append(c.Lines, report.Done[i])
				}
			}
			if c.At = fromMicro(at); len(c.Lines) > 0 {
				found = c
			}
			return nil
		})
	})
	return found, err
}

// Blueprints returns the blueprints numbered below before, newest first. If before is
// 0, it starts at the newest.
func (s *Store) Blueprints(ctx context.Context, before int64, most int) (all []api.BlueprintEntry, err error) {
	if before <= 0 {
		before = 1<<63 - 1
	}
	err = s.snapshot(ctx, "listing blueprints", func(r *reading) error {
		is, err := findTarget(r)
		if err != nil {
			return err
		}
		all = []api.BlueprintEntry{}
		return r.each(blueprintsPage, []any{before, limit(most)}, func(scan func(...any) error) error {
			e, err := scanBlueprint(scan)
			e.Target = e.Number == is.Number
			all = append(all, e)
			return err
		})
	})
	return all, err
}

// SetPlanning enables or stops planning. Stopping requires a reason.
func (s *Store) SetPlanning(ctx context.Context, now time.Time, by api.Caller, on bool, reason string) (is api.BlueprintTarget, err error) {
	if !on || reason != "" {
		if err := checkReason(reason); err != nil {
			return is, err
		}
	}
	err = s.write(ctx, "enabling or stopping planning", now, by, func(t *tx) error {
		if is, err = findTarget(t); err != nil || is.Planning == on && is.Reason == reason {
			return err
		}
		is.Planning, is.SetAt, is.SetBy, is.Reason = on, &t.now, by.String(), reason
		if err := t.change(setPlanning, on, micro(t.now), is.SetBy, reason); err != nil {
			return err
		}
		_, err := t.record(ActionPlanning, "blueprint/target", detail{"planning": on, "reason": reason})
		return err
	})
	return is, err
}

// Generations returns each node's latest declared generation, whether planned or
// manual.
func (s *Store) Generations(ctx context.Context) (all map[string]int64, err error) {
	err = s.read(ctx, "reading generations", func(r *reading) error {
		all = map[string]int64{}
		return r.each(fleetGenerations, nil, func(scan func(...any) error) error {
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
func (s *Store) PruneBlueprints(ctx context.Context, now time.Time, by api.Caller, ancestors int64) (forgotten int64, err error) {
	if ancestors < 0 {
		return 0, api.Invalid("keep", "must be 0 or more; the target itself is always kept")
	}
	err = s.write(ctx, "pruning blueprints", now, by, func(t *tx) error {
		is, err := findTarget(t)
		if err != nil {
			return err
		}
		if forgotten, err = t.exec(oldBlueprints, is.Number-ancestors); err != nil || forgotten == 0 {
			return err
		}
		_, err = t.record(ActionPruneBlueprints, "blueprint/target", detail{"forgotten": forgotten, "ancestors": ancestors})
		return err
	})
	return forgotten, err
}

// pack encodes v as gzipped JSON. A blueprint with 10,000 placements shrinks to a tenth
// of its size.
func pack(v any) ([]byte, error) {
	text, err := json.Marshal(v)
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	w, err := gzip.NewWriterLevel(&out, gzip.BestSpeed)
	if err != nil {
		return nil, err
	}
	if _, err := w.Write(text); err != nil {
		return nil, err
	}
	err = w.Close()
	return out.Bytes(), err
}

func unpack(b []byte, v any) error {
	r, err := gzip.NewReader(bytes.NewReader(b))
	if err != nil {
		return err
	}
	return json.NewDecoder(r).Decode(v)
}
