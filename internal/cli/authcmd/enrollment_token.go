package authcmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
)

func tokenCmd(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("token", "Manage enrollment tokens",
		`An enrollment token approves one machine that already runs an operating system, without
an approval code. The token is a single string that contains the control plane's address,
its certificate fingerprint and a secret. It can be used once and expires after an hour
by default. On the machine, run:

  muster-host enroll --token -`,
		tokenIssue(a), tokenLs(a), tokenRevoke(a))
	a.Complete(c, cmdutil.CompleteNodes, "--as")
	return a.Complete(c, completeTokens, "ID")
}

func tokenIssue(a *cmdutil.App) *cobra.Command {
	var n api.IssueEnrollmentTokenRequest
	var expires cmdutil.DurationFlag
	c := &cobra.Command{
		Use:   "issue",
		Short: "Issue an enrollment token",
		Long: `Issue an enrollment token. The token is printed once, by itself, on standard output.
Its details go to standard error. Requires an admin login.

A disabled machine returns as the same node. A machine whose node is decommissioned
becomes a new node. A machine with an active node is rejected unless the token was
issued with --as MACHINE, which enrolls it as that node and revokes the old key.

Use --as for a machine that was reinstalled or lost its key, or to replace hardware.
Different hardware that redeems the token takes over the node, with its placements,
disks and labels, and the old hardware is disabled at the same time. If the node runs a
placement that must not run twice, that needs evidence that the old hardware is off:
its BMC's report, or --confirm-off.`,
		Example: `  muster auth token issue --comment 'rack 7' --expires 2d
  muster auth token issue --as 8CX2P53
  umask 077; muster auth token issue > token; scp token new-machine:`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) (err error) {
			n.ExpiresIn = int(expires)
			if n.AsNode, err = find.NodeID(c.Context(), f, n.AsNode); err != nil {
				return err
			}
			t, err := f.IssueEnrollmentToken(c.Context(), n)
			if err != nil {
				return err
			}
			about := fmt.Sprintf("enrollment token %s, single use, expires %s; it will not be shown again", t.ID, a.RelativeTime(&t.ExpiresAt))
			if t.EnrollmentOutcome != nil {
				about += "\n" + t.EnrollmentOutcome.Reason
			}
			return a.PrintSecret(t, t.Token, about,
				fmt.Sprintf("enrollment token %s was issued, but could not be written", t.ID),
				"the token is lost; revoke it: muster auth token revoke "+t.ID)
		}),
	}
	f := c.Flags()
	f.StringVar(&n.Comment, "comment", "", "description of its purpose")
	cmdutil.DurationVar(f, &expires, "expires", time.Minute, api.MaxEnrollmentTokenTTL, "lifetime, such as 10m or 2d (default: 1h, at most 30d)")
	f.StringVar(&n.AsNode, "as", "", "enroll the machine as this existing node")
	f.BoolVar(&n.ConfirmOff, "confirm-off", false, "with --as, assert that the node's old hardware is off and will stay off")
	return c
}

func tokenLs(a *cmdutil.App) *cobra.Command {
	var names map[string]string
	return &cobra.Command{
		Use: "ls", Short: "List enrollment tokens",
		Example: "  muster auth token ls",
		RunE: cmdutil.List[api.EnrollmentToken]{
			Fetch: func(f cmdutil.Fleet, ctx context.Context) ([]api.EnrollmentToken, error) {
				names = find.Names(ctx, f) // lets Row show machines by name instead of by ID
				return api.All(ctx, f.EnrollmentTokens, api.EnrollmentTokenFilter{})
			},
			Columns: []string{"ID", "STATE", "BY", "ISSUED", "EXPIRES", "USED BY", "AS NODE", "COMMENT"},
			Row: func(t api.EnrollmentToken) []any {
				expires := "-"
				if t.State == api.TokenUnused {
					expires = a.RelativeTime(&t.ExpiresAt)
				}
				return []any{t.ID, t.State, t.CreatedBy, t.CreatedAt, expires, cmp.Or(names[t.UsedBy], t.UsedBy),
					cmp.Or(names[t.AsNode], api.ShortID(t.AsNode)), cmdutil.Plain(t.Comment)}
			},
			Empty: "no enrollment tokens found; to issue one: muster auth token issue",
		}.Run(a),
	}
}

// findEnrollmentToken resolves a token ID or ID prefix.
func findEnrollmentToken(ctx context.Context, f api.Fleet, ref string) (string, error) {
	return find.ByIDPrefix("enrollment token", "muster auth token ls", ref, func() ([]api.EnrollmentToken, error) {
		return api.All(ctx, f.EnrollmentTokens, api.EnrollmentTokenFilter{Search: strings.TrimSpace(ref)})
	}, func(t api.EnrollmentToken) string { return t.ID })
}

func tokenRevoke(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use: "revoke ID", Short: "Revoke an unused enrollment token",
		Example:     "  muster auth token revoke q2qywnguwzb4",
		Annotations: trait.Set(trait.Destructive),
		RunE: cmdutil.WithResolved(a, findEnrollmentToken, func(c *cobra.Command, f cmdutil.Fleet, id string) error {
			remove := func(ctx context.Context) error { return f.RevokeEnrollmentToken(ctx, id) }
			return a.Remove(c, "revoke enrollment token "+id, remove,
				map[string]string{"id": id, "revoked": "true"}, "enrollment token %s revoked", id)
		}),
	}
}

func completeTokens(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.EnrollmentTokens, api.EnrollmentTokenFilter{})
	all = slices.DeleteFunc(all, func(t api.EnrollmentToken) bool { return t.State != api.TokenUnused })
	return cmdutil.Candidates(all, func(t api.EnrollmentToken) (string, string) { return t.ID, t.Comment }), err
}
