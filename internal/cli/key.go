package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

func (a *app) keyCmd() *cobra.Command {
	return group("key", "API keys for programs",
		`API keys are for programs; people log in. Scopes: full and read_only for
operators' programs, audit_only for who watches, booter and ur_enroll for a
booter (it holds both), agent for machines (made by approvals alone). No key may
approve a setup or manage keys: that takes a person.`,
		a.keyCreate(), a.keyLs(), a.keyRotate(), a.keyRevoke())
}

func (a *app) keyCreate() *cobra.Command {
	var n api.CreateKeyRequest
	var expires lifetime
	c := &cobra.Command{
		Use:   "create",
		Short: "Make a key; its secret is shown once",
		Long: `Make a key. The secret goes to standard output, alone, this once; what is said
about it goes to standard error.`,
		Example: `  muster key create --scope read_only --comment dashboard --expires 90d
  umask 077; muster key create --scope booter > booter.key`,
		Args: names(),
		RunE: a.with(func(c *cobra.Command, f fleet, _ []string) error {
			if n.Scope == "" {
				return usagef("--scope is needed: %s", oneOf(api.GrantableScopes()))
			}
			n.ExpiresIn = int(expires)
			k, err := f.CreateKey(c.Context(), n)
			if err != nil {
				return err
			}
			end := "never expires"
			if k.ExpiresAt != nil {
				end = "expires " + k.ExpiresAt.UTC().Format(time.RFC3339)
			}
			return a.handOver(k, k.Secret, fmt.Sprintf("key %s, scope %s, %s; the secret is not shown again", k.ID, k.Scope, end),
				fmt.Sprintf("key %s was made, but its secret could not be written", k.ID), "nobody has the secret: muster key revoke "+k.ID)
		}),
	}
	f := c.Flags()
	choiceVar(c, &n.Scope, "scope", "", "what it may do (needed)", api.GrantableScopes()...)
	f.StringVar(&n.Comment, "comment", "", "what it is for")
	f.Var(&expires, "expires", "lifetime: 12h, 90d (default: never)")
	return c
}

// handOver prints a secret that is shown this once, alone; about goes to eyes
// beside it. When it is lost on the way, lost and redo are the error.
func (a *app) handOver(v any, secret, about, lost, redo string) error {
	var unwritten error
	err := a.show(v, func(w io.Writer) {
		fmt.Fprintln(a.stderr, about)
		_, unwritten = fmt.Fprintln(w, secret)
	})
	if err = errors.Join(err, unwritten); err != nil {
		return &hinted{fmt.Errorf("%s: %w", lost, err), redo}
	}
	return nil
}

func (a *app) keyLs() *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List keys, without their secrets",
		Example: `  muster key ls`,
		Args:    names(),
		RunE: a.with(func(c *cobra.Command, f fleet, _ []string) error {
			ks, err := f.Keys(c.Context())
			if err != nil {
				return err
			}
			return a.show(list(ks), func(w io.Writer) {
				if len(ks) == 0 {
					fmt.Fprintln(a.stderr, "there is no key")
					return
				}
				rows := make([][]string, len(ks))
				for i, k := range ks {
					rows[i] = []string{k.ID, string(k.Scope), dash(short(k.ServerUUID)), dash(k.CreatedBy), a.ago(&k.CreatedAt), a.ago(k.LastUsed), a.keyEnd(k), said(k.Comment)}
				}
				grid(w, []string{"ID", "SCOPE", "MACHINE", "BY", "CREATED", "USED", "EXPIRES", "COMMENT"}, rows)
			})
		}),
	}
}

// key finds a key by its id, or by the beginning of that. To the API a key that is
// gone is revoked; to a person who mistyped one, that would be a lie about the key
// that is meant.
func key(ctx context.Context, f api.Fleet, ref string) (string, error) {
	return beginsWith("key", "muster key ls; it was revoked before, or never was", ref, func() ([]api.APIKey, error) { return f.Keys(ctx) }, func(k api.APIKey) string { return k.ID })
}

func (a *app) keyRevoke() *cobra.Command {
	return &cobra.Command{
		Use:     "revoke ID",
		Short:   "Make a key stop working at once",
		Example: `  muster key revoke q2qywnguwzb4`,
		Args:    names("ID"),
		RunE: on(a, key, func(c *cobra.Command, f fleet, id string) error {
			if err := f.RevokeKey(c.Context(), id); err != nil {
				return err
			}
			return a.show(map[string]string{"id": id, "revoked": "true"}, func(w io.Writer) {
				fmt.Fprintf(w, "key %s is revoked\n", id)
			})
		}),
	}
}
