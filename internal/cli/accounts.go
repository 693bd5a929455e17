package cli

import (
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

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
		Args:    exactArgs("ID"),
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
	return c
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

func (a *app) operatorSet() *cobra.Command {
	var role api.Role
	var password bool
	c := &cobra.Command{
		Use:   "set NAME",
		Short: "Change an operator's role or password",
		Long: `Change an operator's role or password. --password prompts for the new password
and ends all of the operator's sessions. The last admin cannot be demoted.`,
		Example: `  muster operator set maria --role viewer
  muster operator set maria --password`,
		Args: exactArgs("NAME"),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			if role == "" && !password {
				return usagef("nothing to change: specify --role or --password")
			}
			change := api.OperatorChange{Role: role}
			if password {
				var err error
				if change.Password, err = a.promptSecret(c.Context(), "New password for "+args[0]+": "); err != nil {
					return fmt.Errorf("cannot read password: %w", err)
				}
			}
			o, err := f.ChangeOperator(c.Context(), args[0], change)
			if err != nil {
				return err
			}
			return a.printResult(o, func(w io.Writer) {
				fmt.Fprintf(w, "operator %s updated (role %s)\n", sanitize(o.Name), o.Role)
				if password {
					fmt.Fprintln(a.stderr, "all of the operator's sessions have ended")
				}
			})
		}),
	}
	choiceVar(c, &role, "role", "", "operator role", api.Roles...)
	c.Flags().BoolVar(&password, "password", false, "prompt for a new password")
	return c
}

func (a *app) operatorPassword() *cobra.Command {
	return &cobra.Command{
		Use:   "password",
		Short: "Change your own password",
		Long: `Change your own password. Prompts for the current password, then the new one.
All of your sessions end, including this one.`,
		Example: `  muster operator password`,
		Args:    exactArgs(),
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			var p api.PasswordChange
			var err error
			if p.Old, err = a.promptSecret(c.Context(), "Current password: "); err != nil {
				return fmt.Errorf("cannot read password: %w", err)
			}
			if p.New, err = a.promptSecret(c.Context(), "New password: "); err != nil {
				return fmt.Errorf("cannot read password: %w", err)
			}
			if err := f.ChangePassword(c.Context(), p); err != nil {
				return err
			}
			return a.printResult(map[string]string{"changed": "true"}, func(w io.Writer) {
				fmt.Fprintln(w, "password changed; log in again: muster login")
			})
		}),
	}
}

func (a *app) operatorRm() *cobra.Command {
	return &cobra.Command{
		Use:   "rm NAME",
		Short: "Remove an operator",
		Long: `Remove an operator and end their sessions immediately. The last admin cannot be
removed. Exits with code 4 if the operator does not exist.`,
		Example: `  muster operator rm maria`,
		Args:    exactArgs("NAME"),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			if err := f.RemoveOperator(c.Context(), args[0]); err != nil {
				return err
			}
			return a.printResult(map[string]string{"name": args[0], "removed": "true"}, func(w io.Writer) {
				fmt.Fprintf(w, "operator %s removed\n", sanitize(args[0]))
			})
		}),
	}
}
