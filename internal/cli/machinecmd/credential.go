package machinecmd

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/work"
)

func credentialGrant(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "grant MACHINE... PROVIDER ROLE",
		Short: "Create an account (a grant) for a node at a credential provider",
		Long: `Create an account for a node at a provider, with the privileges of ROLE, which the provider
must offer. Files marked "secret" in the node's declaration can use the credentials in
their templates:

  postgres://{{ grant_app_user }}:{{ grant_app_password }}@{{ grant_app_host }}:{{ grant_app_port }}/{{ grant_app_database }}

The variables are grant_PROVIDER_ followed by:

  postgresql  user, password, host, port, hosts, database
  rabbitmq    user, password, host, port, vhost, url
  s3          access_key, secret_key, endpoint, region, bucket

The grant is revoked automatically when the node is disabled, retired, removed or
expunged: the account is deleted and its connections stop working. Revocation is retried
until it succeeds; "muster status" shows it while it is overdue.`,
		Example: `  muster machine credential grant 8CX2P53 app app_readwrite
  muster machine credential grant web1 web2 app app_readonly`,
		Annotations: trait.Set(trait.Async),
		RunE: cmdutil.WithResolvedFirst(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node, args []string) error {
			g, err := f.GrantNode(c.Context(), n.ID, api.CreateGrantRequest{Provider: args[1], MemberOf: args[2]})
			if err != nil {
				return err
			}
			return a.PrintResultAndWait(c.Context(), &g, grantIsSettled(f, &g), func(w io.Writer) {
				fmt.Fprintf(w, "%s granted role %s at %s\n", display.Clean(n.Name()), display.Clean(g.Name), display.Clean(g.Provider))
				fmt.Fprintf(a.Stderr, "check its status: muster machine credential ls %s\n", n.Ref())
			})
		}),
	}
}

func credentialRevoke(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "revoke MACHINE... PROVIDER",
		Short: "Revoke a node's account (its grant) at a credential provider",
		Long: `Revoke a node's account at a provider. Its connections are closed at once, outside
the disruption budget. If placements on the node use the role, the command shows the
impact on their modules and asks first, and the override is audited.

To replace a role within the budget, drain the node, revoke the role, grant a new one,
and uncordon the node. An each_node module keeps running during a drain, unless it
has on_drain: stop.`,
		Example:     `  muster machine credential revoke 8CX2P53 app`,
		Annotations: trait.Set(trait.Destructive | trait.Async | trait.Disruptive),
		RunE: cmdutil.WithResolvedFirst(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node, args []string) error {
			change := cmdutil.Change{Action: "revoke the grant of node " + n.Name() + " at provider " + args[1]}
			g, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.Grant, error) {
				return f.RevokeGrant(ctx, n.ID, args[1], change.Agreed.Modules...)
			})
			if err != nil {
				return err
			}
			return a.PrintResultAndWait(c.Context(), &g, grantIsSettled(f, &g), func(w io.Writer) {
				fmt.Fprintf(w, "revoking role %s of %s at %s\n", display.Clean(g.Name), display.Clean(n.Name()), display.Clean(g.Provider))
				fmt.Fprintf(a.Stderr, "check its status: muster machine credential ls %s\n", n.Ref())
			})
		}),
	}
}

func credentialLs(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "ls MACHINE",
		Short: "List a node's current and past credentials",
		Long: `List a node's current and past credentials: its agent key and its connection to the
control plane (link), which are revoked together with its registration, and its
accounts (grants) at providers. A grant that is "revoking" may still work,
because the provider has not responded yet.`,
		Example:     `  muster machine credential ls 8CX2P53`,
		Annotations: trait.Set(trait.Watchable),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			gs, err := f.NodeGrants(c.Context(), n.ID)
			if err != nil {
				return err
			}
			return cmdutil.List[api.Grant]{
				Columns: []string{"PROVIDER", "NAME", "MEMBER OF", "STATE", "SINCE", "ERROR"},
				Row: func(g api.Grant) []any {
					reason := "-"
					if g.Error != "" {
						reason = fmt.Sprintf("tried %s: %s", api.Times(g.Attempts), display.Clean(g.Error))
					}
					return []any{g.Provider, g.Name, g.MemberOf, g.State, g.ChangedAt, reason}
				},
			}.Print(a, gs)
		}),
	}
}

// grantIsSettled returns a Condition that is met once the provider has created or deleted the node's
// account *g. Each poll updates *g.
func grantIsSettled(f api.Fleet, g *api.Grant) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		cmdutil.NoteExit(ctx, work.GrantExit(g))
		grants, err := f.NodeGrants(ctx, g.NodeID)
		if err != nil {
			return "", err
		}
		for _, current := range grants {
			if current.Provider == g.Provider && current.Name == g.Name {
				*g = current
			}
		}
		switch {
		case g.State == api.GrantLive || g.State == api.GrantRevoked:
			return "", nil
		case g.Error != "":
			return fmt.Sprintf("provider %s; the last attempt failed: %s", g.Provider, g.Error), nil
		}
		return "provider " + g.Provider, nil
	}
}

func credentialRekey(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "rekey MACHINE...",
		Short: "Rotate a node's key pair",
		Long: `Have a node's agent generate a new key pair and obtain a new certificate and agent key.
The old credentials stay valid until the new ones are first used. A disconnected agent
does this when it reconnects; "muster machine show" lists the pending command.`,
		Example:     `  muster machine credential rekey 8CX2P53`,
		Annotations: trait.Set(trait.Async),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			return sendNodeCommand(c.Context(), a, f, n, api.CommandRekey, "will rotate its key pair")
		}),
	}
}

func credentialTicket(a *cmdutil.App) *cobra.Command {
	r := api.TicketRequest{}
	var lifetime cmdutil.DurationFlag
	c := &cobra.Command{
		Use:   "ticket MACHINE --kind KIND",
		Short: "Issue a short-lived access ticket for a machine",
		Long: `Issue a short-lived ticket that proves to a machine that the control plane authorized
its bearer. The machine verifies it locally with "muster-host ticket". The maximum
lifetime is 1 minute for log tickets, 10 minutes for move tickets and 6 hours for
metadata tickets.`,
		Example: `  muster machine credential ticket 8CX2P53 --kind metadata --for 10m`,
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, m api.Registration) error {
			r.Seconds = int(lifetime)
			t, err := f.IssueTicket(c.Context(), m.ServerUUID, r)
			if err != nil {
				return err
			}
			return a.PrintResult(t, func(w io.Writer) {
				fmt.Fprintln(w, t.Ticket)
				fmt.Fprintf(a.Stderr, "%s ticket for %s, valid until %s\n", t.Kind, t.ServerUUID, t.ExpiresAt.Format(time.RFC3339))
			})
		}),
	}
	cmdutil.ChoiceVar(c, &r.Kind, "kind", api.TicketLog, "ticket type", api.TicketKinds...)
	cmdutil.DurationVar(c.Flags(), &lifetime, "for", time.Second, 6*time.Hour, "lifetime (default: the maximum for its kind)")
	return c
}
