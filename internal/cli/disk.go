package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

func (a *app) diskCmd() *cobra.Command {
	selectable := func(c *cobra.Command) *cobra.Command { return a.withSelector(c, "DISK", diskTargets) }
	c := groupCmd("disk", "Manage disks",
		`The disks in a node's pool are adopted with the node. Adopt other disks with
"muster disk adopt". DISK is an ID, an ID prefix or a serial number.`)
	a.complete(c, completeDiskLabels, "KEY=VALUE", "--label", "--selector")
	return addHelpSections(c,
		newHelpSection("Basic", a.diskLs(), a.withSelector(a.diskAdopt(), "NODE DISK", unadoptedDiskTargets), a.diskLabel()),
		newHelpSection("Removal", selectable(a.diskRemove()), a.diskReplace(),
			selectable(a.diskTransitionCmd("keep", "Cancel a disk removal that is in progress", "", "stays in service", nil)),
			selectable(a.diskExpunge()), a.diskErase()))
}

func (a *app) diskRemove() *cobra.Command {
	c := a.diskTransitionCmd("graceful-remove", "Move placements off a disk, then remove it",
		`Move placements off a disk, then remove it. A pool member is removed only if all
data stays readable without it. If the pool would lose redundancy, the command shows
the effect and asks for the disk's serial number; --yes then requires --serial. To
swap in another disk instead, use "muster disk replace".`,
		"will be removed once it is drained", func(c *cobra.Command, f fleet, d api.NodeDisk) error {
			cost, err := poolRemovalCost(c.Context(), f, d)
			if err != nil {
				return err
			}
			change := pendingChange{action: "remove disk " + cmp.Or(d.Disk.Serial, d.ID), warning: cost, whatIf: &api.WhatIf{Event: lifecycle.GracefulRemove, Disks: []string{d.ID}}}
			change.request = func(ctx context.Context) error { return errorOf(f.TransitionDisk(ctx, d.ID, lifecycle.RemoveDisk)) }
			if cost != "" || a.shared.serial != "" {
				change.hardware = a.diskIdentity(c.Context(), f, d)
			}
			return a.confirmChange(c, change)
		})
	c.Annotations = trait.Set(trait.Destructive | trait.SerialConditional | trait.Async | trait.Disruptive | trait.ImpactChecked | trait.Removal)
	return a.withEraseOption(c, lifecycle.RemoveDisk, new(string))
}

// poolRemovalCost describes how removing d would affect its pool. It returns "" if
// there is no effect or if the disk cannot be removed, which the server reports itself.
func poolRemovalCost(ctx context.Context, f fleet, d api.NodeDisk) (string, error) {
	if !d.Member || d.State != api.DiskInService || d.Policy != api.DiskPolicyInService {
		return "", nil
	}
	p, err := f.NodeProfile(ctx, d.NodeID)
	if api.IsCode(err, api.CodeNotFound) {
		return "", nil
	} else if err != nil {
		return "", err
	}
	var system inventory.Profile
	identity := d.Disk.Identity()
	if json.Unmarshal(p.Profile.Profile, &system) != nil || system.Pool == nil || system.Pool.RemovalBlocker(identity, nil) != "" {
		return "", nil
	}
	return system.Pool.RemovalImpact(identity), nil
}

func (a *app) diskReplace() *cobra.Command {
	var r api.ReplaceDiskRequest
	c := &cobra.Command{
		Use:   "replace DISK",
		Short: "Replace a disk in a node's pool",
		Long: `Replace a failing, missing or unwanted disk in a node's pool with another disk in
the same node. The replacement must be attached, blank, unused and at least as large.
It is adopted if necessary. A disk that contains any data is rejected: inspect and
wipe it first.

The agent copies or rebuilds the data, and the old disk is decommissioned when the
agent reports completion. Use "muster explain disk" to follow progress and "muster
disk keep" to cancel.`,
		Example: `  muster disk replace S4EVNX0R --by S4EVNX0T
  muster disk replace S4EVNX0R --by /dev/sdc`,
		Annotations: trait.Set(trait.Destructive | trait.Async | trait.Removal),
		RunE: withResolved(a, findDisk, func(c *cobra.Command, f fleet, d api.NodeDisk) error {
			change := pendingChange{action: "replace disk " + cmp.Or(d.Disk.Serial, d.ID) + " with " + r.By}
			change.request = func(ctx context.Context) error { return errorOf(f.ReplaceDisk(ctx, d.ID, r)) }
			if err := a.confirmChange(c, change); err != nil {
				return err
			}
			d, err := f.ReplaceDisk(c.Context(), d.ID, r)
			if err != nil {
				return err
			}
			return a.printResultAndWait(c.Context(), &d, diskIsDecommissioned(f, &d), func(w io.Writer) {
				fmt.Fprintf(w, "disk %s is replacing disk %s (%s), which will be removed when the copy completes\n", d.ReplacedBy, d.ID, orDash(d.Disk.Serial))
				a.printClaims(w, d.Claims)
				a.printProgressHint(api.SubjectDisk, d.ID)
			})
		}),
	}
	c.Flags().StringVar(&r.By, "by", "", "replacement disk: serial number, WWN, path or, if adopted, ID (required)")
	c.PreRunE = func(*cobra.Command, []string) error {
		if r.By == "" {
			return usagef("--by is required: the replacement disk (see muster disk ls --unadopted)")
		}
		return nil
	}
	return c
}

