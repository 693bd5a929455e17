package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/lifecycle"
)

func (a *app) diskErase() *cobra.Command {
	var r api.EraseDiskRequest
	c := &cobra.Command{
		Use:   "erase NODE DISK",
		Short: "Erase a disk that is not in use (destroys its data)",
		Long: `Have a node's agent erase a disk and verify that by reading it back. DISK is its serial
number, WWN or path, as listed by "muster disk ls --unadopted". It must be decommissioned
or never adopted, and in a fleet-owned machine. For a disk that is in service, use
"muster disk graceful-remove --erase".

This requires an admin login; API keys are not accepted. You confirm the disk's serial
number, or its WWN if it has none. The approval is bound to that disk and its contents,
and expires if the agent does not start within an hour. Until it starts, "muster erasure
cancel" cancels it. A verified erasure has a certificate; see "muster erasure".`,
		Example: `  muster disk erase web1 S4EVNX0R --dry-run
  muster disk erase web1 S4EVNX0R --reason "return to vendor" --wait`,
		Annotations: trait.Set(trait.DestroysData | trait.Async | trait.Removal),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			n, err := findNode(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			r.Disk = args[1]
			return a.eraseDisk(c, f, n.ID, r, pendingChange{action: "erase disk " + args[1]})
		}),
	}
	choiceVar(c, &r.Method, "method", "", "use only this method (default: the strongest that is safe for the disk)", api.ErasureMethods...)
	c.Flags().StringVar(&r.Reason, "reason", "", "one-line reason, recorded in the audit log and the certificate")
	return a.complete(c, completeUnadoptedDisks(false), "DISK")
}

// withEraseOption adds --erase to a command that removes a disk with the given event.
func (a *app) withEraseOption(c *cobra.Command, removal api.Event, reason *string) *cobra.Command {
	erase := c.Flags().Bool("erase", false, `erase the disk once it is decommissioned, as "muster disk erase" does`)
	verb, whatIf := "remove", lifecycle.GracefulRemove
	if removal == lifecycle.ExpungeDisk {
		verb, whatIf = "expunge", lifecycle.Expunge
	}
	remove := c.RunE
	removeAndErase := withResolved(a, findDisk, func(c *cobra.Command, f fleet, d api.NodeDisk) error {
		cost, err := poolRemovalCost(c.Context(), f, d)
		if err != nil {
			return err
		}
		change := pendingChange{action: verb + " and erase disk " + cmp.Or(d.Disk.Serial, d.ID), warning: cost}
		if d.State == api.DiskInService {
			change.whatIf = &api.WhatIf{Event: whatIf, Disks: []string{d.ID}}
		}
		return a.eraseDisk(c, f, d.NodeID, api.EraseDiskRequest{Disk: d.ID, Removal: removal, Reason: *reason}, change)
	})
	c.RunE = func(c *cobra.Command, args []string) error {
		if *erase {
			return removeAndErase(c, args)
		}
		return remove(c, args)
	}
	return c
}

