// Package secretcmd implements the commands for the credentials of workloads: secret and provider.
package secretcmd

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/configcmd"
	"muster.internal/internal/cli/rolloutcmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

// Secret returns the command "muster secret".
func Secret(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("secret", "Manage secrets for declarations and modules",
		`Secrets are stored encrypted and are never shown. In a file marked "secret": true, a
template refers to one as {{ secret_NAME }}. The value is substituted when the
declaration is delivered to the node.`,
		secretSet(a), secretLs(a), secretRm(a))
	return a.Complete(cmdutil.WithRare(c, providerCmd(a)), completeSecrets, "NAME")
}

func secretSet(a *cmdutil.App) *cobra.Command {
	var file string
	c := &cobra.Command{
		Use:   "set NAME",
		Short: "Create or update a secret",
		Long: `Create or update a secret. A rollout takes the new value to each module that uses it. Nodes'
own resources receive it at once. So do placements that it does not restart, if a cluster uses it.
--dry-run shows what a new value would restart, and reads no value.

The value is prompted for, or read from standard input or a file. It is never passed as
an argument, which other users could see. It must be text of at most 64 KiB. A single
line has its line ending removed; multi-line values are stored unchanged. NAME may
contain lowercase letters, digits and underscores.`,
		Example: `  muster secret set smtp_password
  muster secret set tls_key --file key.pem --wait`,
		Annotations: trait.Set(trait.Disruptive | trait.Async),
		Args: func(c *cobra.Command, args []string) error {
			if len(args) > 1 {
				args = []string{args[0], "…"} // The extra argument may be the secret, so keep it out of the error.
			}
			return cmdutil.ExactArgs("NAME")(c, args)
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if err := api.ValidateSecretName(args[0]); err != nil {
				return err
			}
			// ConfirmChange sends a dry run to show what the change would restart. The real value has not
			// been read yet, so the dry run uses a placeholder.
			change := cmdutil.Change{Action: "set secret " + args[0], Request: func(ctx context.Context) error {
				return cmdutil.ErrorOf(f.SetSecret(ctx, args[0], api.SecretValue{Value: "dry run"}))
			}}
			if err := a.ConfirmChange(c, change); err != nil {
				return err
			}
			text, err := a.ReadSecretValue(c.Context(), args[0], file)
			if err != nil {
				return fmt.Errorf("cannot read value: %w", err)
			}
			v := api.SecretValue{Value: text}
			// Validate before sending, because JSON encoding would silently replace invalid UTF-8.
			if err := v.Validate(args[0]); err != nil {
				return err
			}
			s, err := f.SetSecret(c.Context(), args[0], v)
			if err != nil {
				return err
			}
			return a.PrintResultAndWait(c.Context(), s, secretIsInUse(a, f, s), func(w io.Writer) {
				fmt.Fprintf(w, "secret %s set to version %d, used by %s; refer to it in templates as {{ %s%[1]s }}\n",
					display.Clean(s.Name), s.Version, api.Count(len(s.Nodes), "node"), resource.SecretPrefix)
				if len(s.Modules) > 0 && s.Version > 1 {
					fmt.Fprintf(w, "placements keep the previous value until their rollout reaches them (%s): muster rollout ls\n",
						display.Clean(strings.Join(s.Modules, ", ")))
				}
				if s.Exposed != nil && !s.Exposed.Changed {
					a.Warn(w, "this value of %s %s", display.Clean(s.Name), display.Clean(s.Exposed.String()))
				}
				for _, node := range s.Unreached {
					fmt.Fprintf(w, "a node still has the previous value: muster machine explain %s\n", display.Clean(node))
				}
			})
		}),
	}
	c.Flags().StringVar(&file, "file", "", "read the value from this `file`")
	return c
}

// secretIsInUse returns the condition that the secret's rollouts have completed, and that every node which uses
// the secret has applied its new value. Some uses get the value without a rollout.
func secretIsInUse(a *cmdutil.App, f api.Fleet, s api.Secret) cmdutil.Condition {
	conditions := []cmdutil.Condition{rolloutcmd.WaitForInputs(a, f, []string{resource.SecretPrefix + s.Name})}
	for _, nodeID := range s.Nodes {
		conditions = append(conditions, configcmd.CurrentDeclarationIsApplied(f, nodeID))
	}
	return cmdutil.WaitForAll(conditions)
}

func secretLs(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List secrets and where they are used",
		Example: `  muster secret ls`,
		RunE: cmdutil.List[api.Secret]{
			Fetch:   func(f cmdutil.Fleet, ctx context.Context) ([]api.Secret, error) { return allSecrets(ctx, f) },
			Columns: []string{"NAME", "VERSION", "NODES", "MODULES", "SET", "BY"},
			Row: func(s api.Secret) []any {
				return []any{s.Name, s.Version, len(s.Nodes), cmdutil.Plain(strings.Join(s.Modules, ",")), s.SetAt, s.SetBy}
			},
			Notes: func(w io.Writer, s api.Secret) {
				if s.Exposed != nil {
					fmt.Fprintln(w, display.Clean(s.Name+" "+s.Exposed.String()))
				}
			},
		}.Run(a),
	}
}

// allSecrets returns every secret with all the nodes that reference it.
func allSecrets(ctx context.Context, f api.SecretService) ([]api.Secret, error) {
	all, err := api.All(ctx, f.Secrets, api.SecretFilter{})
	if err != nil {
		return nil, err
	}
	for i, s := range all {
		if !s.MoreNodes {
			continue
		}
		// The list has truncated this secret's nodes. A query by name returns all of them.
		page, err := f.Secrets(ctx, api.SecretFilter{Name: s.Name})
		if err != nil {
			return nil, err
		}
		if len(page.Items) > 0 {
			all[i] = page.Items[0]
		}
	}
	return all, nil
}

func secretRm(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:         "rm NAME",
		Short:       "Remove an unused secret",
		Example:     `  muster secret rm smtp_password`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			remove := func(ctx context.Context) error { return f.RemoveSecret(ctx, args[0]) }
			return a.Remove(c, "remove secret "+args[0], remove,
				map[string]string{"name": args[0]}, "secret %s removed", args[0])
		}),
	}
}

func completeSecrets(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	all, err := allSecrets(ctx, f)
	return cmdutil.Candidates(all, func(s api.Secret) (string, string) {
		return s.Name, "for " + api.Count(len(s.Nodes), "node")
	}), err
}
