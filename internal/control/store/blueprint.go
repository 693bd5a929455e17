package store

import (
	"cmp"
	"fmt"
	"strconv"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/domain/blueprint"
)

// BlueprintColumns are the columns of the table blueprints that make an api.BlueprintEntry.
const BlueprintColumns = `number, blueprint_id AS id, parent_id AS parent, created_at, created_by, reason, changes`

var (
	getTargetQuery = db.Define("blueprints/target", `
SELECT number, blueprint_id AS id, planning, set_at, set_by, reason
FROM blueprint_target
WHERE id = 1`)
	blueprintByIDQuery     = db.Define("blueprints/by-id", `SELECT report, `+BlueprintColumns+` FROM blueprints WHERE blueprint_id = $1`)
	blueprintByNumberQuery = db.Define("blueprints/by-number", `SELECT report, `+BlueprintColumns+` FROM blueprints WHERE number = $1`)
	// blueprintChainQuery selects the documents that are needed to rebuild blueprint number $1. They
	// begin with the nearest blueprint that is stored whole, or whose parent has the ID $2.
	blueprintChainQuery = db.Define("blueprints/chain", `
SELECT whole, document FROM blueprints WHERE number <= $1
 AND number >= (SELECT number FROM blueprints WHERE number <= $1 AND (whole OR parent_id = $2) ORDER BY number DESC LIMIT 1)
ORDER BY number`)
)

// targetRef is the blueprint reference that selects the current target.
const targetRef = "target"

// FindTarget returns the row that says which blueprint is the target, the one currently in effect. The
// ID in the result is empty if there is no blueprint yet.
func FindTarget(from db.Querier) (api.BlueprintTarget, error) {
	t, found, err := db.Get[api.BlueprintTarget](from, getTargetQuery)
	if err != nil {
		return t, err
	}
	if !found {
		return t, fmt.Errorf("the blueprint target row is missing")
	}
	return t, nil
}

// FindTargetBlueprint returns the reference to the target blueprint and the blueprint
// itself, which is nil if there is none. The blueprint is cached and must not be
// modified.
func (s *Store) FindTargetBlueprint(r db.Querier) (target api.BlueprintTarget, b *api.Blueprint, err error) {
	if target, err = FindTarget(r); err != nil {
		return target, nil, err
	}
	if target.ID == "" {
		return target, nil, nil
	}
	cached := s.CachedTarget.Load()
	if cached != nil && cached.ID == target.ID {
		return target, cached, nil
	}
	chain, err := findChain(r, target.Number, cached)
	if err != nil {
		return target, nil, err
	}

	// After a restart, many requests need the blueprint at once, and only the first of them decodes it.
	// The lock does not cover the query, so that its holder never waits for the database.
	s.decodingTarget.Lock()
	defer s.decodingTarget.Unlock()
	if latest := s.CachedTarget.Load(); latest != nil && latest.ID == target.ID {
		return target, latest, nil
	}
	if b, err = chain.rebuild(target.ID, cached); err != nil {
		return target, nil, err
	}
	s.CachedTarget.Store(b)
	return target, b, nil
}

// A storedBlueprint is the compressed document in a row of the table blueprints.
type storedBlueprint struct {
	Whole    bool // otherwise Document is a delta
	Document []byte
}

// A blueprintChain lists the documents from which a blueprint is rebuilt, oldest first.
type blueprintChain []storedBlueprint

// findChain returns the chain of the blueprint with this number. known is a blueprint that the caller
// already has, or nil. If it is an ancestor of the requested blueprint, the chain begins after it.
func findChain(r db.Querier, number int64, known *api.Blueprint) (blueprintChain, error) {
	return db.Select[storedBlueprint](r, blueprintChainQuery, number, cmp.Or(known, new(api.Blueprint)).ID)
}

// rebuild returns the blueprint at the end of the chain, which must have the given ID. known is the
// argument that findChain got.
func (chain blueprintChain) rebuild(id string, known *api.Blueprint) (b *api.Blueprint, err error) {
	b = cmp.Or(known, new(api.Blueprint))
	for _, stored := range chain {
		if b, err = stored.applyTo(b); err != nil {
			return nil, fmt.Errorf("blueprint %s: %w", id, err)
		}
	}
	if b.ID != id { // unless the chain was read in a snapshot, the blueprint may just have been pruned
		return nil, api.Problemf(api.CodeNotFound, "blueprint %s is no longer stored", id)
	}
	return b, nil
}

// applyTo returns the stored blueprint, given its parent.
func (s storedBlueprint) applyTo(parent *api.Blueprint) (*api.Blueprint, error) {
	if s.Whole {
		b := new(api.Blueprint)
		return b, DecodeCompressed(s.Document, b)
	}
	var delta blueprint.Delta
	if err := DecodeCompressed(s.Document, &delta); err != nil {
		return nil, err
	}
	return delta.Apply(parent)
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
	var report []byte
	found, err := r.Get(q, []any{arg}, &report, db.Fields(&d.BlueprintEntry))
	if err != nil {
		return d, err
	}
	if !found {
		if ref == targetRef {
			return d, api.Problemf(api.CodeNotFound, "there is no blueprint yet; the first is created once a node or module exists and planning is enabled")
		}
		return d, api.Problemf(api.CodeNotFound, "there is no blueprint %.64q; use a number, an ID or \"target\" (old blueprints are pruned)", ref)
	}
	d.Target = d.Number == target.Number
	if err := DecodeCompressed(report, &d.Report); err != nil {
		return d, err
	}
	cached := s.CachedTarget.Load()
	if cached != nil && cached.ID == d.ID {
		d.Blueprint = *cached
		return d, nil
	}
	chain, err := findChain(r, d.Number, cached)
	if err != nil {
		return d, err
	}
	b, err := chain.rebuild(d.ID, cached)
	if err != nil {
		return d, err
	}
	d.Blueprint = *b
	return d, nil
}

// ActionPlacement returns the audit action for a placement entering state s.
func ActionPlacement(s api.PlacementState) string { return string(s) + "_placement" }
