package cli

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/proto/textfile"
)

func (a *app) secretCmd() *cobra.Command {
	c := groupCmd("secret", "Manage secrets for declarations and modules",
		`Secrets are stored encrypted and are never shown. In a file marked "secret": true, a
template refers to one as {{ secret_NAME }}. The value is substituted when the
declaration is delivered to the node.`,
		a.secretSet(), a.secretLs(), a.secretRm())
	return a.complete(c, completeSecrets, "NAME")
}

func (a *app) secretSet() *cobra.Command {
	var file string
	c := &cobra.Command{
		Use:   "set NAME",
		Short: "Create or update a secret",
		Long: `Create or update a secret. If the new value restarts a module's placements, a rollout
updates them within the disruption budget. All other uses receive it at once.
--dry-run shows what a new value would restart, and reads no value.

The value is prompted for, or read from standard input or a file. It is never passed as
an argument, which other users could see. It must be text of at most 64 KiB. A single
line has its line ending removed; multi-line values are stored unchanged. NAME may
contain lowercase letters, digits and underscores.`,
		Example: `  muster secret set smtp_password
  muster secret set tls_key --file key.pem`,
		Annotations: trait.Set(trait.Disruptive),
		Args: func(c *cobra.Command, args []string) error {
			if len(args) > 1 {
				args = []string{args[0], "…"} // The extra argument may be the secret, so keep it out of the error.
			}
			return exactArgs("NAME")(c, args)
		},
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			if err := api.ValidateSecretName(args[0]); err != nil {
				return err
			}
			// The impact comes before the prompt for the value.
			if err := a.confirmChange(c, pendingChange{action: "set secret " + args[0], whatIf: &api.WhatIf{Secret: args[0]}}); err != nil {
				return err
			}
			text, err := a.readSecretValue(c.Context(), args[0], file)
			if err != nil {
				return fmt.Errorf("cannot read value: %w", err)
			}
			v := api.SecretValue{Value: text}
			if err := v.Validate(args[0]); err != nil { // Validate before sending: JSON encoding would corrupt invalid UTF-8.
				return err
			}
			s, err := f.SetSecret(c.Context(), args[0], v)
			if err != nil {
				return err
			}
			return a.printResult(s, func(w io.Writer) {
				fmt.Fprintf(w, "secret %s set to version %d, used by %s; refer to it in templates as {{ %s%[1]s }}\n", sanitize(s.Name), s.Version, api.Count(len(s.Nodes), "node"), resource.SecretPrefix)
				if len(s.Modules) > 0 && s.Version > 1 {
					fmt.Fprintf(w, "placements that it restarts keep the previous value until their rollout reaches them (%s): muster rollout ls\n", sanitize(strings.Join(s.Modules, ", ")))
				}
				for _, node := range s.Unreached {
					fmt.Fprintf(w, "a node still has the previous value: muster explain node %s\n", sanitize(node))
				}
			})
		}),
	}
	c.Flags().StringVar(&file, "file", "", "read the value from this `file`")
	return c
}

// readSecretValue reads a secret's value. It reads slightly past the size limit, so
// that an oversized value is rejected instead of truncated.
func (a *app) readSecretValue(ctx context.Context, name, file string) (string, error) {
	from := a.stdin
	switch {
	case file != "" && file != "-":
		f, err := os.Open(a.abs(file))
		if err != nil {
			return "", err
		}
		defer f.Close()
		from = f
	case a.interactive:
		return a.promptSecret(ctx, "Value for "+name+" (one line, hidden): ")
	}
	return readInterruptibly(ctx, func() (string, error) {
		b, err := io.ReadAll(io.LimitReader(from, api.MaxSecret+3))
		// Only a single line, such as a password, is converted. Other values may be files.
		if line := strings.TrimRight(string(textfile.Decode(b)), "\r\n"); len(b) < api.MaxSecret+3 && api.Printable(line) {
			b = textfile.Decode(b)
		}
		if line, rest, ended := strings.Cut(string(b), "\n"); ended && rest == "" {
			return strings.TrimSuffix(line, "\r"), err
		}
		return string(b), err
	})
}

func (a *app) secretLs() *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List secrets and where they are used",
		Example: `  muster secret ls`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			all, err := allSecrets(c.Context(), f)
			if err != nil {
				return err
			}
			return a.printResult(nonNil(all), func(w io.Writer) {
				rows := make([][]string, len(all))
				for i, s := range all {
					rows[i] = []string{sanitize(s.Name), fmt.Sprint(s.Version), fmt.Sprint(len(s.Nodes)), sanitize(strings.Join(s.Modules, ",")), a.relativeTime(&s.SetAt), sanitize(s.SetBy)}
				}
				printTable(w, []string{"NAME", "VERSION", "NODES", "MODULES", "SET", "BY"}, rows)
			})
		}),
	}
}

// allSecrets returns every secret with all the nodes that reference it.
func allSecrets(ctx context.Context, f api.SecretService) ([]api.Secret, error) {
	all, err := api.All(ctx, f.Secrets, api.SecretFilter{})
	for i, s := range all {
		if !s.MoreNodes {
			continue
		}
		page, err := f.Secrets(ctx, api.SecretFilter{Name: s.Name})
		if err != nil {
			return nil, err
		}
		if len(page.Items) > 0 {
			all[i] = page.Items[0]
		}
	}
	return all, err
}

func (a *app) secretRm() *cobra.Command {
	return &cobra.Command{
		Use:         "rm NAME",
		Short:       "Remove an unused secret",
		Example:     `  muster secret rm smtp_password`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			remove := func(ctx context.Context) error { return f.RemoveSecret(ctx, args[0]) }
			if err := a.confirmAndRemove(c, "remove secret "+args[0], remove); err != nil {
				return err
			}
			return a.printResult(map[string]string{"name": args[0]}, func(w io.Writer) { fmt.Fprintf(w, "secret %s removed\n", args[0]) })
		}),
	}
}

func completeSecrets(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := allSecrets(ctx, f)
	return candidates(all, func(s api.Secret) (string, string) {
		return s.Name, "for " + api.Count(len(s.Nodes), "node")
	}), err
}
