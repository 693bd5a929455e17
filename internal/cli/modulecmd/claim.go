package modulecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func claimCmd(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("claim", "Manage workload claims, which other schedulers hold on nodes and disks",
		`A claim records that another scheduler, such as Kubernetes, Nomad or a VM manager,
still uses a node or disk. Draining, gracefully removing or retiring a node, and
removing a disk, all wait for its claims to end. Those claims become "draining", which
tells their holders to move their workloads. A factory reset is refused while the node
has claims. Expunging does not wait for claims.

A claim has a lease of 10 minutes by default and 24 hours at most. The operator or
API key that created it must renew or release it. A claim that is not
renewed expires, but never within one lease of a control plane restart. An operator
can end a claim held by someone else, with "muster module claim release --force".`,
		claimLs(a), claimAdd(a), claimRenew(a), claimRelease(a), claimKubernetes(a))
	a.Complete(c, completeClaims, "CLAIM")
	a.Complete(c, completeHolders, "--holder")
	a.Complete(c, completeNodesAndDisks, "MACHINE|DISK")
	return c
}

// describeClaimTarget names the node or disk that another scheduler has claimed with c.
func describeClaimTarget(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, c api.Claim) string {
	if c.DiskID != "" {
		found, _ := f.Disks(ctx, api.DiskFilter{Search: c.DiskID}) // on an error, the disk's ID is shown instead
		return "disk " + claimedDisk(c, found.Items) + " of node " + a.NodeTitle(ctx, f, c.NodeID)
	}
	return "node " + a.NodeTitle(ctx, f, c.NodeID)
}

// claimedDisk returns the name of the disk that c claims, or the disk's ID if the given list lacks it.
func claimedDisk(c api.Claim, disks []api.NodeDisk) string {
	for _, d := range disks {
		if d.ID == c.DiskID {
			return display.Clean(d.Disk.Name())
		}
	}
	return c.DiskID
}

// formatClaimEnd returns when a live workload claim expires, or else the reason that the claim ended.
func formatClaimEnd(a *cmdutil.App, c api.Claim) string {
	if !c.Live() {
		return string(c.Ended)
	}
	return formatClaimRemaining(a, c, "in ")
}

// formatClaimRemaining returns the time left on a workload claim's lease, after a prefix such as "in ".
// If the lease has run out, but the control plane has extended it because of a recent restart, the
// result gives the time left of that extension. If no time is left at all, the result is "now".
func formatClaimRemaining(a *cmdutil.App, c api.Claim, prefix string) string {
	switch remaining := c.Deadline(a.Now()).Sub(a.Now()); {
	case remaining <= 0:
		return "now"
	case c.ExpiresAt.After(a.Now()):
		return prefix + display.Remaining(remaining)
	default:
		return "overdue, extended by " + display.Remaining(remaining)
	}
}

func claimLs(a *cmdutil.App) *cobra.Command {
	var filter api.ClaimFilter
	var node string
	var untilChanged bool
	c := &cobra.Command{
		Use:        "ls [CLAIM]",
		SuggestFor: []string{"show"},
		Short:      "List claims, or show one",
		Example: `  muster module claim ls
  muster module claim ls --node 8CX2P53 --all
  muster module claim ls 019add0c-7b00-7000-8000-0000000000c1 --until-changed -o json`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) (err error) {
			switch {
			case len(args) == 0 && untilChanged:
				return cmdutil.Usagef("--until-changed requires CLAIM")
			case len(args) > 0 && (node != "" || filter.Holder != ""):
				return cmdutil.Usagef("--node and --holder filter the list, and cannot be used with CLAIM")
			case len(args) > 0:
				return showClaim(c.Context(), a, f, args[0], untilChanged)
			}
			if filter.NodeID, err = find.NodeID(c.Context(), f, node); err != nil {
				return err
			}
			claims, err := api.All(c.Context(), f.Claims, filter)
			if err != nil {
				return err
			}
			if len(claims) == 0 && filter.Holder != "" {
				if err := checkHolder(c.Context(), f, filter.Holder); err != nil {
					return err
				}
			}
			return cmdutil.List[api.Claim]{
				Columns: []string{"HOLDER", "ON", "CLAIM", "STATE", "SINCE", "EXPIRES", "REASON", "MESSAGE"},
				Row: func(k api.Claim) []any {
					return []any{k.Holder, describeClaimTarget(c.Context(), a, f, k), api.ShortID(k.ID), k.State, k.Since,
						formatClaimEnd(a, k), k.Reason, k.StateReason}
				},
				Name:  func(k api.Claim) string { return k.ID },
				Empty: "no claims found",
			}.Print(a, claims)
		}),
	}
	c.Flags().StringVar(&node, "node", "", "list only claims on this node and its disks")
	c.Flags().StringVar(&filter.Holder, "holder", "", "filter by holder")
	c.Flags().BoolVar(&filter.Ended, "all", false, "include ended claims, which are kept for 30 days")
	c.Flags().BoolVar(&untilChanged, "until-changed", false, "with CLAIM: wait until its state changes")
	return c
}

