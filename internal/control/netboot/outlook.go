package netboot

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/status"
)

// ReadBootForecast fills in the parts of f that its method BootForecast needs.
func (s *Service) ReadBootForecast(ctx context.Context, f *status.Fleet) error {
	return s.Snapshot(ctx, "reading the booters and images", func(r *db.ReadTx) error { return ReadBootForecast(r, f) })
}

func ReadBootForecast(r *db.ReadTx, f *status.Fleet) (err error) {
	if f.Booters, err = store.FindBooters(r); err != nil {
		return err
	}
	if f.Policy, err = store.FindBootPolicy(r); err != nil {
		return err
	}
	f.Images = nil
	return r.Each(store.StoredImagesQuery, nil, func(scan func(...any) error) error {
		i, err := store.ScanImage(scan)
		f.Images = append(f.Images, i)
		return err
	})
}

// NodeBootRecords returns a node with its link, and the boot records that are bound to its machine.
func (s *Service) NodeBootRecords(ctx context.Context, nodeID string) (n api.Node, records []api.BootRecord, err error) {
	err = s.Snapshot(ctx, "reading a node's boot records", func(r *db.ReadTx) (err error) {
		if n, err = store.FindNodeByID(r, nodeID); err != nil {
			return err
		}
		if n.Link, err = store.FindLink(r, nodeID); err != nil {
			return err
		}
		found, err := store.FindBootRecords(r, store.RecordsOfMachineQuery, n.ServerUUID)
		records = nil
		for _, b := range found {
			records = append(records, b.BootRecord)
		}
		return err
	})
	return n, records, err
}
