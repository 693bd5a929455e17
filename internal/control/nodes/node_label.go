package nodes

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
)

var setDiskLabelsQuery = db.Define("disks/labels", `UPDATE disks SET labels = $2, seq = $3 WHERE disk_id = $1`)

// LabelDisks sets and removes labels on all the given disks, or on none.
func (op Operations) LabelDisks(ctx context.Context, c api.BulkLabelChange) (all []api.NodeDisk, err error) {
	// Describe the change, so that a dry run can preview its impact on workloads.
	core.Assume(ctx, planner.WhatIf{Disks: c.IDs, Labels: c.ByID()})
	err = op.Write(ctx, "labeling disks", op.Now(), op.by, func(t *store.Tx) error {
		all = make([]api.NodeDisk, len(c.IDs))
		for i, id := range c.IDs {
			if all[i], err = store.FindDiskByID(t, id); err != nil {
				return err
			}
			if d := all[i]; d.State == api.DiskDecommissioned {
				p := api.Problemf(api.CodeConflict, "cannot update disk %s: it is decommissioned", d.Disk.Name())
				p.State = string(d.State)
				return p
			}
		}
		return planning.GuardChange(t, c.Confirm, func() error {
			for i := range all {
				if err := labelDisk(t, &all[i], c.LabelChange); err != nil {
					return err
				}
			}
			return nil
		})
	})
	return all, err
}

func labelDisk(t *store.Tx, d *api.NodeDisk, c api.LabelChange) error {
	next, changed, err := c.Apply(d.Labels)
	if err != nil {
		return err
	}
	if !changed {
		return nil
	}
	t.ShowChange(store.DiffDisk, d.Disk.Name()+" ("+api.ShortID(d.ID)+")", map[string]any{"labels": d.Labels}, map[string]any{"labels": next})
	d.Labels = next
	return t.SetAuditedField(store.ActionLabel, "disk/"+d.ID, store.LabelDetail(c), setDiskLabelsQuery, d.ID, next)
}
