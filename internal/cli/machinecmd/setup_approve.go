package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func registrationApproveSetup(a *cmdutil.App) *cobra.Command {
	var o setupFlags
	c := &cobra.Command{
		Use:   "approve-setup MACHINE",
		Short: "Approve a machine's installation (destroys data on the planned disks)",
		Long: `Approve the installation of a machine that is awaiting setup. The command shows
the plan, including the data that each disk would lose, and asks you to type the
machine's serial number (or its UUID, if it has none). With --dry-run it only shows the
plan, which a read-only key may do too.

Setup builds a pool for muster's own image. With --image, it instead writes a cloud
image (see "muster image import") to one disk, and leaves the others untouched.
cloud-init gets the hostname, the network, the user data, and the SSH keys of
--ssh-key and of the boot policy.

The approval is bound to the disks shown. If a disk has changed by the time setup
starts, the machine refuses to install.

Approval requires an operator login; API keys are not accepted. In scripts, use an
operator token with --yes and --serial. With --selector, each machine is shown and
confirmed in turn, and --yes is not allowed.`,
		Example: `  # Review the plan, confirm and install
  muster registration approve-setup 8CX2P53

  # Show the plan only
  muster registration approve-setup 8CX2P53 --dry-run
  muster registration approve-setup 8CX2P53 --dry-run --layout mirror --exclude S4EVNX0R
  muster registration approve-setup 8CX2P53 --dry-run --disks S4EVNX0T,S4EVNX0V

  # Install a distribution's cloud image
  muster registration approve-setup 8CX2P53 --image ubuntu-24.04 --ssh-key ada.pub --user-data web.yaml

  # In a script: wait for the result and exit 1 on failure
  muster registration approve-setup 8CX2P53 --hostname web1 --yes --serial 8CX2P53 --wait`,
		Annotations: trait.Set(trait.DestroysData | trait.Async),
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
			return approveSetup(a, c, f, r, &o)
		}),
	}
	o.addFlags(a, c)
	c.SuggestFor = []string{"plan-setup"}
	return c
}

// approveSetup is the only operation that allows disks to be overwritten. It sends no
// approval until the plan has been shown and the serial number confirmed.
func approveSetup(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, r api.Registration, o *setupFlags) error {
	ctx := c.Context()
	if err := o.readFiles(a); err != nil {
		return err
	}
	req := o.buildRequest(c)
	p, err := f.PlanSetup(ctx, r.ServerUUID, req)
	if err != nil {
		return err
	}
	target := cmdutil.MachineIdentity(p.ServerUUID, p.Serial, cmp.Or(p.Hostname, r.Hostname))
	target.SerialOnly = true
	if a.Flags.DryRun {
		if !a.Structured() { // The plan is useful even if it cannot be approved yet.
			printSetupPlan(a, a.Stdout, r, p)
		}
		if err := cmdutil.ValidateRequest(ctx, func(ctx context.Context) error {
			return cmdutil.ErrorOf(f.ApproveSetup(ctx, r.ServerUUID, api.SetupApproval{SetupRequest: req, Plan: p.Digest, Confirm: cmp.Or(strings.TrimSpace(a.Flags.Serial), target.DryRunAnswer())}))
		}); err != nil {
			return err
		}
		return a.PrintResult(p, func(w io.Writer) { fmt.Fprintln(w, "\ndry run: nothing was changed") })
	}
	// With JSON or YAML output the operator must still see the plan, so it goes to stderr.
	w := a.Stdout
	if a.Structured() {
		w = a.Stderr
	}
	printSetupPlan(a, w, r, p)
	if r.DisconnectReason != "" {
		a.Warn(a.Stderr, "the machine is disconnected and cannot be approved until it reconnects: %s", r.DisconnectReason)
	}
	if !a.Flags.Yes {
		fmt.Fprintln(a.Stderr)
	}
	typed, err := a.ConfirmSerial(ctx, *target, "All data on "+theseDisks(len(p.Members()))+" will be destroyed.")
	if err != nil {
		return err
	}
	g, err := f.ApproveSetup(ctx, r.ServerUUID, api.SetupApproval{SetupRequest: req, Plan: p.Digest, Confirm: typed})
	if err != nil {
		return err
	}
	if !a.Flags.Wait {
		return a.PrintResult(g, func(w io.Writer) {
			printSetupGrant(a, w, g)
			fmt.Fprintf(a.Stderr, "follow progress: muster registration log --follow %s\n", cmdutil.MachineRef(g.Registration))
		})
	}
	printSetupGrant(a, a.Stderr, g)
	return awaitSetup(ctx, a, f, g)
}

func printSetupGrant(a *cmdutil.App, w io.Writer, g api.SetupGrant) {
	printRegistrationResult(a, w, g.Registration, "setup started")
	a.PrintFields(w,
		"operation", g.OperationID,
		"epoch", g.Epoch,
		"deadline", fmt.Sprintf("%s (%s)", g.Deadline.UTC().Format(time.RFC3339), a.RelativeTime(&g.Deadline)),
	)
}

// pollInterval is how often --wait polls.
const pollInterval = time.Second

// awaitSetup waits until the approved setup attempt completes or fails.
func awaitSetup(ctx context.Context, a *cmdutil.App, f api.Fleet, g api.SetupGrant) error {
	steps := &setupWatcher{App: a, w: a.Stderr}
	var r api.Registration
	announced := false
	err := a.WaitUntil(ctx, func(ctx context.Context) (pending string, err error) {
		const running = "setup to finish (Ctrl-C stops waiting; setup continues)"
		if !announced { // Print this even if the setup ends before the first poll.
			announced = true
			return running, nil
		}
		// The setup log is only for display. The registration's state decides the
		// outcome.
		if a.Terminal {
			if l, err := f.InstallLog(ctx, api.InstallQuery{OperationID: g.OperationID, After: steps.last}); err == nil {
				steps.printLines(l)
			}
		}
		r, err = f.Registration(ctx, g.Registration.ServerUUID)
		switch {
		case err != nil:
			return "", err
		case r.State == api.Approved && r.SetupEpoch <= g.Epoch:
			return "", nil
		case r.State != api.SettingUp || r.SetupEpoch != g.Epoch:
			reason := cmp.Or(r.LastSetupError, "its state is now "+string(r.State))
			return "", cmdutil.WithHint(
				fmt.Errorf("setup of %s failed: %s", r.ServerUUID, display.Clean(reason)),
				"muster registration log "+cmdutil.ShortUUID(r.ServerUUID),
			)
		}
		return running, nil
	})
	if err != nil {
		return err
	}
	return a.PrintResult(r, func(w io.Writer) {
		printRegistrationResult(a, w, r, "approved")
		fmt.Fprintln(a.Stderr, "the machine is rebooting; check that it comes online: muster node ls")
	})
}

func theseDisks(n int) string {
	if n == 1 {
		return "this disk"
	}
	return fmt.Sprintf("these %d disks", n)
}
