package powercmd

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
)

// A rotation is the result of "machine bmc rotate" for one machine.
type rotation struct {
	ID      string          `json:"id"`
	Name    string          `json:"name"`
	Account *api.BMCAccount `json:"account,omitempty"`
	Error   string          `json:"error,omitempty"`
}

func bmcRotate(a *cmdutil.App) *cobra.Command {
	var selector string
	c := &cobra.Command{
		Use:   "rotate [MACHINE...]",
		Short: "Give muster's own accounts in BMCs new passwords",
		Long: `Give the account that a setup has created in each BMC a new random password. muster keeps
the old password until it has logged in with the new one, so power control works at every
instant, also if anything is interrupted. If the BMC refuses the stored password, the
machine's node sets the new one. Accounts that muster did not create are never changed.

The command waits for the first attempt on each BMC, and exits with 1 unless all passwords
were changed. muster keeps trying a BMC that does not answer for 20 minutes.`,
		Example:     "  muster machine bmc rotate web1\n  muster machine bmc rotate --selector rack=r1 --yes",
		Annotations: trait.Set(trait.Destructive),
		Args:        machinesOrSelector(&selector),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			machines, err := findPowerTargets(c.Context(), f, args, selector)
			if err != nil {
				return err
			}
			if selector != "" {
				if machines, err = selectOwnAccounts(a, machines); err != nil {
					return err
				}
			}
			return rotatePasswords(a, c, f, machines)
		}),
	}
	cmdutil.SelectorVar(c, &selector, "instead of MACHINE: select")
	return c
}

// hasOwnAccount reports whether a setup has created, or has begun to create, muster's account in m's BMC.
func hasOwnAccount(m api.MachinePower) bool { return m.Account != nil && m.Account.Username != "" }

// selectOwnAccounts returns those of a selector's matches whose BMCs have muster's own account. It lists them
// for the user to confirm, and warns about the others.
func selectOwnAccounts(a *cmdutil.App, matches []api.MachinePower) (selected []api.MachinePower, _ error) {
	var targets []cmdutil.Target
	for _, m := range matches {
		if !hasOwnAccount(m) {
			a.Warn(a.Stderr, "skipping %s: muster has no account of its own in its BMC", m.Name)
			continue
		}
		selected = append(selected, m)
		targets = append(targets, cmdutil.Target{ID: m.ID, Name: m.Name})
	}
	if len(selected) == 0 {
		return nil, api.Problemf(api.CodeConflict, "muster has its own account in none of the matching machines' BMCs; "+
			"only an approved setup creates one")
	}
	a.ListSelection(targets)
	return selected, nil
}

func rotatePasswords(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, machines []api.MachinePower) error {
	ctx := c.Context()
	// Check all the machines first, so that one which is refused leaves the others unchanged.
	for _, m := range machines {
		request := func(ctx context.Context) error { return cmdutil.ErrorOf(f.RotateBMCPassword(ctx, m.ID)) }
		if err := cmdutil.ValidateRequest(ctx, request); err != nil {
			return err
		}
	}
	if err := a.ConfirmChange(c, cmdutil.Change{Action: "change the password of " + api.Count(len(machines), "BMC")}); err != nil {
		return err
	}
	all := make([]rotation, len(machines))
	var conditions []cmdutil.Condition
	for i, m := range machines {
		all[i] = rotation{ID: m.ID, Name: m.Name}
		if _, err := f.RotateBMCPassword(ctx, m.ID); err != nil {
			all[i].Error = err.Error()
			continue
		}
		conditions = append(conditions, all[i].hasEnded(f))
	}
	if err := a.Await(ctx, cmdutil.WaitForAll(conditions)); err != nil {
		return cmdutil.WithHint(fmt.Errorf("the rotation goes on, but its result is not known: %w", err), "muster machine power status")
	}

	failed := 0
	for _, r := range all {
		if r.Error != "" {
			failed++
		}
	}
	err := a.PrintResult(all, func(w io.Writer) {
		for _, r := range all {
			fmt.Fprintf(w, "%s: %s\n", display.Clean(r.Name), display.Clean(cmp.Or(r.Error, "password changed, and verified by a login")))
		}
	})
	if err != nil {
		return err
	}
	if failed > 0 {
		return fmt.Errorf("the password of %d of %s was not changed", failed, api.Count(len(all), "BMC"))
	}
	return nil
}

// hasEnded returns the condition that r has succeeded or has had a failure. The condition stores the result in r.
func (r *rotation) hasEnded(f cmdutil.Fleet) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		m, err := f.MachinePower(ctx, r.ID)
		if err != nil {
			return "", err
		}
		r.Account = m.Account
		if r.Error, err = rotationFailure(ctx, f, m); err != nil {
			return "", err
		}
		if r.Error != "" || !r.Account.IsChanging() {
			return "", nil
		}
		return "the new password of " + r.Name, nil
	}
}

// rotationFailure returns why m's rotation has failed or cannot go on now, or "".
func rotationFailure(ctx context.Context, f cmdutil.Fleet, m api.MachinePower) (string, error) {
	switch account := m.Account; {
	case account == nil:
		return "failed: its BMC was removed or replaced before the result was known", nil
	case account.State == api.BMCAccountFailed:
		return "failed: " + account.Error, nil
	case account.Error != "":
		return "not changed yet, and muster keeps trying: " + account.Error, nil
	case account.State != api.BMCAccountAwaitingNode:
		return "", nil
	}
	view, err := f.MachineView(ctx, m.ID)
	if err != nil {
		return "", err
	}
	if view.Connected {
		return "", nil
	}
	return "not changed yet: no stored password works, and the node will set a new one when it connects", nil
}

// describeAccount returns what the column ERROR of "machine power status" says about muster's own account.
func describeAccount(account *api.BMCAccount) string {
	switch {
	case account == nil, account.State == api.BMCAccountReady:
		return ""
	case account.Error != "":
		return account.Error
	case account.State == api.BMCAccountAwaitingNode:
		return "waiting for the node to set a new password"
	}
	return string(account.State) + " muster's account"
}
