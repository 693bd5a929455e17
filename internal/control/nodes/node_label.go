package nodes

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/planner"
)

var setDiskLabelsQuery = db.Define("disks/labels", `UPDATE disks SET labels = $2, seq = $3 WHERE disk_id = $1`)

// labelNodes applies c to the labels of all the targets' nodes, and checks the combined effect of the
// new labels on placements; see guardLabels.
func labelNodes(t *store.Tx, targets []settingsTarget, c api.LabelChange) error {
	if c.IsEmpty() {
		return nil
	}
	takesAway := slices.ContainsFunc(targets, func(s settingsTarget) bool { return takesLabelAway(c, s.node.Labels) })
	return guardLabels(t, takesAway, c.Confirm, func() error {
		for i := range targets {
			if err := t.LabelNode(&targets[i].node, c); err != nil {
				return err
			}
		}
		return nil
	})
}

// takesLabelAway reports whether c removes or overwrites one of the given labels.
func takesLabelAway(c api.LabelChange, labels map[string]string) bool {
	next, _, _ := c.Apply(labels) // an invalid change is reported later, when it is saved
	// Used as a selector, the old labels match the new ones only if each old label still has its value.
	return !module.Selects(labels, next)
}

// guardLabels calls the function change, which modifies labels. It fails if the new labels have an
// impact on a module that the operator has not listed in confirmedModules. takesAway says whether the
// change removes or overwrites any label. A change that only adds labels gets a much cheaper check.
func guardLabels(t *store.Tx, takesAway bool, confirmedModules []string, change func() error) error {
	if !takesAway {
		return planning.GuardAddedLabels(t, confirmedModules, change)
	}
	return planning.GuardChange(t, confirmedModules, change)
}

// LabelDisks sets and removes labels on all the given disks, or on none.
func (op Operations) LabelDisks(ctx context.Context, c api.BulkLabelChange) (all []api.NodeDisk, err error) {
	// Describe the change, so that a dry run can preview its impact on workloads.
	core.Assume(ctx, planner.WhatIf{Disks: c.IDs, Labels: c.ByID()})
	err = op.Write(ctx, "labeling disks", op.Now(), op.by, func(t *store.Tx) error {
		all = make([]api.NodeDisk, len(c.IDs))
		takesAway := false
		for i, id := range c.IDs {
			if all[i], err = store.FindDiskByID(t, id); err != nil {
				return err
			}
			if d := all[i]; d.State == api.DiskDecommissioned {
				p := api.Problemf(api.CodeConflict, "cannot update disk %s: it is decommissioned", d.Disk.Name())
				p.State = string(d.State)
				return p
			}
			takesAway = takesAway || takesLabelAway(c.LabelChange, all[i].Labels)
		}
		return guardLabels(t, takesAway, c.Confirm, func() error {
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
	d.Labels = next
	return t.SetAuditedField(store.ActionLabel, "disk/"+d.ID, store.LabelDetail(c), setDiskLabelsQuery, d.ID, next)
}
