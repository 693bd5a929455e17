package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
)

func (a *app) registrationApproveSetup() *cobra.Command {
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
		RunE: withResolved(a, findRegistration, func(c *cobra.Command, f fleet, r api.Registration) error {
			return a.approveSetup(c, f, r, &o)
		}),
	}
	o.addFlags(a, c)
	c.SuggestFor = []string{"plan-setup"}
	return c
}

// approveSetup is the only operation that allows disks to be overwritten. It sends no
// approval until the plan has been shown and the serial number confirmed.
func (a *app) approveSetup(c *cobra.Command, f fleet, r api.Registration, o *setupFlags) error {
	ctx := c.Context()
	if err := o.readFiles(a); err != nil {
		return err
	}
	req := o.buildRequest(c)
	p, err := f.PlanSetup(ctx, r.ServerUUID, req)
	if err != nil {
		return err
	}
	target := machineIdentity(p.ServerUUID, p.Serial, cmp.Or(p.Hostname, r.Hostname))
	target.serialOnly = true
	if a.shared.dryRun {
		if !a.structuredOutput() { // The plan is useful even if it cannot be approved yet.
			a.printSetupPlan(a.stdout, r, p)
		}
		if err := validateRequest(ctx, func(ctx context.Context) error {
			return errorOf(f.ApproveSetup(ctx, r.ServerUUID, api.SetupApproval{SetupRequest: req, Plan: p.Digest, Confirm: cmp.Or(strings.TrimSpace(a.shared.serial), target.dryRunAnswer())}))
		}); err != nil {
			return err
		}
		return a.printResult(p, func(w io.Writer) { fmt.Fprintln(w, "\ndry run: nothing was changed") })
	}
	// With JSON or YAML output the operator must still see the plan, so it goes to stderr.
	w := a.stdout
	if a.structuredOutput() {
		w = a.stderr
	}
	a.printSetupPlan(w, r, p)
	if r.DisconnectReason != "" {
		a.warn(a.stderr, "the machine is disconnected and cannot be approved until it reconnects: %s", sanitize(r.DisconnectReason))
	}
	if !a.shared.yes {
		fmt.Fprintln(a.stderr)
	}
	typed, err := a.confirmSerial(ctx, *target, "All data on "+theseDisks(len(p.Members()))+" will be destroyed.")
	if err != nil {
		return err
	}
	g, err := f.ApproveSetup(ctx, r.ServerUUID, api.SetupApproval{SetupRequest: req, Plan: p.Digest, Confirm: typed})
	if err != nil {
		return err
	}
	if !a.shared.wait {
		return a.printResult(g, func(w io.Writer) {
			a.printSetupGrant(w, g)
			fmt.Fprintf(a.stderr, "follow progress: muster registration log --follow %s\n", machineRef(g.Registration))
		})
	}
	a.printSetupGrant(a.stderr, g)
	return a.awaitSetup(ctx, f, g)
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

// awaitSetup waits until the approved setup attempt completes or fails.
func (a *app) awaitSetup(ctx context.Context, f api.Fleet, g api.SetupGrant) error {
	steps := &setupWatcher{app: a, w: a.stderr}
	var r api.Registration
	announced := false
	err := a.waitUntil(ctx, func(ctx context.Context) (pending string, err error) {
		const running = "setup to finish (Ctrl-C stops waiting; setup continues)"
		if !announced { // Print this even if the setup ends before the first poll.
			announced = true
			return running, nil
		}
		// The setup log is only for display. The registration's state decides the
		// outcome.
		if a.terminal {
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
			return "", withHint(
				fmt.Errorf("setup of %s failed: %s", r.ServerUUID, sanitize(reason)),
				"muster registration log "+shortUUID(r.ServerUUID),
			)
		}
		return running, nil
	})
	if err != nil {
		return err
	}
	return a.printResult(r, func(w io.Writer) {
		a.printRegistrationResult(w, r, "approved")
		fmt.Fprintln(a.stderr, "the machine is rebooting; check that it comes online: muster node ls")
	})
}

func theseDisks(n int) string {
	if n == 1 {
		return "this disk"
	}
	return fmt.Sprintf("these %d disks", n)
}
