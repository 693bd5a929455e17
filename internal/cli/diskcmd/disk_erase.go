package diskcmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/work"
)

func diskErase(a *cmdutil.App) *cobra.Command {
	var r api.EraseDiskRequest
	c := &cobra.Command{
		Use:   "erase MACHINE DISK",
		Short: "Erase a disk that is not in use (destroys its data)",
		Long: `Have a node's agent erase a disk and verify that by reading it back. DISK is its serial
number, WWN or path, as listed by "muster disk ls --unadopted". It must be decommissioned
or never adopted, and in a fleet-owned machine. For a disk that is in service, use
"muster disk remove --erase".

This requires an admin login; API keys are not accepted. You confirm the disk's serial
number, or its WWN if it has none. The approval is bound to that disk and its contents,
and expires if the agent does not start within an hour. Until it starts, "muster disk
erasure cancel" cancels it. A verified erasure has a certificate; see "muster disk erasure".`,
		Example: `  muster disk erase web1 S4EVNX0R --dry-run
  muster disk erase web1 S4EVNX0R --reason "return to vendor" --wait`,
		Annotations: trait.Set(trait.DestroysData | trait.Async | trait.Removal),
		RunE: cmdutil.WithResolvedFirst(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node, args []string) error {
			r.Disk = args[1]
			return eraseDisk(a, c, f, n.ID, r, cmdutil.Change{Action: "erase disk " + args[1]})
		}),
	}
	cmdutil.ChoiceVar(c, &r.Method, "method", "", "use only this method (default: the strongest that is safe for the disk)", api.ErasureMethods...)
	c.Flags().StringVar(&r.Reason, "reason", "", "one-line reason, recorded in the audit log and the certificate")
	return a.Complete(c, completeUnadoptedDisks(false), "DISK")
}

// withEraseOption adds --erase to c, a command that removes or expunges a disk; the argument removal
// says which. With that flag, c sends one request for both the removal and the erasure. The argument
// reason points to the value of c's --reason flag, or to an empty string.
func withEraseOption(a *cmdutil.App, c *cobra.Command, removal api.Event, reason *string) *cobra.Command {
	erase := c.Flags().Bool("erase", false, `erase the disk once it is decommissioned, as "muster disk erase" does`)
	verb := "remove"
	if removal == lifecycle.ExpungeDisk {
		verb = "expunge"
	}
	remove := c.RunE
	removeAndErase := cmdutil.WithResolved(a, find.Disk, func(c *cobra.Command, f cmdutil.Fleet, d api.NodeDisk) error {
		cost, err := poolRemovalCost(c.Context(), f, d)
		if err != nil {
			return err
		}
		change := cmdutil.Change{Action: verb + " and erase disk " + d.Disk.Name(), Warning: cost}
		if removal == lifecycle.RemoveDisk {
			change.Releases.Disk = d.ID
		}
		return eraseDisk(a, c, f, d.NodeID, api.EraseDiskRequest{Disk: d.ID, Removal: removal, Reason: *reason}, change)
	})
	c.RunE = func(c *cobra.Command, args []string) error {
		if *erase {
			return removeAndErase(c, args)
		}
		return remove(c, args)
	}
	return c
}

// eraseDisk shows the disk that r names, has the user confirm its serial number, and only then
// approves the erasure. The argument change describes the whole command for the confirmation prompt,
// including any removal that r asks for.
func eraseDisk(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, nodeID string, r api.EraseDiskRequest, change cmdutil.Change) error {
	ctx := c.Context()
	p, err := f.PlanErasure(ctx, nodeID, r.Disk)
	if err != nil {
		return err
	}
	serial, serialName := p.Confirmation() // the WWN, if the disk has no serial number
	r.Plan = p.Digest
	change.CheckFirst = !a.Flags.Yes // do not prompt for an erasure that the control plane would refuse
	change.Warning = strings.TrimSuffix("all data on "+DescribeErasedDisk(p)+" will be destroyed; "+change.Warning, "; ")
	change.Hardware = &cmdutil.Hardware{Kind: "disk", ID: serial, Serial: serial, SerialName: serialName, SerialOnly: true,
		Title: "disk " + display.Clean(p.Disk.Path) + " in node " + a.NodeTitle(ctx, f, nodeID)}
	e, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Erasure, error) {
		r.Confirm, r.AbandonData = change.Agreed.Serial, change.Agreed.Modules
		return f.EraseDisk(ctx, nodeID, r)
	})
	if err != nil {
		return err
	}
	if r.Removal == lifecycle.RemoveDisk {
		if err := modulecmd.AbandonForRemoval(ctx, a, f, api.ReleaseDataRequest{Disk: r.Disk}); err != nil {
			return err
		}
	}
	return a.PrintResultAndWait(ctx, &e, erasureSucceedsWithNotes(a, f, &e), func(w io.Writer) {
		when := ""
		if e.State == api.ErasureWaiting {
			when = " once it is decommissioned"
		}
		fmt.Fprintf(w, "erasure %s approved: disk %s will be erased%s\n", e.ID, display.Clean(serial), when)
		fmt.Fprintf(a.Stderr, "follow progress: muster disk erasure show %s\n", e.ID)
	})
}

