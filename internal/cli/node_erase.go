package cli

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// A nodeErasure is what remains to be done until all data disks of a node are erased.
type nodeErasure struct {
	plans   []api.ErasurePlan
	started []api.Erasure
	kept    []api.NodeDisk // the members of its pool
}

// planNodeErasure covers every attached disk that the node has or had, except those in its pool.
// It fails if a disk in service is missing, because the node would leave with its data.
func planNodeErasure(ctx context.Context, f api.Fleet, nodeID string) (x nodeErasure, err error) {
	disks, err := api.All(ctx, f.Disks, api.DiskFilter{NodeID: nodeID})
	if err != nil {
		return x, err
	}
	erasures, err := api.All(ctx, f.Erasures, api.ErasureFilter{NodeID: nodeID})
	if err != nil {
		return x, err
	}
	for _, d := range disks {
		if d.Member && d.State == api.DiskInService {
			x.kept = append(x.kept, d)
			continue
		}
		if i := slices.IndexFunc(erasures, func(e api.Erasure) bool { return e.DiskID == d.ID }); i >= 0 && (erasures[i].State == api.ErasureErased || !erasures[i].State.Ended()) {
			x.started = append(x.started, erasures[i])
			continue
		}
		p, err := f.PlanErasure(ctx, nodeID, d.ID)
		switch {
		case err == nil:
			x.plans = append(x.plans, p)
		case !api.IsCode(err, api.CodeNotFound):
			return x, err
		case d.State == api.DiskInService:
			return x, api.Problemf(api.CodeConflict, "cannot erase disk %s: it is missing; put it back, or expunge it first", d.Title())
		}
	}
	return x, nil
}

func (x nodeErasure) describe() string {
	var erased, kept []string
	for _, p := range x.plans {
		erased = append(erased, describeErasedDisk(p))
	}
	for _, d := range x.kept {
		kept = append(kept, erasedDiskName(d.Disk))
	}
	text := "no further disk will be erased"
	if len(erased) > 0 {
		text = "all data on " + api.JoinList(erased) + " will be destroyed"
	}
	if len(kept) > 0 {
		text += "; the pool's disks are NOT erased: " + api.JoinList(kept)
	}
	return text
}

// approve approves the erasure of every planned disk, or in a dry run checks that it could.
func (x *nodeErasure) approve(ctx context.Context, f api.Fleet) error {
	for _, p := range x.plans {
		answer, _ := p.Confirmation()
		r := api.EraseDiskRequest{Disk: p.DiskID, Plan: p.Digest, Confirm: answer, Removal: lifecycle.RemoveDisk, Reason: "removal of its node"}
		if api.IsDryRun(ctx) {
			if err := validateRequest(ctx, func(ctx context.Context) error { return errorOf(f.EraseDisk(ctx, p.NodeID, r)) }); err != nil {
				return err
			}
			continue
		}
		e, err := f.EraseDisk(ctx, p.NodeID, r)
		if err != nil {
			return err
		}
		x.started = append(x.started, e)
	}
	return nil
}

// confirmAndEraseNode confirms change, a node's removal, by the machine's serial number, and
// returns once its data disks are erased. The removal is requested only afterwards, so a failure
// or an interruption leaves the node in the fleet, where its disks can still be erased.
func (a *app) confirmAndEraseNode(c *cobra.Command, f fleet, n api.Node, change pendingChange) error {
	ctx := c.Context()
	if !a.shared.wait && !a.shared.dryRun {
		return usagef("--erase requires --wait: this command requests the removal after the last disk is erased")
	}
	x, err := planNodeErasure(ctx, f, n.ID)
	if err != nil {
		return err
	}
	if err := x.approve(api.WithDryRun(ctx), f); err != nil {
		return err
	}
	if err := validateRequest(ctx, change.request); err != nil {
		return err
	}
	change.warning = x.describe() + "; " + change.warning
	change.hardware = machineIdentity(n.ServerUUID, n.Serial, n.Hostname)
	change.hardware.serialOnly = true
	if err := a.confirmChange(c, change); err != nil {
		return err
	}
	if err := x.approve(ctx, f); err != nil {
		return err
	}
	var erased []waitCondition
	for i := range x.started {
		erased = append(erased, erasureSucceeds(f, &x.started[i]))
	}
	if err := a.waitUntil(ctx, waitForAll(erased)); err != nil {
		return fmt.Errorf("node %s was not removed: %w", n.Title(), err)
	}
	now, err := planNodeErasure(ctx, f, n.ID)
	if err == nil && len(now.plans) > 0 {
		err = fmt.Errorf("node %s was not removed: disk %s was adopted meanwhile; run the command again", n.Title(), erasedDiskName(now.plans[0].Disk))
	}
	if err == nil {
		fmt.Fprintf(a.stderr, "%s erased; list the certificates: muster erasure ls --search %s\n", api.Count(len(x.started), "disk"), sanitize(firstNonEmpty(n.Hostname, n.Serial)))
	}
	return err
}
