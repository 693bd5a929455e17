package registration

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

var (
	addSharedIdentityQuery = db.Define("shared/add", `
INSERT INTO shared_identities (kind, value, vendor, comment, added_by, added_at)
VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT DO NOTHING`)
	dropSharedIdentityQuery = db.Define("shared/drop", `DELETE FROM shared_identities WHERE kind = $1 AND value = $2`)
)

const sharedIdentityCursor = "shared/list"

// SharedIdentities returns one page of the built-in and operator-defined UUIDs, serial numbers and MAC
// addresses that are too common to identify a machine. It pages in memory, because the built-in values are
// not in the database. The stored values are few enough for that: they are all read anyway each time a
// machine announces itself.
func (s *Service) SharedIdentities(ctx context.Context, f api.SharedIdentityFilter) (page api.Page[api.SharedIdentity], err error) {
	limit, err := db.PageSize(f.Paging)
	if err != nil {
		return page, err
	}
	if f.Kind != "" {
		if err := api.OneOf("kind", f.Kind, api.SharedKinds); err != nil {
			return page, err
		}
	}
	after := ""
	if f.After != "" {
		key, err := db.DecodeCursor(sharedIdentityCursor, []db.Key{db.TextKey("position")}, f.After)
		if err != nil {
			return page, err
		}
		after = key[0].(string)
	}

	// Each value gets a position, which is its sort key and its cursor. The built-in values come first.
	byPosition := map[string]api.SharedIdentity{}
	for i, x := range inventory.BuiltinShared().Rows() {
		byPosition[fmt.Sprintf("builtin %06d", i)] = x
	}
	err = s.Read(ctx, "listing shared identities", func(r *db.ReadTx) error {
		stored, err := store.FindSharedIdentities(r)
		for _, x := range stored {
			byPosition["stored "+string(x.Kind)+" "+x.Value] = x
		}
		return err
	})
	maps.DeleteFunc(byPosition, func(position string, x api.SharedIdentity) bool {
		return position <= after || (f.Kind != "" && x.Kind != f.Kind)
	})
	positions := slices.Sorted(maps.Keys(byPosition))
	if len(positions) > limit {
		positions = positions[:limit]
		page.Next = db.EncodeCursor(sharedIdentityCursor, positions[limit-1])
	}
	for _, position := range positions {
		page.Items = append(page.Items, byPosition[position])
	}
	return page, err
}

// canonicalSharedValue validates a shared identity value and returns its canonical form.
func canonicalSharedValue(kind api.SharedKind, value string) (string, error) {
	if err := api.OneOf("kind", kind, api.SharedKinds); err != nil {
		return "", err
	}
	v, err := inventory.CanonicalShared(kind, value)
	if err != nil {
		return "", api.Invalid("value", "%v", err)
	}
	return v, nil
}

// AddSharedIdentity marks a UUID, serial number or MAC address as shared, so that it is
// not used to identify machines. It is idempotent.
func (op Operations) AddSharedIdentity(ctx context.Context, a api.SharedIdentity) (api.SharedIdentity, error) {
	now := op.Now()
	value, err := canonicalSharedValue(a.Kind, a.Value)
	if err != nil {
		return a, err
	}
	if err := store.ValidateLines("value", value, "vendor", a.Vendor, "comment", a.Comment); err != nil {
		return a, err
	}
	a.Value, a.Builtin = value, false
	a.AddedBy, a.AddedAt = op.by.String(), &now
	err = op.Write(ctx, "adding a shared identity", now, op.by, func(t *store.Tx) error {
		added, err := t.Exec(addSharedIdentityQuery, string(a.Kind), a.Value, a.Vendor, a.Comment, a.AddedBy, now)
		if err != nil {
			return err
		}
		if added == 0 {
			return nil // the value is already shared
		}
		_, err = t.Audit("share", "shared-identity/"+string(a.Kind)+"/"+a.Value, db.Detail{"vendor": a.Vendor, "comment": a.Comment})
		return err
	})
	return a, err
}

// RemoveSharedIdentity lets a value identify machines again. Built-in values cannot be
// removed.
func (op Operations) RemoveSharedIdentity(ctx context.Context, kind api.SharedKind, value string) error {
	v, err := canonicalSharedValue(kind, value)
	if err != nil {
		return err
	}
	return op.Write(ctx, "removing a shared identity", op.Now(), op.by, func(t *store.Tx) error {
		n, err := t.Exec(dropSharedIdentityQuery, string(kind), v)
		if err != nil {
			return err
		}
		if n == 0 {
			for _, r := range inventory.BuiltinShared().Rows() {
				if r.Kind == kind && r.Value == v {
					return api.Problemf(api.CodeConflict, "cannot remove %s %s: it is built in", kind, v)
				}
			}
			return nil
		}
		_, err = t.Audit("unshare", "shared-identity/"+string(kind)+"/"+v, db.Detail{})
		return err
	})
}