// showClaim prints a claim. With untilChanged, it first waits until the claim changes its state or ends.
func showClaim(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, ref string, untilChanged bool) error {
	id, err := findClaim(ctx, f, ref)
	if err != nil {
		return err
	}
	k, err := f.Claim(ctx, id, api.ClaimWait{})
	if err != nil {
		return err
	}
	if untilChanged {
		for initial := k.State; k.Live() && k.State == initial; {
			if k, err = f.Claim(ctx, id, api.ClaimWait{Unless: initial, Wait: time.Minute}); err != nil {
				return err
			}
		}
	}
	return a.PrintResult(k, func(w io.Writer) {
		a.PrintFields(w, "claim", k.ID, "holder", k.Holder, "on", describeClaimTarget(ctx, a, f, k), "reason", k.Reason,
			"state", k.State, "since", k.Since, "message", k.StateReason, "expires", formatClaimEnd(a, k),
			"created", k.CreatedAt, "by", k.CreatedBy)
	})
}

// leaseVar adds the flag --for, which sets the duration of a claim's lease.
func leaseVar(c *cobra.Command, lease *cmdutil.DurationFlag, defaultText string) {
	cmdutil.DurationVar(c.Flags(), lease, "for", api.MinClaimLease, api.MaxClaimLease,
		"lease duration, at most 24h (default "+defaultText+")")
}

func claimAdd(a *cmdutil.App) *cobra.Command {
	var n api.CreateClaimRequest
	var lease cmdutil.DurationFlag
	c := &cobra.Command{
		Use:   "add MACHINE|DISK --holder HOLDER",
		Short: "Claim a node or disk, so that its removal waits for your workloads",
		Long: `Claim a node or disk. If you already hold a claim on it, that claim is renewed. A
node or disk that is being removed accepts no new claims, so that the removal can
finish.

Exits with code 6 if the node or disk is being removed, or if another caller has
claimed it under the same holder name.`,
		Example: `  muster module claim add 8CX2P53 --holder nomad/dc1 --reason "7 allocations" --for 5m
  muster module claim add 019add0c-7b00-7000-8000-0000000000d1 --holder ceph`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if n.Holder == "" {
				return cmdutil.Usagef("--holder is required: the name of the scheduler, such as kubernetes/prod")
			}
			n.Lease = int(lease)
			var err error
			if n.NodeID, n.DiskID, err = findNodeOrDisk(c.Context(), f, args[0]); err != nil {
				return err
			}
			return claimPrinter(c.Context(), a, f)(f.AddClaim(c.Context(), n))
		}),
	}
	c.Flags().StringVar(&n.Holder, "holder", "", "name of the scheduler that holds the claim (required)")
	c.Flags().StringVar(&n.Reason, "reason", "", "one-line description of the holder's workloads")
	leaseVar(c, &lease, "10m")
	return c
}

