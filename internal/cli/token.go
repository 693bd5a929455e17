package cli

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

func (a *app) tokenCmd() *cobra.Command {
	return group("token", "Enrolment tokens: let one machine in, straight to approved",
		`An enrolment token lets one machine in that runs an operating system already,
straight to approved, without a claim code. It is one word, which holds the
control plane's address, the fingerprint of its certificate and a secret. It is
good once, and for an hour unless told otherwise. On the machine:

  muster-host enrol --token -`,
		a.tokenIssue(), a.tokenLs(), a.tokenRevoke())
}

func (a *app) tokenIssue() *cobra.Command {
	var n api.IssueEnrollmentTokenRequest
	var expires lifetime
	c := &cobra.Command{
		Use:   "issue",
		Short: "Issue a token; it is shown once",
		Long: `Issue a token. The token goes to standard output, alone, this once; what is said
about it goes to standard error. It takes an admin in person.

A machine whose node was only disabled comes back as that node, one whose node
is decommissioned as a new one. A machine whose node is live is refused, unless
the token names that node: --as NODE lets it in as the same node and ends its
old key. That is for a machine whose system was installed anew, or that lost its
key, and for new hardware in the place of old: other hardware that redeems such
a token is the node from then on, with its placements, disks and labels, and the
old hardware is disabled in the same moment.`,
		Example: `  muster token issue --comment 'rack 7' --expires 2d
  muster token issue --as 8CX2P53
  umask 077; muster token issue > token; scp token new-machine:`,
		Args: names(),
		RunE: a.with(func(c *cobra.Command, f fleet, _ []string) error {
			n.ExpiresIn = int(expires)
			if n.AsNode != "" {
				as, err := node(c.Context(), f, n.AsNode)
				if err != nil {
					return err
				}
				n.AsNode = as.ID
			}
			t, err := f.IssueEnrollmentToken(c.Context(), n)
			if err != nil {
				return err
			}
			about := fmt.Sprintf("enrolment token %s, good once, expires %s; it is not shown again", t.ID, a.ago(&t.ExpiresAt))
			if t.EnrollmentOutcome != nil {
				about += "\n" + t.EnrollmentOutcome.Reason
			}
			return a.handOver(t, t.Token, about,
				fmt.Sprintf("enrolment token %s was issued, but could not be written", t.ID), "nobody has it: muster token revoke "+t.ID)
		}),
	}
	f := c.Flags()
	f.StringVar(&n.Comment, "comment", "", "what it is for")
	lifetimeVar(f, &expires, "expires", time.Minute, api.MaxEnrollmentTokenTTL, "lifetime: 10m, 2d (default: 1h, at most 30d)")
	f.StringVar(&n.AsNode, "as", "", "the live node that whoever redeems it comes in as")
	return c
}

func (a *app) tokenLs() *cobra.Command {
	return &cobra.Command{
		Use: "ls", Short: "List tokens, without their secrets",
		Example: "  muster token ls",
		Args:    names(),
		RunE: a.with(func(c *cobra.Command, f fleet, _ []string) error {
			ts, err := f.EnrollmentTokens(c.Context())
			if err != nil {
				return err
			}
			return a.show(list(ts), func(w io.Writer) {
				if len(ts) == 0 {
					fmt.Fprintln(a.stderr, "no enrolment token was issued; to issue one: muster token issue")
					return
				}
				rows := make([][]string, len(ts))
				for i, t := range ts {
					end := "-"
					if t.State == api.TokenUnused {
						end = a.ago(&t.ExpiresAt)
					}
					rows[i] = []string{t.ID, said(string(t.State)), dash(t.CreatedBy), a.ago(&t.CreatedAt), end, dash(short(t.UsedBy)), dash(t.AsNode), said(t.Comment)}
				}
				grid(w, []string{"ID", "STATE", "BY", "ISSUED", "EXPIRES", "USED BY", "AS NODE", "COMMENT"}, rows)
			})
		}),
	}
}

// enrolmentToken finds a token by its id, or by the beginning of that.
func enrolmentToken(ctx context.Context, f api.Fleet, ref string) (string, error) {
	return beginsWith("enrolment token", "muster token ls", ref, func() ([]api.EnrollmentToken, error) { return f.EnrollmentTokens(ctx) },
		func(t api.EnrollmentToken) string { return t.ID })
}

func (a *app) tokenRevoke() *cobra.Command {
	return &cobra.Command{
		Use: "revoke ID", Short: "End a token that was not used",
		Example: "  muster token revoke q2qywnguwzb4",
		Args:    names("ID"),
		RunE: on(a, enrolmentToken, func(c *cobra.Command, f fleet, id string) error {
			if err := f.RevokeEnrollmentToken(c.Context(), id); err != nil {
				return err
			}
			return a.show(map[string]string{"id": id, "revoked": "true"}, func(w io.Writer) {
				fmt.Fprintf(w, "enrolment token %s is revoked\n", id)
			})
		}),
	}
}
