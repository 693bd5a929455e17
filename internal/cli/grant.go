package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
)

func (a *app) providerCmd() *cobra.Command {
	c := groupCmd("provider", "Manage the services that issue per-node credentials",
		`A provider is a PostgreSQL server, a RabbitMQ broker or an S3-compatible store at which
each node gets its own account, so that a lost node's access can be revoked even if the
node is unreachable. Use "muster node grant" to create one.`,
		a.providerAdd(), a.providerLs(), a.providerSetRoles(), a.providerRm())
	return a.complete(c, completeProviders, "NAME")
}

func (a *app) providerAdd() *cobra.Command {
	var n api.AddProviderRequest
	c := &cobra.Command{
		Use:   "add NAME",
		Short: "Add a database, message broker or object store that issues per-node credentials",
		Long: `Add a provider. The command prompts for the URL, because it contains a password, and
checks that its user has the necessary privileges. Name the existing roles that nodes may
be granted with --role; all others are refused. NAME is used in templates and may contain
lowercase letters, digits and underscores.

postgresql  postgres://USER:PASSWORD@HOST:PORT[,HOST:PORT...]/DATABASE
  List every standby. USER needs CREATEROLE, pg_signal_backend, and membership WITH
  ADMIN OPTION in the roles.

rabbitmq  https://USER:PASSWORD@HOST:MANAGEMENT_PORT/VHOST[?nodes=amqps://HOST:PORT]
  USER needs the tag administrator. A role is a user whose permissions are copied.

s3  https://ACCESS_KEY:SECRET_KEY@HOST:PORT/BUCKET[?region=REGION&iam=https://HOST]
  The store must implement the IAM API. A role is a group.

Percent-encode special characters: %40 for @, %2F for /. For rabbitmq and s3, loopback,
link-local and cloud metadata addresses are refused unless musterd runs with
--provider-allow.`,
		Example: `  muster provider add app --role app_readwrite
  muster provider add jobs --kind rabbitmq --role worker < url-file
  muster provider add app --replace`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			n.Name = args[0]
			if err := completeProviderRequest(c, f, &n); err != nil {
				return err
			}
			var err error
			if n.URL, err = a.promptSecret(c.Context(), "URL for "+args[0]+" (hidden): "); err != nil {
				return fmt.Errorf("cannot read URL: %w", err)
			}
			p, err := f.AddProvider(c.Context(), n)
			if err != nil {
				return err
			}
			return a.printResult(p, func(w io.Writer) {
				verb := "added"
				if n.Replace {
					verb = "replaced"
				}
				fmt.Fprintf(w, "provider %s (%s) %s\n", sanitize(p.Name), sanitize(p.Address), verb)
				if len(p.Roles) == 0 {
					a.warn(a.stderr, "it offers no role yet: muster provider set-roles %s ROLE", sanitize(p.Name))
				}
			})
		}),
	}
	c.Flags().StringVar((*string)(&n.Kind), "kind", string(api.ProviderPostgreSQL), "postgresql, rabbitmq or s3")
	c.Flags().StringArrayVar(&n.Roles, "role", nil, "a role that nodes may be granted (repeatable)")
	c.Flags().BoolVar(&n.Replace, "replace", false, "change the URL of an existing provider, and keep its grants")
	return c
}

// completeProviderRequest gives a replacement the provider's kind, and validates n before the
// operator types a URL.
func completeProviderRequest(c *cobra.Command, f fleet, n *api.AddProviderRequest) error {
	if n.Replace && !c.Flags().Changed("kind") {
		all, err := f.Providers(c.Context())
		if err != nil {
			return err
		}
		for _, p := range all {
			if p.Name == n.Name {
				n.Kind = p.Kind
			}
		}
	}
	return n.Validate()
}

func (a *app) providerSetRoles() *cobra.Command {
	return &cobra.Command{
		Use:   "set-roles NAME [ROLE...]",
		Short: "Set the roles that nodes may be granted at a provider",
		Long: `Replace the list of roles that nodes may be granted at a provider. Without roles, the
list becomes empty. Live grants of other roles stay; end them with "muster node revoke".`,
		Example: `  muster provider set-roles app app_readwrite app_readonly`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			p, err := f.SetProviderRoles(c.Context(), args[0], api.ProviderRoles{Roles: args[1:]})
			if err != nil {
				return err
			}
			return a.printResult(p, func(w io.Writer) {
				fmt.Fprintf(w, "provider %s offers %s\n", sanitize(p.Name), cmp.Or(sanitize(strings.Join(p.Roles, ", ")), "no role"))
			})
		}),
	}
}