// findNodeOrDisk resolves ref to either a node ID or a disk ID.
func findNodeOrDisk(ctx context.Context, f cmdutil.Fleet, ref string) (nodeID, diskID string, err error) {
	n, err := find.Node(ctx, f, ref)
	if !api.IsCode(err, api.CodeNotFound) {
		return n.ID, "", err
	}
	d, err := find.Disk(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return "", "", cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no node, disk or machine matches %q", ref), "muster machine ls, muster disk ls")
	}
	return "", d.ID, err
}

// findClaim resolves the ID or ID prefix of a workload claim.
func findClaim(ctx context.Context, f api.Fleet, ref string) (string, error) {
	return find.ByIDPrefix("claim", "muster module claim ls --all", ref, func() ([]api.Claim, error) {
		return api.All(ctx, f.Claims, api.ClaimFilter{Ended: true, Search: strings.TrimSpace(ref)})
	}, func(c api.Claim) string { return c.ID })
}

// claimPrinter returns a function that prints the result of an API call on a workload
// claim.
func claimPrinter(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet) func(api.Claim, error) error {
	return func(k api.Claim, err error) error {
		if err != nil {
			return err
		}
		return a.PrintResult(k, func(w io.Writer) { printClaim(a, w, k, describeClaimTarget(ctx, a, f, k)) })
	}
}

// printClaim prints a claim's state in one line. The last argument names the claimed node or disk.
func printClaim(a *cmdutil.App, w io.Writer, k api.Claim, on string) {
	switch {
	case !k.Live():
		fmt.Fprintf(w, "claim %s by %s on %s ended: %s\n", k.ID, display.Clean(k.Holder), on, display.Clean(k.StateReason))
	case k.State == api.ClaimDraining:
		fmt.Fprintf(w, "claim %s by %s on %s is draining: %s; expires %s\n",
			k.ID, display.Clean(k.Holder), on, display.Clean(k.StateReason), formatClaimRemaining(a, k, "in "))
	default:
		fmt.Fprintf(w, "claim %s by %s on %s is active for %s\n", k.ID, display.Clean(k.Holder), on, display.Remaining(k.ExpiresAt.Sub(a.Now())))
	}
}

func claimRenew(a *cmdutil.App) *cobra.Command {
	var r api.ClaimRenewal
	var lease cmdutil.DurationFlag
	c := &cobra.Command{
		Use:     "renew CLAIM",
		Short:   "Renew the lease on your workload claim",
		Example: `  muster module claim renew 019add0c-7b00-7000-8000-0000000000c1 --for 1h`,
		RunE: cmdutil.WithResolved(a, findClaim, func(c *cobra.Command, f cmdutil.Fleet, id string) error {
			r.Lease = int(lease)
			return claimPrinter(c.Context(), a, f)(f.RenewClaim(c.Context(), id, r))
		}),
	}
	c.Flags().StringVar(&r.Reason, "reason", "", "one-line description of the holder's remaining workloads (default: unchanged)")
	leaseVar(c, &lease, "unchanged")
	return c
}

func claimRelease(a *cmdutil.App) *cobra.Command {
	var force bool
	var b api.ClaimBreak
	c := &cobra.Command{
		Use:   "release CLAIM",
		Short: "Release your claim, or force another scheduler's to end",
		Long: `Release a claim that you hold.

--force ends another holder's claim. Operations that were waiting for the claim continue,
and the holder may lose its workloads on that node or disk. That requires an admin login
and a reason, which the holder can see.`,
		Example: `  muster module claim release 019add0c-7b00-7000-8000-0000000000c1
  muster module claim release 019add0c-7b00-7000-8000-0000000000c1 --force --reason "that cluster is gone"`,
		Annotations: trait.Set(trait.Destructive),
		PreRunE: func(*cobra.Command, []string) error {
			if force && b.Reason == "" {
				return cmdutil.Usagef("--reason is required with --force; it is recorded in the audit log")
			}
			return nil
		},
		RunE: cmdutil.WithResolved(a, findClaim, func(c *cobra.Command, f cmdutil.Fleet, id string) error {
			show := claimPrinter(c.Context(), a, f)
			if force {
				change := cmdutil.Change{Action: "force claim " + id + " to end", Warning: "the claim's holder may lose its workloads"}
				return show(cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Claim, error) { return f.BreakClaim(ctx, id, b) }))
			}
			change := cmdutil.Change{Action: "release claim " + id, Harmless: true}
			return show(cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Claim, error) { return f.ReleaseClaim(ctx, id) }))
		}),
	}
	c.Flags().BoolVar(&force, "force", false, "end a claim that someone else holds")
	c.Flags().StringVar(&b.Reason, "reason", "", "with --force: one-line reason, recorded in the audit log (required)")
	cmdutil.FlagRequires(c, "reason", "force")
	return c
}

