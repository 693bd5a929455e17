package authcmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func keyCmd(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("key", "Manage API keys",
		`API keys are for programs; operators use "muster auth login". Each key has a scope:

  metrics          Prometheus: metrics and scrape targets
  claims           schedulers: list nodes and disks, and hold claims
  read_only        read the fleet, without secrets, logs or the audit log
  deploy           CI: read_only, plus modules, declarations, secrets and labels
  full             deploy, plus drains, reboots, disks, claims and logs
  audit_only       audit log consumers
  booter           booters, with ur_enroll; created only when a booter joins
  agent            machines; created only by approving a machine

A deploy or full key can run anything as root on every node. No key can admit or
expunge a machine, choose what it boots, or manage keys. That requires an admin.`,
		keyCreate(a), keyLs(a), keyRotate(a), keyRevoke(a))
}

func keyCreate(a *cmdutil.App) *cobra.Command {
	var n api.CreateKeyRequest
	var expires cmdutil.DurationFlag
	c := &cobra.Command{
		Use:   "create",
		Short: "Create an API key",
		Long: `Create an API key. The secret is printed once, by itself, on standard output. The
key's details go to standard error.`,
		Example: `  muster auth key create --scope read_only --comment dashboard --expires 90d
  umask 077; muster auth key create --scope metrics > prometheus.key`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			if n.Scope == "" {
				return cmdutil.Usagef("--scope is required: %s", cmdutil.JoinOr(api.GrantableScopes()))
			}
			n.ExpiresIn = int(expires)
			k, err := f.CreateKey(c.Context(), n)
			if err != nil {
				return err
			}
			expiry := "never expires"
			if k.ExpiresAt != nil {
				expiry = "expires " + k.ExpiresAt.UTC().Format(time.RFC3339)
			}
			return a.PrintSecret(k, k.Secret,
				fmt.Sprintf("key %s, scope %s, %s; the secret will not be shown again", k.ID, k.Scope, expiry),
				fmt.Sprintf("key %s was created, but its secret could not be written", k.ID),
				"the secret is lost; revoke the key: muster auth key revoke "+k.ID)
		}),
	}
	f := c.Flags()
	cmdutil.ChoiceVar(c, &n.Scope, "scope", "", "scope of the key (required)", api.GrantableScopes()...)
	f.StringVar(&n.Comment, "comment", "", "description of its purpose")
	f.Var(&expires, "expires", "lifetime, such as 12h or 90d (default: no expiry)")
	return c
}

func keyLs(a *cmdutil.App) *cobra.Command {
	var names map[string]string
	return &cobra.Command{
		Use:     "ls",
		Short:   "List API keys",
		Example: `  muster auth key ls`,
		RunE: cmdutil.List[api.APIKey]{
			Fetch: func(f cmdutil.Fleet, ctx context.Context) ([]api.APIKey, error) {
				names = find.Names(ctx, f)
				return api.All(ctx, f.Keys, api.KeyFilter{})
			},
			Columns: []string{"ID", "SCOPE", "MACHINE", "BY", "CREATED", "USED", "EXPIRES", "COMMENT"},
			Row: func(k api.APIKey) []any {
				return []any{k.ID, k.Scope, cmp.Or(names[k.ServerUUID], k.ServerUUID), k.CreatedBy, k.CreatedAt, k.LastUsed,
					formatKeyExpiry(a, k), cmdutil.Plain(k.Comment)}
			},
			Empty: "no keys found",
		}.Run(a),
	}
}

// findKey returns the ID of the key whose ID is or begins with ref, and fails if there is none. Even
// a full ID is looked up, because the API treats revoking an unknown key as success, which would
// mislead an operator who mistyped the ID.
func findKey(ctx context.Context, f api.Fleet, ref string) (string, error) {
	return find.ByIDPrefix("key", "see muster auth key ls; the key may already be revoked", ref, func() ([]api.APIKey, error) {
		return api.All(ctx, f.Keys, api.KeyFilter{Search: strings.TrimSpace(ref)})
	}, func(k api.APIKey) string { return k.ID })
}

func keyRevoke(a *cmdutil.App) *cobra.Command {
	c := &cobra.Command{
		Use:   "revoke ID",
		Short: "Revoke an API key immediately",
		Long: `Revoke an API key immediately. Revoking either key of a booter removes that booter,
with the unapproved machines that it reported. To replace a key, rotate it instead.`,
		Example:     `  muster auth key revoke q2qywnguwzb4`,
		Annotations: trait.Set(trait.Destructive),
		RunE: cmdutil.WithResolved(a, findKey, func(c *cobra.Command, f cmdutil.Fleet, id string) error {
			remove := func(ctx context.Context) error { return f.RevokeKey(ctx, id) }
			return a.Remove(c, "revoke key "+id, remove,
				map[string]string{"id": id, "revoked": "true"}, "key %s revoked", id)
		}),
	}
	return a.Complete(c, completeKeys(""), "ID")
}

func keyRotate(a *cmdutil.App) *cobra.Command {
	var overlap cmdutil.DurationFlag
	c := &cobra.Command{
		Use:   "rotate ID",
		Short: "Replace a key's secret",
		Long: `Replace a key's secret. The old secret stops working immediately, or after
--overlap, during which both are valid. The ID, scope and expiry do not change.
The new secret is printed once, by itself, on standard output.

Agent keys cannot be rotated with this command, because only the machine may hold
its key.`,
		Example: `  umask 077; muster auth key rotate q2qywnguwzb4 --overlap 1h > booter.key`,
		RunE: cmdutil.WithResolved(a, findKey, func(c *cobra.Command, f cmdutil.Fleet, id string) error {
			k, err := f.RotateKey(c.Context(), id, api.KeyRotation{Overlap: int(overlap)})
			if err != nil {
				return err
			}
			old := "the old secret is revoked"
			if k.OldUntil != nil {
				old = "the old secret is valid until " + k.OldUntil.UTC().Format(time.RFC3339)
			}
			return a.PrintSecret(k, k.Secret,
				fmt.Sprintf("key %s, scope %s: %s; the new secret will not be shown again", k.ID, k.Scope, old),
				fmt.Sprintf("key %s was rotated, but its secret could not be written", k.ID),
				"the new secret is lost; rotate the key again: muster auth key rotate "+k.ID)
		}),
	}
	cmdutil.DurationVar(c.Flags(), &overlap, "overlap", time.Second, api.MaxKeyOverlap,
		"how long the old secret stays valid, such as 10m or 1h (default: no overlap)")
	return a.Complete(c, completeKeys(api.ScopeAgent), "ID")
}

// formatKeyExpiry returns a key's expiry time, highlighted if it is near or past.
func formatKeyExpiry(a *cmdutil.App, k api.APIKey) display.Label {
	l := display.Label{Text: a.RelativeTime(k.ExpiresAt), Severity: display.KeyExpiry(k, a.Now())}
	switch l.Severity {
	case display.Danger:
		l.Text = "expired " + l.Text
	case display.Warning:
		l.Text += " (soon)"
	}
	return l
}

// completeKeys completes the IDs of API keys. It omits the keys with excludedScope, which may be empty.
func completeKeys(excludedScope api.Scope) cmdutil.Completer {
	return func(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
		all, err := api.All(ctx, f.Keys, api.KeyFilter{})
		all = slices.DeleteFunc(all, func(k api.APIKey) bool { return k.Scope == excludedScope })
		return cmdutil.Candidates(all, func(k api.APIKey) (string, string) { return k.ID, string(k.Scope) + " " + k.Comment }), err
	}
}
