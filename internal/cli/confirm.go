package cli

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
)

// confirmFlags holds the flags with which a destructive command confirms its target.
type confirmFlags struct {
	yes    bool
	serial string
}

func (o *confirmFlags) addFlags(c *cobra.Command) {
	c.Flags().BoolVar(&o.yes, "yes", false, "skip the confirmation prompt; requires --serial")
	c.Flags().StringVar(&o.serial, "serial", "", "serial number to confirm with --yes (if there is none, the UUID or disk ID)")
}

// confirm returns the serial number or ID that the operator confirmed, or an error if
// it does not match.
func (o *confirmFlags) confirm(ctx context.Context, a *app, serial, id, what, warning string) (string, error) {
	if o.yes != (o.serial != "") {
		return "", usagef("--yes and --serial must be used together, so that a typo cannot hit the wrong target")
	}
	want, name := serial, "serial number"
	if want == "" {
		want, name = id, "id"
	}
	typed := o.serial
	if !o.yes {
		fmt.Fprintf(a.stderr, "%s\nType the %s of %s to continue, or anything else to cancel: ", a.colorize(red, warning), name, what)
		var err error
		typed, err = readInterruptibly(ctx, func() (string, error) { return readLine(a.stdin) })
		if err != nil {
			fmt.Fprintln(a.stderr) // End the prompt line, since no answer did.
			return "", fmt.Errorf("nothing was changed: the %s was not confirmed (%w)", name, err)
		}
	}
	if typed = strings.TrimSpace(typed); typed != want && typed != id {
		return "", fmt.Errorf("nothing was changed: %q is not the %s of %s", sanitize(typed), name, what)
	}
	return typed, nil
}

// requireReason adds a mandatory --reason flag, for operations that others will need to
// understand later.
func requireReason(c *cobra.Command, reason *string) {
	c.Flags().StringVar(reason, "reason", "", "one-line reason, recorded in the audit log (required)")
	c.PreRunE = func(*cobra.Command, []string) error {
		if *reason == "" {
			return usagef("--reason is required; it is recorded in the audit log")
		}
		return nil
	}
}