// diskTransitionCmd returns a command that changes a disk's policy. If before is not
// nil, it runs first and can abort the change.
func (a *app) diskTransitionCmd(verb, shortHelp, long, done string, before func(*cobra.Command, fleet, api.NodeDisk) error) *cobra.Command {
	e := eventForVerb(lifecycle.Disks, verb)
	return &cobra.Command{
		Use:     verb + " DISK",
		Short:   shortHelp,
		Long:    long,
		Example: "  muster disk " + verb + " S4EVNX0R",
		RunE: withResolved(a, findDisk, func(c *cobra.Command, f fleet, d api.NodeDisk) error {
			if before != nil {
				if err := before(c, f, d); err != nil {
					return err
				}
			}
			d, err := f.TransitionDisk(c.Context(), d.ID, e)
			if err != nil {
				return err
			}
			if err := a.abandonForRemoval(c.Context(), f, api.ReleaseDataRequest{Disk: d.ID}); err != nil {
				return err
			}
			return a.printResultAndWait(c.Context(), &d, diskIsDecommissioned(f, &d), func(w io.Writer) {
				fmt.Fprintf(w, "disk %s (%s) %s\n", d.ID, orDash(d.Disk.Serial), done)
				a.printClaims(w, d.Claims)
				if e == lifecycle.RemoveDisk {
					a.printProgressHint(api.SubjectDisk, d.ID)
				}
			})
		}),
	}
}

func (a *app) diskExpunge() *cobra.Command {
	var reason string
	c := &cobra.Command{
		Use:   "expunge DISK",
		Short: "Permanently remove a failed or lost disk",
		Long: `Permanently remove a failed or lost disk. Its data is treated as lost and claims on
it are not waited for. This cannot be undone.

Requires an admin login and confirmation of the disk's serial number. If the disk still
works and has the last copy of a module's data, you must also type that module's name,
or pass it with --abandon-data.`,
		Example:     `  muster disk expunge S4EVNX0R --reason "reads fail"`,
		Annotations: trait.Set(trait.DestroysData | trait.Async | trait.Disruptive | trait.ImpactChecked | trait.Removal),
		RunE: withResolved(a, findDisk, func(c *cobra.Command, f fleet, d api.NodeDisk) error {
			warning := "all data on the disk will be treated as permanently lost"
			if cost, err := poolRemovalCost(c.Context(), f, d); err != nil {
				return err
			} else if cost != "" {
				warning += "; " + sanitize(cost)
			}
			change := pendingChange{action: "expunge disk " + cmp.Or(d.Disk.Serial, d.ID), warning: warning,
				hardware: a.diskIdentity(c.Context(), f, d), whatIf: &api.WhatIf{Event: lifecycle.Expunge, Disks: []string{d.ID}}}
			change.request = func(ctx context.Context) error {
				return errorOf(f.ExpungeDisk(ctx, d.ID, api.ExpungeRequest{Confirm: change.hardware.dryRunAnswer(), Reason: reason}))
			}
			agreed, err := a.confirm(c, change)
			if err != nil {
				return err
			}
			d, err = f.ExpungeDisk(c.Context(), d.ID, api.ExpungeRequest{Confirm: agreed.serial, Reason: reason, AbandonData: agreed.modules})
			if err != nil {
				return err
			}
			return a.printResultAndWait(c.Context(), &d, diskIsDecommissioned(f, &d), func(w io.Writer) {
				fmt.Fprintf(w, "disk %s (%s) expunged\n", d.ID, orDash(d.Disk.Serial))
				a.printClaims(w, d.Claims)
				a.printProgressHint(api.SubjectDisk, d.ID)
			})
		}),
	}
	requireReason(c, &reason)
	return a.withEraseOption(c, lifecycle.ExpungeDisk, &reason)
}

func (a *app) diskAdopt() *cobra.Command {
	c := &cobra.Command{
		Use:   "adopt NODE DISK",
		Short: "Add a node's unused disk to the fleet",
		Long: `Add a disk from a node's inventory to the fleet, so that placements can use it. DISK
is its serial number, WWN or path, as listed by "muster disk ls --unadopted". A
decommissioned disk is adopted as a new disk.

A disk that contains a pool, a file system or any other data is rejected: inspect it,
then use "muster disk erase". A disk that is in service on another node is also
rejected. To automatically adopt empty disks that are new to a node, run "muster policy
set --adopt-disks auto".

--selector matches adoptable disks by node, vendor and model, and by their nodes'
labels.`,
		Example: `  muster disk adopt 8CX2P53 S4EVNX0R`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			n, err := findNode(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			d, err := f.AdoptDisk(c.Context(), n.ID, api.AdoptDiskRequest{Disk: args[1]})
			if err != nil {
				return err
			}
			return a.printResult(d, func(w io.Writer) {
				fmt.Fprintf(w, "disk %s (%s) of %s adopted\n", d.ID, orDash(d.Disk.Serial), sanitize(n.Title()))
				for _, warning := range d.Warnings {
					a.warn(w, "%s", sanitize(warning))
				}
				a.printProgressHint(api.SubjectDisk, d.ID)
			})
		}),
	}
	a.complete(c, completeNodeLabels, "--selector")
	return a.complete(c, completeUnadoptedDisks(true), "DISK")
}
