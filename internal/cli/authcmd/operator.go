package authcmd

import (
	"cmp"
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

func operatorCmd(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("operator", "Manage operator accounts",
		`An operator is a user account with one of three roles:

  viewer      reads the fleet's state and the audit log
  maintainer  also reads logs, and cordons, drains and reboots within the budget
  admin       does everything, including managing operators

A selector of labels, such as team=storage, limits a viewer or maintainer to those nodes.
An operator whose name starts with "sso:" was created by single sign-on; it has no
password, and gets its role and selector from its groups at each login.`, operatorCreate(a), operatorLs(a), operatorSet(a), operatorRm(a))
	return a.Complete(c, completeOperators, "NAME")
}

func operatorCreate(a *cmdutil.App) *cobra.Command {
	var role api.Role
	var selector string
	c := &cobra.Command{
		Use:   "create NAME",
		Short: "Create an operator, prompting for the initial password",
		Example: `  muster auth operator create maria --role admin
  muster auth operator create sam --role maintainer --selector team=storage
  muster auth operator create night-shift --role viewer < password-file`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			password, err := a.PromptSecret(c.Context(), "Initial password for "+args[0]+": ")
			if err != nil {
				return fmt.Errorf("cannot read password: %w", err)
			}
			o, err := f.CreateOperator(c.Context(), api.CreateOperatorRequest{Name: args[0], Role: role, Selector: selector, Password: password})
			if err != nil {
				return err
			}
			warnUnmatchedLimit(c.Context(), a, f, selector)
			return a.PrintResultf(o, "operator %s created (%s)", o.Name, describeAccess(o))
		}),
	}
	cmdutil.ChoiceVar(c, &role, "role", api.Viewer, "operator role", api.Roles...)
	c.Flags().StringVar(&selector, "selector", "", selectorUsage)
	return c
}

const selectorUsage = "limit a viewer or maintainer to the nodes with these labels, such as team=storage"

// warnUnmatchedLimit checks the label selector that restricts an operator's role to certain nodes. It
// warns if the selector matches no node, which suggests a typo.
func warnUnmatchedLimit(ctx context.Context, a *cmdutil.App, f api.Fleet, selector string) {
	list := func(filter api.NodeFilter) (api.Page[api.Node], error) { return f.Nodes(ctx, filter) }
	if warning := explain.UnmatchedLimit(selector, list); warning != "" {
		a.Warn(a.Stderr, "%s", warning)
	}
}

func describeAccess(o api.Operator) string {
	if o.Selector == "" {
		return "role " + string(o.Role)
	}
	return "role " + string(o.Role) + ", limited to " + display.Clean(o.Selector)
}

func operatorLs(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List operators",
		Example: `  muster auth operator ls`,
		RunE: cmdutil.List[api.Operator]{
			Fetch:   cmdutil.Fleet.Operators,
			Columns: []string{"NAME", "ROLE", "NODES", "CREATED", "LAST LOGIN"},
			Row: func(o api.Operator) []any {
				return []any{o.Name, o.Role, cmp.Or(o.Selector, "all"), o.CreatedAt, o.LastLogin}
			},
		}.Run(a),
	}
}

func operatorSet(a *cmdutil.App) *cobra.Command {
	var role api.Role
	var selector string
	var password, noSelector bool
	c := &cobra.Command{
		Use:        "set [NAME]",
		SuggestFor: []string{"password", "passwd"},
		Short:      "Change an operator's role, selector or password, or your own password",
		Long: `Change an operator's role, selector or password. A new role or selector also applies to
open sessions. --password prompts for the new password and ends all of the operator's
sessions. The last admin cannot be demoted.

Without NAME, --password changes your own password, which every role may do. It prompts for
the current one first. All of your sessions end, including this one.`,
		Example: `  muster auth operator set maria --role viewer
  muster auth operator set sam --selector "team in (storage,backup)"
  muster auth operator set maria --password
  muster auth operator set --password`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if len(args) == 0 {
				changesAccess := role != "" || selector != "" || noSelector
				if changesAccess || !password {
					return cmdutil.Usagef("%s: missing NAME; without it, only --password can be used", c.CommandPath())
				}
				return changeOwnPassword(c.Context(), a, f)
			}
			change := api.OperatorChange{Role: role}
			switch {
			case selector != "" || noSelector:
				change.Selector = &selector // empty with --no-selector, which removes the restriction
			case role == "" && !password:
				return cmdutil.Usagef("nothing to change: specify --role, --selector, --no-selector or --password")
			}
			if password {
				var err error
				if change.Password, err = a.PromptSecret(c.Context(), "New password for "+args[0]+": "); err != nil {
					return fmt.Errorf("cannot read password: %w", err)
				}
			}
			o, err := f.ChangeOperator(c.Context(), args[0], change)
			if err != nil {
				return err
			}
			warnUnmatchedLimit(c.Context(), a, f, selector)
			return a.PrintResult(o, func(w io.Writer) {
				fmt.Fprintf(w, "operator %s updated (%s)\n", display.Clean(o.Name), describeAccess(o))
				if password {
					fmt.Fprintln(a.Stderr, "all of the operator's sessions have ended")
				}
			})
		}),
	}
	cmdutil.ChoiceVar(c, &role, "role", "", "operator role", api.Roles...)
	c.Flags().StringVar(&selector, "selector", "", selectorUsage)
	c.Flags().BoolVar(&noSelector, "no-selector", false, "remove the limit, so that the role applies to the whole fleet")
	c.Flags().BoolVar(&password, "password", false, "prompt for a new password")
	cmdutil.FlagExcludes(c, "selector", "no-selector")
	return c
}

