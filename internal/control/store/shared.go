package store

import (
	"context"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

var (
	sharedAll  = define("shared/list", `SELECT kind, value, vendor, comment, added_by, added_at FROM shared_identities ORDER BY kind, value`)
	sharedAdd  = define("shared/add", `INSERT INTO shared_identities (kind, value, vendor, comment, added_by, added_at) VALUES ($1, $2, $3, $4, $5, $6) ON CONFLICT DO NOTHING`)
	sharedDrop = define("shared/drop", `DELETE FROM shared_identities WHERE kind = $1 AND value = $2`)
)

var timeZero time.Time

func sharedRows(from source) ([]api.SharedIdentity, error) {
	var rows []api.SharedIdentity
	err := from.each(sharedAll, nil, func(scan func(...any) error) error {
		var r api.SharedIdentity
		var at int64
		err := scan(&r.Kind, &r.Value, &r.Vendor, &r.Comment, &r.AddedBy, &at)
		added := fromMicro(at)
		r.AddedAt = &added
		rows = append(rows, r)
		return err
	})
	return rows, err
}

// shared returns the identity values that many machines share, which do not count as
// evidence.
func (t *tx) shared() (*inventory.Shared, error) {
	rows, err := sharedRows(t)
	return inventory.BuiltinShared().With(rows), err
}

// SharedIdentities returns the built-in and operator-defined values that do not count
// as identity evidence.
func (s *Store) SharedIdentities(ctx context.Context) ([]api.SharedIdentity, error) {
	all := inventory.BuiltinShared().Rows()
	err := s.read(ctx, "listing shared identities", func(r *reading) error {
		rows, err := sharedRows(r)
		all = append(inventory.BuiltinShared().Rows(), rows...)
		return err
	})
	return all, err
}

// sharedValue validates a shared identity value and returns its canonical form.
func sharedValue(kind api.SharedKind, value string) (string, error) {
	if err := api.OneOf("kind", kind, api.SharedKinds); err != nil {
		return "", err
	}
	v, err := inventory.CanonicalShared(kind, value)
	if err != nil {
		return "", api.Invalid("value", "%v", err)
	}
	return v, nil
}

// AddSharedIdentity marks a value as shared, so that it does not count as identity
// evidence. It is idempotent.
func (s *Store) AddSharedIdentity(ctx context.Context, now time.Time, by api.Caller, a api.SharedIdentity) (api.SharedIdentity, error) {
	value, err := sharedValue(a.Kind, a.Value)
	if err != nil {
		return a, err
	}
	if err := checkLines("value", value, "vendor", a.Vendor, "comment", a.Comment); err != nil {
		return a, err
	}
	a.Value, a.Builtin, a.AddedBy, a.AddedAt = value, false, by.String(), &now
	err = s.write(ctx, "adding a shared identity", now, by, func(t *tx) error {
		if n, err := t.exec(sharedAdd, string(a.Kind), a.Value, a.Vendor, a.Comment, a.AddedBy, micro(now)); err != nil || n == 0 {
			return err
		}
		_, err := t.record("share", "shared-identity/"+string(a.Kind)+"/"+a.Value, detail{"vendor": a.Vendor, "comment": a.Comment})
		return err
	})
	return a, err
}

// RemoveSharedIdentity makes a value count as evidence again. Built-in values cannot be
// removed.
func (s *Store) RemoveSharedIdentity(ctx context.Context, now time.Time, by api.Caller, kind api.SharedKind, value string) error {
	v, err := sharedValue(kind, value)
	if err != nil {
		return err
	}
	return s.write(ctx, "removing a shared identity", now, by, func(t *tx) error {
		n, err := t.exec(sharedDrop, string(kind), v)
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
		_, err = t.record("unshare", "shared-identity/"+string(kind)+"/"+v, detail{})
		return err
	})
}
