package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
)

func (a *app) keyCmd() *cobra.Command {
	return groupCmd("key", "Manage API keys",
		`API keys are for programs; operators use "muster login". Each key has a scope:

  metrics          Prometheus: metrics and scrape targets
  claims           schedulers: list nodes and disks, and hold claims
  read_only        read the fleet, without secrets, logs or the audit log
  deploy           CI: read_only, plus modules, declarations, secrets and labels
  full             deploy, plus drains, reboots, disks, claims and logs
  audit_only       audit log consumers
  booter           a booter's access to boot records and images
  ur_enroll        a booter's second key, for registering and setting up machines
  agent            machines; created only by approving a machine

A deploy or full key can run anything as root on every node. No key can admit or
expunge a machine, choose what it boots, or manage keys. That requires an admin.`,
		a.keyCreate(), a.keyLs(), a.keyRotate(), a.keyRevoke())
}

func (a *app) keyCreate() *cobra.Command {
	var n api.CreateKeyRequest
	var expires durationFlag
	c := &cobra.Command{
		Use:   "create",
		Short: "Create an API key",
		Long: `Create an API key. The secret is printed once, by itself, on standard output. The
key's details go to standard error.`,
		Example: `  muster key create --scope read_only --comment dashboard --expires 90d
  umask 077; muster key create --scope booter > booter.key`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			if n.Scope == "" {
				return usagef("--scope is required: %s", joinOr(api.GrantableScopes()))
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
			return a.printSecret(k, k.Secret, fmt.Sprintf("key %s, scope %s, %s; the secret will not be shown again", k.ID, k.Scope, end),
				fmt.Sprintf("key %s was created, but its secret could not be written", k.ID), "the secret is lost; revoke the key: muster key revoke "+k.ID)
		}),
	}
	f := c.Flags()
	choiceVar(c, &n.Scope, "scope", "", "scope of the key (required)", api.GrantableScopes()...)
	f.StringVar(&n.Comment, "comment", "", "description of its purpose")
	f.Var(&expires, "expires", "lifetime, such as 12h or 90d (default: no expiry)")
	return c
}

// printSecret prints a one-time secret by itself on stdout, and about on stderr. If the
// secret cannot be written, it returns the error lost with the hint redo.
func (a *app) printSecret(v any, secret, about, lost, redo string) error {
	var unwritten error
	err := a.printResult(v, func(w io.Writer) {
		fmt.Fprintln(a.stderr, about)
		_, unwritten = fmt.Fprintln(w, secret)
	})
	if err = errors.Join(err, unwritten); err != nil {
		return withHint(fmt.Errorf("%s: %w", lost, err), redo)
	}
	return nil
}

func (a *app) keyLs() *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List API keys",
		Example: `  muster key ls`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			ks, err := api.All(c.Context(), f.Keys, api.KeyFilter{})
			if err != nil {
				return err
			}
			return a.printResult(nonNil(ks), func(w io.Writer) {
				if len(ks) == 0 {
					fmt.Fprintln(a.stderr, "no keys found")
					return
				}
				rows := make([][]string, len(ks))
				for i, k := range ks {
					rows[i] = []string{k.ID, string(k.Scope), orDash(shortUUID(k.ServerUUID)), orDash(k.CreatedBy), a.relativeTime(&k.CreatedAt), a.relativeTime(k.LastUsed), a.formatKeyExpiry(k), sanitize(k.Comment)}
				}
				printTable(w, []string{"ID", "SCOPE", "MACHINE", "BY", "CREATED", "USED", "EXPIRES", "COMMENT"}, rows)
			})
		}),
	}
}

// findKey resolves a key ID or ID prefix. The API treats revoking an unknown key as
// success, which would mislead an operator who mistyped the ID.
func findKey(ctx context.Context, f api.Fleet, ref string) (string, error) {
	return findByIDPrefix("key", "see muster key ls; the key may already be revoked", ref, func() ([]api.APIKey, error) {
		return api.All(ctx, f.Keys, api.KeyFilter{Search: strings.TrimSpace(ref)})
	}, func(k api.APIKey) string { return k.ID })
}

func (a *app) keyRevoke() *cobra.Command {
	c := &cobra.Command{
		Use:         "revoke ID",
		Short:       "Revoke an API key immediately",
		Example:     `  muster key revoke q2qywnguwzb4`,
		Annotations: trait.Set(trait.Destructive),
		RunE: withResolved(a, findKey, func(c *cobra.Command, f fleet, id string) error {
			remove := func(ctx context.Context) error { return f.RevokeKey(ctx, id) }
			if err := a.confirmAndRemove(c, "revoke key "+id, remove); err != nil {
				return err
			}
			return a.printResult(map[string]string{"id": id, "revoked": "true"}, func(w io.Writer) {
				fmt.Fprintf(w, "key %s revoked\n", id)
			})
		}),
	}
	return a.complete(c, completeKeys(""), "ID")
}

func (a *app) keyRotate() *cobra.Command {
	var overlap durationFlag
	c := &cobra.Command{
		Use:   "rotate ID",
		Short: "Replace a key's secret",
		Long: `Replace a key's secret. The old secret stops working immediately, or after
--overlap, during which both are valid. The ID, scope and expiry do not change.
The new secret is printed once, by itself, on standard output.

Agent keys cannot be rotated with this command, because only the machine may hold
its key.`,
		Example: `  umask 077; muster key rotate q2qywnguwzb4 --overlap 1h > booter.key`,
		RunE: withResolved(a, findKey, func(c *cobra.Command, f fleet, id string) error {
			k, err := f.RotateKey(c.Context(), id, api.KeyRotation{Overlap: int(overlap)})
			if err != nil {
				return err
			}
			old := "the old secret is revoked"
			if k.OldUntil != nil {
				old = "the old secret is valid until " + k.OldUntil.UTC().Format(time.RFC3339)
			}
			return a.printSecret(k, k.Secret, fmt.Sprintf("key %s, scope %s: %s; the new secret will not be shown again", k.ID, k.Scope, old),
				fmt.Sprintf("key %s was rotated, but its secret could not be written", k.ID), "the new secret is lost; rotate the key again: muster key rotate "+k.ID)
		}),
	}
	durationVar(c.Flags(), &overlap, "overlap", time.Second, api.MaxKeyOverlap, "how long the old secret stays valid, such as 10m or 1h (default: no overlap)")
	return a.complete(c, completeKeys(api.ScopeAgent), "ID")
}

// expiryWarning is how long before its expiry a key is highlighted.
const expiryWarning = 14 * 24 * time.Hour

// formatKeyExpiry returns a key's expiry time, highlighted if it is near or past.
func (a *app) formatKeyExpiry(k api.APIKey) string {
	if k.ExpiresAt == nil {
		return "never"
	}
	remaining := k.ExpiresAt.Sub(a.now())
	switch {
	case remaining <= 0:
		return a.colorize(red, "expired "+a.relativeTime(k.ExpiresAt))
	case remaining < expiryWarning:
		return a.colorize(yellow, a.relativeTime(k.ExpiresAt)+" (soon)")
	}
	return a.relativeTime(k.ExpiresAt)
}

// completeKeys completes the IDs of the keys that do not have the scope except.
func completeKeys(except api.Scope) completer {
	return func(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
		all, err := api.All(ctx, f.Keys, api.KeyFilter{})
		all = slices.DeleteFunc(all, func(k api.APIKey) bool { return k.Scope == except })
		return candidates(all, func(k api.APIKey) (string, string) { return k.ID, string(k.Scope) + " " + k.Comment }), err
	}
}