// eraseDisk sends no approval until the disk has been shown and its serial number confirmed.
// change describes the command, including a removal that r asks for.
func (a *app) eraseDisk(c *cobra.Command, f fleet, nodeID string, r api.EraseDiskRequest, change pendingChange) error {
	ctx := c.Context()
	p, err := f.PlanErasure(ctx, nodeID, r.Disk)
	if err != nil {
		return err
	}
	answer, name := p.Confirmation()
	r.Plan, r.Confirm = p.Digest, answer
	change.request = func(ctx context.Context) error { return errorOf(f.EraseDisk(ctx, nodeID, r)) }
	change.warning = strings.TrimSuffix("all data on "+describeErasedDisk(p)+" will be destroyed; "+change.warning, "; ")
	change.hardware = &hardwareIdentity{kind: "disk", id: answer, serial: answer, serialName: name, serialOnly: true,
		title: "disk " + sanitize(p.Disk.Path) + " in node " + a.nodeTitle(ctx, f, nodeID)}
	if !a.shared.dryRun && !a.shared.yes && !trait.Has(c, trait.Disruptive) { // do not make a person type for a request that will be refused
		if err := validateRequest(ctx, change.request); err != nil {
			return err
		}
	}
	agreed, err := a.confirm(c, change)
	if err != nil {
		return err
	}
	r.Confirm, r.AbandonData = agreed.serial, agreed.modules
	e, err := f.EraseDisk(ctx, nodeID, r)
	if err != nil {
		return err
	}
	if r.Removal == lifecycle.RemoveDisk {
		if err := a.abandonForRemoval(ctx, f, api.ReleaseDataRequest{Disk: r.Disk}); err != nil {
			return err
		}
	}
	return a.printResultAndWait(ctx, &e, erasureSucceeds(f, &e), func(w io.Writer) {
		when := ""
		if e.State == api.ErasureWaiting {
			when = " once it is decommissioned"
		}
		fmt.Fprintf(w, "erasure %s approved: disk %s will be erased%s\n", e.ID, sanitize(answer), when)
		fmt.Fprintf(a.stderr, "follow progress: muster erasure show %s\n", e.ID)
	})
}

func describeErasedDisk(p api.ErasurePlan) string {
	contents := "no known contents"
	if len(p.Disk.Contents) > 0 {
		contents = formatDiskContents(p.Disk)
	}
	return fmt.Sprintf("%s (%s, %s, %s)", p.Disk.Describe(), diskPaths(p.Disk), formatSize(p.Disk.Size), contents)
}

func erasedDiskName(d api.Disk) string {
	return sanitize(cmp.Or(strings.TrimSpace(d.Serial), d.WWN))
}

// erasureSucceeds waits until *e is verified, and keeps *e up to date.
func erasureSucceeds(f api.Fleet, e *api.Erasure) waitCondition {
	return func(ctx context.Context) (string, error) {
		now, err := f.Erasure(ctx, e.ID)
		if err != nil {
			return "", err
		}
		*e = now
		name := erasedDiskName(e.Disk)
		switch {
		case e.State == api.ErasureErased:
			return "", nil
		case e.State.Ended():
			return "", withHint(fmt.Errorf("disk %s is not erased: %s", name, sanitize(e.Problem)), "muster erasure show "+e.ID)
		case e.State == api.ErasureWaiting && !e.WholeMachine:
			return withBlocker(ctx, f, api.SubjectDisk, e.DiskID, "disk "+name+" to become decommissioned")
		}
		return "the erasure of disk " + name + ": " + e.Summary(), nil
	}
}

// findErasure resolves an erasure's ID or ID prefix, or the serial number or WWN of a disk, which
// selects the disk's newest erasure.
func findErasure(ctx context.Context, f api.Fleet, ref string) (api.Erasure, error) {
	ref = strings.ToLower(strings.TrimSpace(ref))
	all, err := api.All(ctx, f.Erasures, api.ErasureFilter{Search: ref})
	if err != nil {
		return api.Erasure{}, err
	}
	var found []api.Erasure
	for _, e := range all {
		byDisk := ref != "" && (strings.EqualFold(strings.TrimSpace(e.Disk.Serial), ref) || strings.EqualFold(e.Disk.WWN, ref))
		older := slices.ContainsFunc(found, func(newer api.Erasure) bool { return newer.Disk.PreciseIdentity() == e.Disk.PreciseIdentity() })
		if byDisk && !older || len(ref) >= api.MinIDPrefix && strings.HasPrefix(e.ID, ref) {
			found = append(found, e)
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return api.Erasure{}, withHint(api.Problemf(api.CodeNotFound, "no erasure has the ID or the disk %q", ref), "muster erasure ls")
	}
	return api.Erasure{}, usagef("%q matches %d erasures; use a full ID from muster erasure ls", ref, len(found))
}