// DescribeErasedDisk returns the identity, paths, size and contents of the disk in p.
func DescribeErasedDisk(p api.ErasurePlan) string {
	return fmt.Sprintf("%s (%s, %s, %s)", p.Disk.Describe(), DiskPaths(p.Disk), display.Size(p.Disk.Size), erasedContents(p.Disk))
}

// PrintErasedDisks prints a table with the paths, identity, size and contents of the disks in plans.
func PrintErasedDisks(a *cmdutil.App, w io.Writer, plans []api.ErasurePlan) {
	rows := cmdutil.Rows(plans, func(p api.ErasurePlan) []any {
		d := p.Disk
		return []any{DiskPaths(d), d.Vendor, d.Model, ErasedDiskName(d), display.Size(d.Size), erasedContents(d)}
	})
	a.PrintTable(w, []string{"PATH", "VENDOR", "MODEL", "SERIAL", "SIZE", "CONTENTS"}, rows)
}

func erasedContents(d api.Disk) string {
	if len(d.Contents) == 0 {
		return "no known contents"
	}
	return FormatDiskContents(d)
}

// ErasedDiskName returns the serial number of d, or else its WWN.
func ErasedDiskName(d api.Disk) string {
	return display.Clean(d.Name())
}

// erasureSucceeds returns a Condition that is met once the erasure *e is verified, and that fails if
// the erasure ends in any other way. Each poll updates *e.
func erasureSucceeds(f api.Fleet, e *api.Erasure) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		// Record the command that would end the wait, to be suggested if the wait is long or times out.
		// Do so before the request as well as after it, because --timeout may expire during the request.
		cmdutil.NoteExit(ctx, work.ErasureExit(e))
		current, err := f.Erasure(ctx, e.ID)
		if err != nil {
			return "", err
		}
		*e = current
		cmdutil.NoteExit(ctx, work.ErasureExit(e))
		name := ErasedDiskName(e.Disk)
		switch {
		case e.State == api.ErasureErased:
			return "", nil
		case e.State.Ended():
			return "", cmdutil.WithHint(fmt.Errorf("disk %s %s", name, display.Clean(e.DescribeFailure())), "muster disk erasure show "+e.ID)
		case e.State == api.ErasureWaiting && !e.WholeMachine:
			return cmdutil.WithBlocker(ctx, f, api.SubjectDisk, e.DiskID, "disk "+name+" to become decommissioned")
		}
		return "the erasure of disk " + name + ": " + e.Summary(), nil
	}
}

// erasureSucceedsWithNotes is like erasureSucceeds. Once the erasure has succeeded, it also prints the
// result's notes, which say what the erasure did not cover.
func erasureSucceedsWithNotes(a *cmdutil.App, f api.Fleet, e *api.Erasure) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		pending, err := erasureSucceeds(f, e)(ctx)
		if err != nil {
			return "", err
		}
		if pending == "" {
			a.PrintNotes(cmdutil.OrZero(e.Result).Notes)
		}
		return pending, nil
	}
}

// findErasure resolves an erasure's ID or ID prefix, or the serial number or WWN of a disk, which
// selects the disk's newest erasure.
func findErasure(ctx context.Context, f api.Fleet, ref string) (api.Erasure, error) {
	e, err := lookUpErasure(ctx, f, ref)
	if !api.IsCode(err, api.CodeNotFound) {
		return e, err
	}
	// ref may name another kind of object that is related to exactly one erasure.
	id, err := find.OtherKind(ctx, f, ref, find.KindErasure, err)
	if err != nil {
		return e, err
	}
	return f.Erasure(ctx, id)
}

// lookUpErasure is like findErasure, but does not try ref as the name of another kind of object.
func lookUpErasure(ctx context.Context, f api.Fleet, ref string) (api.Erasure, error) {
	ref = strings.ToLower(strings.TrimSpace(ref))
	all, err := api.All(ctx, f.Erasures, api.ErasureFilter{Search: ref})
	if err != nil {
		return api.Erasure{}, err
	}

	// The list is ordered from newest to oldest, so the first erasure of each disk is its newest.
	var found []api.Erasure
	for _, e := range all {
		namesDisk := ref != "" && (strings.EqualFold(strings.TrimSpace(e.Disk.Serial), ref) || strings.EqualFold(e.Disk.WWN, ref))
		hasNewer := slices.ContainsFunc(found, func(newer api.Erasure) bool {
			return newer.Disk.PreciseIdentity() == e.Disk.PreciseIdentity()
		})
		if namesDisk && !hasNewer || api.MatchesID(e.ID, ref) {
			found = append(found, e)
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return api.Erasure{}, cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no erasure has the ID or the disk %q", ref), "muster disk erasure ls")
	}
	return api.Erasure{}, cmdutil.Usagef("%q matches %d erasures; use a full ID from muster disk erasure ls", ref, len(found))
}