// PrintClaims prints the external schedulers' workload claims that block, or would
// block, the removal of a node or disk. The list of disks is used only to look up their names.
func PrintClaims(a *cmdutil.App, w io.Writer, cs []api.Claim, disks ...api.NodeDisk) {
	claimed := func(k api.Claim) string {
		if k.DiskID != "" {
			return "disk " + claimedDisk(k, disks)
		}
		return "node " + api.ShortID(k.NodeID)
	}
	for _, k := range cs {
		holder, reason, since := display.Clean(k.Holder), cmdutil.OrDash(k.Reason), a.RelativeTime(&k.Since)
		switch {
		case k.Ended == api.ClaimGone:
			fmt.Fprintf(w, "%s had claimed %s; the claim was not waited for\n", holder, claimed(k))
		case k.State == api.ClaimDraining:
			fmt.Fprintf(w, "waiting for %s to drain %s (%s), requested %s; the claim expires %s\n",
				holder, claimed(k), reason, since, formatClaimRemaining(a, k, "in "))
		default:
			fmt.Fprintf(w, "%s claims %s (since %s; %s), %s\n",
				holder, claimed(k), since, reason, formatClaimRemaining(a, k, "for another "))
		}
	}
}

// checkHolder catches a mistyped --holder: it returns an error unless the holder has a live or ended claim.
// The API itself accepts any holder, because a new scheduler lists its claims before it has made any.
func checkHolder(ctx context.Context, f cmdutil.Fleet, holder string) error {
	page, err := f.Claims(ctx, api.ClaimFilter{Holder: holder, Ended: true})
	if err != nil {
		return err
	}
	if len(page.Items) > 0 {
		return nil
	}
	return cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no claim has the holder %q", holder), "muster module claim ls --all")
}

func completeClaims(ctx context.Context, f cmdutil.Fleet, req cmdutil.CompletionRequest) ([]string, error) {
	// Claims that have ended are offered only to commands that change nothing.
	all, err := api.All(ctx, f.Claims, api.ClaimFilter{Ended: req.ReadOnly})
	return cmdutil.Candidates(all, func(c api.Claim) (string, string) {
		return c.ID, c.Holder + " on " + api.ShortID(cmp.Or(c.DiskID, c.NodeID))
	}), err
}

// completeHolders returns the shell completions for --holder: the names of the other schedulers, such as
// kubernetes/prod, that have recorded a claim, which says that they still need a node or disk.
func completeHolders(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	// Ended adds the claims that ended recently to the active ones. The completions have no description.
	all, err := api.All(ctx, f.Claims, api.ClaimFilter{Ended: true})
	return cmdutil.Candidates(all, func(c api.Claim) (string, string) { return c.Holder, "" }), err
}

func completeNodesAndDisks(ctx context.Context, f cmdutil.Fleet, req cmdutil.CompletionRequest) ([]string, error) {
	nodes, err := cmdutil.CompleteNodes(ctx, f, req)
	if err != nil {
		return nil, err
	}
	disks, err := cmdutil.CompleteDisks(ctx, f, req)
	return append(nodes, disks...), err
}