func changeOwnPassword(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet) (err error) {
	var p api.PasswordChange
	if p.Old, err = a.PromptSecret(ctx, "Current password: "); err != nil {
		return fmt.Errorf("cannot read password: %w", err)
	}
	if p.New, err = a.PromptSecret(ctx, "New password: "); err != nil {
		return fmt.Errorf("cannot read password: %w", err)
	}
	if err := f.ChangePassword(ctx, p); err != nil {
		return err
	}
	return a.PrintResultf(map[string]string{"changed": "true"}, "password changed; log in again: muster auth login")
}

func operatorRm(a *cmdutil.App) *cobra.Command {
	var r api.RemoveOperatorRequest
	c := &cobra.Command{
		Use:   "rm NAME",
		Short: "Remove an operator, and revoke their API keys",
		Long: `Remove an operator and end their sessions immediately. This also revokes the API keys
that they created or rotated, their unused tokens for machines and booters, and the
enrollment windows that they opened. Booters and nodes keep their keys.

The command lists all of these first. It also lists what it keeps for you to review: the
operator's webhooks, the accounts whose password they chose, the boot policy's SSH keys,
and the users on nodes that have their name, or an SSH key with it. It does not look for
secrets that they know.

The last admin cannot be removed. Exits with code 4 if the operator does not exist.`,
		Example: `  muster auth operator rm maria --dry-run
  muster auth operator rm maria`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			name := args[0]
			preview, err := f.PreviewOperatorRemoval(c.Context(), name, r)
			if err != nil {
				return err
			}
			change := cmdutil.Change{
				Action:     "remove operator " + name,
				Warning:    revocationWarning(preview.Revoked),
				Details:    func(w io.Writer) { printRemoval(w, preview, "to be revoked:", "to be kept:") },
				CheckFirst: true,
			}
			if !a.Flags.DryRun && !a.Flags.Yes {
				change.Details(a.Stderr)
			}
			removal, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.OperatorRemoval, error) {
				return f.RemoveOperator(ctx, name, r)
			})
			if err != nil {
				return err
			}
			result := map[string]any{"name": name, "removed": "true", "revoked": removal.Revoked, "kept": removal.Kept}
			return a.PrintResult(result, func(w io.Writer) {
				fmt.Fprintf(w, "operator %s removed\n", display.Clean(name))
				printRemoval(w, removal, "revoked:", "kept:")
			})
		}),
	}
	c.Flags().BoolVar(&r.KeepKeys, "keep-keys", false, "leave their API keys valid; rotate those whose secret they may still have")
	return c
}

func revocationWarning(revoked []api.CreatedAccess) string {
	if len(revoked) == 0 {
		return ""
	}
	var subjects []string
	for _, access := range revoked {
		subjects = append(subjects, access.Subject)
	}
	return "whatever uses " + api.JoinList(subjects) + " loses its access at once"
}

// printRemoval lists what an operator's removal revokes and keeps, under the given headings.
func printRemoval(w io.Writer, r api.OperatorRemoval, revokedHeading, keptHeading string) {
	list := func(heading string, all []api.CreatedAccess) {
		if len(all) > 0 {
			fmt.Fprintln(w, heading)
		}
		for _, access := range all {
			fmt.Fprintln(w, "  "+display.Clean(access.String()))
		}
	}
	list(revokedHeading, r.Revoked)
	list(keptHeading, r.Kept)
}

func completeOperators(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	all, err := f.Operators(ctx)
	return cmdutil.Candidates(all, func(o api.Operator) (string, string) { return o.Name, string(o.Role) }), err
}
