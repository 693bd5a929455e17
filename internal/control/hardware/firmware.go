package hardware

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/inventory"
)

var (
	setMinimumQuery = db.Define("firmware/set", `
INSERT INTO firmware_minimums (vendor, part, version, set_at, set_by) VALUES ($1, $2, $3, $4, $5)
ON CONFLICT (vendor, part) DO UPDATE SET version = excluded.version, set_at = excluded.set_at, set_by = excluded.set_by`)
	dropMinimumQuery = db.Define("firmware/drop", `DELETE FROM firmware_minimums WHERE vendor = $1 AND part = $2`)
)

// Audit actions for firmware minimums.
const (
	actionSetFirmwareMinimum    = "set_firmware_minimum"
	actionRemoveFirmwareMinimum = "remove_firmware_minimum"
)

// FirmwareMinimums returns all configured firmware minimums.
func (s *Service) FirmwareMinimums(ctx context.Context) ([]api.FirmwareMinimum, error) {
	return db.Load(ctx, s.Read, "listing firmware minimums", func(r *db.ReadTx) ([]api.FirmwareMinimum, error) {
		return store.FindFirmwareMinimums(r)
	})
}

// SetFirmwareMinimum sets the minimum firmware version for a part. It is idempotent.
func (op Operations) SetFirmwareMinimum(ctx context.Context, m api.FirmwareMinimum) (api.FirmwareMinimum, error) {
	m.Vendor, m.Part = collapseSpaces(m.Vendor), collapseSpaces(m.Part)
	if err := store.ValidateLines("vendor", m.Vendor, "part", m.Part, "version", m.Version); err != nil {
		return m, err
	}
	if m.Part == "" || m.Version == "" || len(m.Vendor)+len(m.Part)+len(m.Version) > 512 {
		return m, api.Invalid("part", "a firmware minimum needs the vendor's part name and a version, at most 512 bytes in total")
	}
	if inventory.RealName(m.Part) == "" {
		return m, api.Invalid("part", "%.80q is a placeholder that unrelated models report; use the product that muster machine show prints", m.Part)
	}
	err := op.Write(ctx, "setting a firmware minimum", op.Now(), op.by, func(t *store.Tx) error {
		all, err := store.FindFirmwareMinimums(t)
		if err != nil {
			return err
		}
		for _, old := range all {
			if old.Vendor == m.Vendor && old.Part == m.Part && old.Version == m.Version {
				m = old
				return nil
			}
		}
		m.SetAt, m.SetBy = t.Now, op.by.String()
		if _, err := t.Exec(setMinimumQuery, m.Vendor, m.Part, m.Version, t.Now, m.SetBy); err != nil {
			return err
		}
		_, err = t.Audit(actionSetFirmwareMinimum, "firmware", db.Detail{"vendor": m.Vendor, "part": m.Part, "version": m.Version})
		return err
	})
	return m, err
}

// RemoveFirmwareMinimum removes the minimum firmware version for a part.
func (op Operations) RemoveFirmwareMinimum(ctx context.Context, vendor, part string) error {
	vendor, part = collapseSpaces(vendor), collapseSpaces(part)
	return op.Write(ctx, "removing a firmware minimum", op.Now(), op.by, func(t *store.Tx) error {
		n, err := t.Exec(dropMinimumQuery, vendor, part)
		if err != nil {
			return err
		}
		if n == 0 {
			return api.Problemf(api.CodeNotFound, "no firmware minimum is set for part %.80q of vendor %.80q", part, vendor)
		}
		_, err = t.Audit(actionRemoveFirmwareMinimum, "firmware", db.Detail{"vendor": vendor, "part": part})
		return err
	})
}
