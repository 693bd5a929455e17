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
)

func (a *app) secretCmd() *cobra.Command {
	return group("secret", "Passwords and keys that declarations and modules refer to",
		`A secret is kept sealed, and is never shown again. The template of a file that is
"secret": true names it as {{ secret_NAME }}; its value is put in when the
declaration is delivered to a node that refers to it.`,
		a.secretSet(), a.secretLs(), a.secretRm())
}

func (a *app) secretSet() *cobra.Command {
	var file string
	c := &cobra.Command{
		Use:   "set NAME",
		Short: "Keep a secret, or change it on every node that refers to it",
		Long: `Keep a secret, or change it on every node that refers to it, on all at once.

The value is asked for, or read from standard input or a file; it is never an
argument, which others could see. It is text of at most 64 KiB. A single line loses
its line ending; several lines are kept as they are. NAME has small letters, digits
and underlines.`,
		Example: `  muster secret set smtp_password
  muster secret set tls_key --file key.pem`,
		Args: func(c *cobra.Command, args []string) error {
			if len(args) > 1 {
				args = []string{args[0], "…"} // it may be the value, which no error repeats
			}
			return names("NAME")(c, args)
		},
		RunE: a.with(func(c *cobra.Command, f fleet, args []string) error {
			text, err := a.secretValue(c.Context(), args[0], file)
			if err != nil {
				return fmt.Errorf("no value: %w", err)
			}
			v := api.SecretValue{Value: text}
			if err := v.Validate(args[0]); err != nil { // JSON would bend what is no text
				return err
			}
			s, err := f.SetSecret(c.Context(), args[0], v)
			if err != nil {
				return err
			}
			return a.show(s, func(w io.Writer) {
				fmt.Fprintf(w, "secret %s is at version %d, for %s; templates call it {{ %s%[1]s }}\n", said(s.Name), s.Version, api.Count(len(s.Nodes), "node"), resource.SecretPrefix)
				for _, node := range s.Unreached {
					fmt.Fprintf(w, "one keeps the value that it has, for now: muster explain node %s\n", said(node))
				}
			})
		}),
	}
	c.Flags().StringVar(&file, "file", "", "read the value from this `file`")
	return c
}

// secretValue reads a little more than a secret may have, so that too much is refused
// and not cut.
func (a *app) secretValue(ctx context.Context, name, file string) (string, error) {
	from := a.stdin
	switch {
	case file != "" && file != "-":
		f, err := os.Open(a.abs(file))
		if err != nil {
			return "", err
		}
		defer f.Close()
		from = f
	case a.typed:
		return a.secret(ctx, "value of "+name+" (one line, not shown): ")
	}
	return asked(ctx, func() (string, error) {
		b, err := io.ReadAll(io.LimitReader(from, api.MaxSecret+3))
		if line, rest, ended := strings.Cut(string(b), "\n"); ended && rest == "" {
			return strings.TrimSuffix(line, "\r"), err
		}
		return string(b), err
	})
}

func (a *app) secretLs() *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List secrets and what refers to them",
		Example: `  muster secret ls`,
		Args:    names(),
		RunE: a.with(func(c *cobra.Command, f fleet, _ []string) error {
			all, err := f.Secrets(c.Context())
			if err != nil {
				return err
			}
			return a.show(list(all), func(w io.Writer) {
				rows := make([][]string, len(all))
				for i, s := range all {
					rows[i] = []string{said(s.Name), fmt.Sprint(s.Version), fmt.Sprint(len(s.Nodes)), said(strings.Join(s.Modules, ",")), a.ago(&s.SetAt), said(s.SetBy)}
				}
				grid(w, []string{"NAME", "VERSION", "NODES", "MODULES", "SET", "BY"}, rows)
			})
		}),
	}
}

func (a *app) secretRm() *cobra.Command {
	return &cobra.Command{
		Use:     "rm NAME",
		Short:   "Forget a secret that nothing refers to",
		Example: `  muster secret rm smtp_password`,
		Args:    names("NAME"),
		RunE: a.with(func(c *cobra.Command, f fleet, args []string) error {
			if err := f.RemoveSecret(c.Context(), args[0]); err != nil {
				return err
			}
			return a.show(map[string]string{"name": args[0]}, func(w io.Writer) { fmt.Fprintf(w, "secret %s is forgotten\n", args[0]) })
		}),
	}
}

func secretWords(ctx context.Context, f fleet, _ call) ([]string, error) {
	all, err := f.Secrets(ctx)
	var words []string
	for _, s := range all {
		words = append(words, said(s.Name)+"\tfor "+api.Count(len(s.Nodes), "node"))
	}
	return words, err
}