func (a *app) providerLs() *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List providers",
		Example: `  muster provider ls`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			ps, err := f.Providers(c.Context())
			if err != nil {
				return err
			}
			return a.printResult(nonNil(ps), func(w io.Writer) {
				rows := make([][]string, len(ps))
				for i, p := range ps {
					rows[i] = []string{sanitize(p.Name), string(p.Kind), sanitize(p.Address), orDash(sanitize(strings.Join(p.Roles, ","))), a.relativeTime(&p.AddedAt), sanitize(p.AddedBy)}
				}
				printTable(w, []string{"NAME", "KIND", "ADDRESS", "ROLES", "ADDED", "BY"}, rows)
			})
		}),
	}
}

func (a *app) providerRm() *cobra.Command {
	return &cobra.Command{
		Use:         "rm NAME",
		Short:       "Remove a credential provider at which no node has an account",
		Example:     `  muster provider rm app`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			remove := func(ctx context.Context) error { return f.RemoveProvider(ctx, args[0]) }
			if err := a.confirmAndRemove(c, "remove provider "+args[0], remove); err != nil {
				return err
			}
			return a.printResult(map[string]string{"name": args[0]}, func(w io.Writer) { fmt.Fprintf(w, "provider %s removed\n", args[0]) })
		}),
	}
}

func (a *app) nodeGrant() *cobra.Command {
	return &cobra.Command{
		Use:   "grant NODE PROVIDER ROLE",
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
		Example:     `  muster node grant 8CX2P53 app app_readwrite`,
		Annotations: trait.Set(trait.Async),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			n, err := findNode(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			g, err := f.GrantNode(c.Context(), n.ID, api.CreateGrantRequest{Provider: args[1], MemberOf: args[2]})
			if err != nil {
				return err
			}
			return a.printResultAndWait(c.Context(), &g, grantIsSettled(f, &g), func(w io.Writer) {
				fmt.Fprintf(w, "%s (%s) granted role %s at %s\n", n.ID, nodeName(n), sanitize(g.Name), sanitize(g.Provider))
				fmt.Fprintf(a.stderr, "check its status: muster node grants %s\n", n.ID)
			})
		}),
	}
}

func (a *app) nodeRevoke() *cobra.Command {
	return &cobra.Command{
		Use:   "revoke NODE PROVIDER",
		Short: "Revoke a node's account (its grant) at a credential provider",
		Long: `Revoke a node's account at a provider. Its connections are closed at once, outside
the disruption budget. If placements on the node use the role, the command shows the
impact on their modules and asks first, and the override is audited.

To replace a role within the budget, drain the node, revoke the role, grant a new one,
and uncordon the node. An each_node module keeps running during a drain, unless it
has on_drain: stop.`,
		Example:     `  muster node revoke 8CX2P53 app`,
		Annotations: trait.Set(trait.Destructive | trait.Async | trait.Disruptive),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			n, err := findNode(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			change := pendingChange{action: "revoke the grant of node " + n.Title() + " at provider " + args[1],
				whatIf: &api.WhatIf{Event: api.WhatIfRevoke, Nodes: []string{n.ID}, Provider: args[1]}}
			change.request = func(ctx context.Context) error { return errorOf(f.RevokeGrant(ctx, n.ID, args[1])) }
			agreed, err := a.confirm(c, change)
			if err != nil {
				return err
			}
			g, err := f.RevokeGrant(c.Context(), n.ID, args[1], agreed.modules...)
			if err != nil {
				return err
			}
			return a.printResultAndWait(c.Context(), &g, grantIsSettled(f, &g), func(w io.Writer) {
				fmt.Fprintf(w, "revoking role %s of %s at %s\n", sanitize(g.Name), n.ID, sanitize(g.Provider))
				fmt.Fprintf(a.stderr, "check its status: muster node grants %s\n", n.ID)
			})
		}),
	}
}

func (a *app) nodeGrants() *cobra.Command {
	return &cobra.Command{
		Use:   "grants NODE",
		Short: "List a node's current and past credentials",
		Long: `List a node's current and past credentials: its agent key and its connection to the
control plane (link), which are revoked together with its registration, and its
accounts (grants) at providers. A grant that is "revoking" may still work,
because the provider has not responded yet.`,
		Example:     `  muster node grants 8CX2P53`,
		Annotations: trait.Set(trait.Watchable),
		RunE: withResolved(a, findNode, func(c *cobra.Command, f fleet, n api.Node) error {
			gs, err := f.NodeGrants(c.Context(), n.ID)
			if err != nil {
				return err
			}
			return a.printResult(nonNil(gs), func(w io.Writer) {
				rows := make([][]string, len(gs))
				for i, g := range gs {
					reason := "-"
					if g.Error != "" {
						reason = fmt.Sprintf("tried %s: %s", api.Times(g.Attempts), sanitize(g.Error))
					}
					rows[i] = []string{sanitize(g.Provider), orDash(sanitize(g.Name)), orDash(sanitize(g.MemberOf)), string(g.State), a.relativeTime(&g.ChangedAt), reason}
				}
				printTable(w, []string{"PROVIDER", "NAME", "MEMBER OF", "STATE", "SINCE", "ERROR"}, rows)
			})
		}),
	}
}
