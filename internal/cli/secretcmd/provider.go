package secretcmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func providerCmd(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("provider", "Manage the services that issue per-node credentials",
		`A provider is a PostgreSQL server, a RabbitMQ broker or an S3-compatible store at which
each node gets its own account, so that a lost node's access can be revoked even if the
node is unreachable. Use "muster machine credential grant" to create one.`,
		providerAdd(a), providerLs(a), providerSetRoles(a), providerRm(a))
	return a.Complete(c, cmdutil.CompleteProviders, "NAME")
}

func providerAdd(a *cmdutil.App) *cobra.Command {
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
		Example: `  muster secret provider add app --role app_readwrite
  muster secret provider add jobs --kind rabbitmq --role worker < url-file
  muster secret provider add app --replace`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			n.Name = args[0]
			if err := prepareProviderRequest(c, f, &n); err != nil {
				return err
			}
			var err error
			if n.URL, err = a.PromptSecret(c.Context(), "URL for "+args[0]+" (hidden): "); err != nil {
				return fmt.Errorf("cannot read URL: %w", err)
			}
			p, err := f.AddProvider(c.Context(), n)
			if err != nil {
				return err
			}
			return a.PrintResult(p, func(w io.Writer) {
				verb := "added"
				if n.Replace {
					verb = "replaced"
				}
				fmt.Fprintf(w, "provider %s (%s) %s\n", display.Clean(p.Name), display.Clean(p.Address), verb)
				if len(p.Roles) == 0 {
					a.Warn(a.Stderr, "it offers no role yet: muster secret provider set-roles %s ROLE", p.Name)
				}
			})
		}),
	}
	c.Flags().StringVar((*string)(&n.Kind), "kind", string(api.ProviderPostgreSQL), "postgresql, rabbitmq or s3")
	c.Flags().StringArrayVar(&n.Roles, "role", nil, "a role that nodes may be granted (repeatable)")
	c.Flags().BoolVar(&n.Replace, "replace", false, "change the URL of an existing provider, and keep its grants")
	return c
}

// prepareProviderRequest validates n, so that a mistake is reported before the operator types the URL.
// With --replace and without --kind, it first copies the kind from the existing provider.
func prepareProviderRequest(c *cobra.Command, f cmdutil.Fleet, n *api.AddProviderRequest) error {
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

func providerSetRoles(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "set-roles NAME [ROLE...]",
		Short: "Set the roles that nodes may be granted at a provider",
		Long: `Replace the list of roles that nodes may be granted at a provider. Without roles, the
list becomes empty. Live grants of other roles stay; end them with "muster machine credential revoke".`,
		Example: `  muster secret provider set-roles app app_readwrite app_readonly`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			p, err := f.SetProviderRoles(c.Context(), args[0], api.ProviderRoles{Roles: args[1:]})
			if err != nil {
				return err
			}
			return a.PrintResultf(p, "provider %s offers %s", p.Name, cmp.Or(strings.Join(p.Roles, ", "), "no role"))
		}),
	}
}

func providerLs(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List providers",
		Example: `  muster secret provider ls`,
		RunE: cmdutil.List[api.Provider]{
			Fetch:   cmdutil.Fleet.Providers,
			Columns: []string{"NAME", "KIND", "ADDRESS", "ROLES", "ADDED", "BY"},
			Row: func(p api.Provider) []any {
				return []any{p.Name, cmdutil.Plain(string(p.Kind)), p.Address, strings.Join(p.Roles, ","), p.AddedAt, p.AddedBy}
			},
		}.Run(a),
	}
}

func providerRm(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:         "rm NAME",
		Short:       "Remove a credential provider at which no node has an account",
		Example:     `  muster secret provider rm app`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			remove := func(ctx context.Context) error { return f.RemoveProvider(ctx, args[0]) }
			return a.Remove(c, "remove provider "+args[0], remove,
				map[string]string{"name": args[0]}, "provider %s removed", args[0])
		}),
	}
}
