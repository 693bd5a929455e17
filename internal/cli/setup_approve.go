package cli

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

// approvalFlags holds the flags of a setup approval, the only operation that allows
// disks to be overwritten. No approval is sent until the plan has been shown and the
// serial number confirmed.
type approvalFlags struct {
	setup             setupFlags
	yes, dryRun, wait bool
	serial            string
}

func (a *app) registrationApproveSetup() *cobra.Command {
	var o approvalFlags
	c := &cobra.Command{
		Use:   "approve-setup MACHINE",
		Short: "Approve a machine's installation (destroys data on the planned disks)",
		Long: `Approve the installation of a machine that is awaiting setup. The command shows
the plan, including the data that each disk would lose, and asks you to type the
machine's serial number (or its UUID, if it has none).

The approval is bound to the disks shown. If a disk has changed by the time setup
starts, the machine refuses to install.

Requires an operator login; API keys are not accepted. In scripts, use an operator
token with --yes and --serial. With --selector, each machine is shown and confirmed
in turn, and --yes is not allowed.`,
		Example: `  # Review the plan, confirm and install
  muster registration approve-setup 8CX2P53

  # Show the plan only
  muster registration approve-setup 8CX2P53 --dry-run

  # In a script: wait for the result and exit 1 on failure
  muster registration approve-setup 8CX2P53 --hostname web1 --yes --serial 8CX2P53 --wait`,
		Args:    exactArgs("MACHINE"),
		PreRunE: func(*cobra.Command, []string) error { return o.validate() },
		RunE: withResolved(a, findRegistration, func(c *cobra.Command, f fleet, r api.Registration) error {
			return a.approveSetup(c, f, r, &o)
		}),
	}
	o.addFlags(a, c)
	return c
}

func (o *approvalFlags) addFlags(a *app, c *cobra.Command) {
	o.setup.addFlags(a, c)
	f := c.Flags()
	f.BoolVar(&o.dryRun, "dry-run", false, "show the plan without approving it")
	f.BoolVar(&o.yes, "yes", false, "skip the confirmation prompt; requires --serial")
	f.StringVar(&o.serial, "serial", "", "serial number of the machine, to confirm with --yes")
	f.BoolVar(&o.wait, "wait", false, "wait until setup completes or fails")
}

func (o *approvalFlags) validate() error {
	switch {
	case o.yes && o.serial == "":
		return usagef("--yes requires --serial, so that a typo cannot erase the wrong machine")
	case o.serial != "" && !o.yes:
		return usagef("--serial requires --yes; omit both to be prompted for the serial number")
	case o.dryRun && o.yes:
		return usagef("--dry-run cannot be used with --yes")
	}
	return nil
}

func (a *app) approveSetup(c *cobra.Command, f fleet, r api.Registration, o *approvalFlags) error {
	ctx := c.Context()
	req := o.setup.buildRequest(c)
	p, err := f.PlanSetup(ctx, r.ServerUUID, req)
	if err != nil {
		return err
	}
	if o.dryRun {
		return a.printResult(p, func(w io.Writer) {
			a.printSetupPlan(w, r, p)
			fmt.Fprintln(w, "\ndry run: nothing was changed")
		})
	}
	// With JSON output the operator must still see the plan, so it goes to stderr.
	w := a.stdout
	if a.output == "json" {
		w = a.stderr
	}
	a.printSetupPlan(w, r, p)
	if r.DisconnectReason != "" {
		a.warn(a.stderr, "the machine is disconnected and cannot be approved until it reconnects: %s", sanitize(r.DisconnectReason))
	}
	typed, err := a.confirmSetup(ctx, p, o)
	if err != nil {
		return err
	}
	g, err := f.ApproveSetup(ctx, r.ServerUUID, api.SetupApproval{SetupRequest: req, Plan: p.Digest, Confirm: typed})
	if err != nil {
		return err
	}
	if !o.wait {
		return a.printResult(g, func(w io.Writer) {
			a.printSetupGrant(w, g)
			fmt.Fprintf(a.stderr, "follow progress: muster registration watch %s\n", machineRef(g.Registration))
		})
	}
	a.printSetupGrant(a.stderr, g)
	fmt.Fprintln(a.stderr, "waiting for setup to finish (Ctrl-C stops waiting; setup continues)")
	return a.awaitSetup(ctx, f, g)
}

// confirmSetup returns the serial number or UUID that the operator confirmed, or an
// error if it does not match the plan.
func (a *app) confirmSetup(ctx context.Context, p api.SetupPlan, o *approvalFlags) (string, error) {
	want, what := p.Serial, "serial number"
	if want == "" {
		want, what = p.ServerUUID, "UUID"
	}
	typed := o.serial
	if !o.yes {
		fmt.Fprintf(a.stderr, "\n%s\nType the machine's %s to approve, or anything else to cancel: ",
			a.colorize(red, "All data on "+theseDisks(len(p.Members()))+" will be destroyed."), what)
		var err error
		typed, err = readInterruptibly(ctx, func() (string, error) { return readLine(a.stdin) })
		if err != nil {
			fmt.Fprintln(a.stderr) // End the prompt line, since no answer did.
			return "", fmt.Errorf("nothing was changed: the %s was not confirmed (%w)", what, err)
		}
	}
	if typed = strings.TrimSpace(typed); typed != want {
		return "", fmt.Errorf("nothing was changed: %q is not the %s of machine %s", sanitize(typed), what, p.ServerUUID)
	}
	return typed, nil
}

func (a *app) printSetupGrant(w io.Writer, g api.SetupGrant) {
	a.printRegistrationResult(w, g.Registration, "setup started")
	a.printFields(w,
		"operation", g.OperationID,
		"epoch", fmt.Sprint(g.Epoch),
		"deadline", fmt.Sprintf("%s (%s)", g.Deadline.UTC().Format(time.RFC3339), a.relativeTime(&g.Deadline)),
	)
}

// pollInterval is how often --wait polls.
const pollInterval = time.Second

// awaitSetup waits until the granted setup attempt completes or fails.
func (a *app) awaitSetup(ctx context.Context, f api.Fleet, g api.SetupGrant) error {
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	steps := &setupWatcher{app: a, w: a.stderr}
	for {
		// The log is only for display. The registration decides the outcome.
		if a.terminal {
			if l, err := f.InstallLog(ctx, api.InstallQuery{OperationID: g.OperationID, After: steps.last}); err == nil {
				steps.printLines(l)
			}
		}
		r, err := f.Registration(ctx, g.Registration.ServerUUID)
		switch {
		case err != nil && !isUnreachable(err) && !api.IsCode(err, api.CodeUnavailable):
			return err
		case err == nil && r.State == api.Approved && r.SetupEpoch <= g.Epoch:
			return a.printResult(r, func(w io.Writer) {
				a.printRegistrationResult(w, r, "approved")
				fmt.Fprintln(a.stderr, "the machine is rebooting; check that it comes online: muster node ls")
			})
		case err == nil && (r.State != api.SettingUp || r.SetupEpoch != g.Epoch):
			reason := firstNonEmpty(r.LastSetupError, "its state is now "+string(r.State))
			return &hintError{
				err:  fmt.Errorf("setup of %s failed: %s", r.ServerUUID, sanitize(reason)),
				hint: "muster registration log " + shortUUID(r.ServerUUID),
			}
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
	}
}

func theseDisks(n int) string {
	if n == 1 {
		return "this disk"
	}
	return fmt.Sprintf("these %d disks", n)
}
