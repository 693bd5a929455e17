package store

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"fmt"
	"strconv"

	"muster.internal/api"
	"muster.internal/internal/control/db"
)

const SelectBlueprints = `SELECT number, blueprint_id, parent_id, created_at, created_by, reason, changes`

var (
	getTargetQuery         = db.Define("blueprints/target", `SELECT number, blueprint_id, planning, set_at, set_by, reason FROM blueprint_target WHERE id = 1`)
	blueprintByIDQuery     = db.Define("blueprints/by-id", SelectBlueprints+`, document, report FROM blueprints WHERE blueprint_id = $1`)
	blueprintByNumberQuery = db.Define("blueprints/by-number", SelectBlueprints+`, document, report FROM blueprints WHERE number = $1`)
)

// targetRef is the blueprint reference that selects the current target.
const targetRef = "target"

// FindTarget returns the reference to the target blueprint. Its ID is empty if there is
// none.
func FindTarget(from db.Querier) (t api.BlueprintTarget, err error) {
	var at *int64
	found, err := from.Get(getTargetQuery, nil, &t.Number, &t.ID, &t.Planning, &at, &t.SetBy, &t.Reason)
	if err == nil && !found {
		err = fmt.Errorf("the blueprint target row is missing")
	}
	t.SetAt = db.FromNullableMicros(at)
	return t, err
}

// FindTargetBlueprint returns the reference to the target blueprint and the blueprint
// itself, which is nil if there is none. The blueprint is cached and must not be
// modified.
func (s *Store) FindTargetBlueprint(r db.Querier) (target api.BlueprintTarget, b *api.Blueprint, err error) {
	if target, err = FindTarget(r); err != nil || target.ID == "" {
		return target, nil, err
	}
	if b = s.CachedTarget.Load(); b != nil && b.ID == target.ID {
		return target, b, nil
	}
	d, err := s.FindBlueprint(r, target.ID)
	if err == nil {
		s.CachedTarget.Store(&d.Blueprint)
	}
	return target, &d.Blueprint, err
}

// FindBlueprint returns the blueprint with the given ID or number, or the current one
// if ref is "target".
func (s *Store) FindBlueprint(r db.Querier, ref string) (d api.BlueprintDetail, err error) {
	target, err := FindTarget(r)
	if err != nil {
		return d, err
	}
	q, arg := blueprintByIDQuery, any(ref)
	if n, parseErr := strconv.ParseInt(ref, 10, 64); parseErr == nil {
		q, arg = blueprintByNumberQuery, n
	} else if ref == targetRef {
		q, arg = blueprintByNumberQuery, target.Number
	}
	found := false
	err = r.Each(q, []any{arg}, func(scan func(...any) error) error {
		found = true
		var document, report []byte
		if d.BlueprintEntry, err = ScanBlueprint(scan, &document, &report); err != nil {
			return err
		}
		if t := s.CachedTarget.Load(); t != nil && t.ID == d.ID {
			d.Blueprint = *t
		} else if err := DecodeCompressed(document, &d.Blueprint); err != nil {
			return fmt.Errorf("blueprint %s: %w", d.ID, err)
		}
		return DecodeCompressed(report, &d.Report)
	})
	if d.Target = d.Number == target.Number; err == nil && !found {
		if ref == targetRef {
			return d, api.Problemf(api.CodeNotFound, "there is no blueprint yet; the first is created once a node or module exists and planning is enabled")
		}
		err = api.Problemf(api.CodeNotFound, "there is no blueprint %.64q; use a number, an ID or \"target\" (old blueprints are pruned)", ref)
	}
	return d, err
}

// ScanBlueprint reads a row of SelectBlueprints. Additional columns go into more.
func ScanBlueprint(scan func(...any) error, more ...any) (e api.BlueprintEntry, err error) {
	var at int64
	err = scan(append([]any{&e.Number, &e.ID, &e.Parent, &at, &e.CreatedBy, &e.Reason, &e.Changes}, more...)...)
	e.CreatedAt = db.FromMicros(at)
	return e, err
}

// DecodeCompressed decodes gzip-compressed JSON into v.
func DecodeCompressed(b []byte, v any) error {
	r, err := gzip.NewReader(bytes.NewReader(b))
	if err != nil {
		return err
	}
	return json.NewDecoder(r).Decode(v)
}

// ActionPlacement returns the audit action for a placement entering state s.
func ActionPlacement(s api.PlacementState) string { return string(s) + "_placement" }
