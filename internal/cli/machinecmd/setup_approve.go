package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

func registrationApproveSetup(a *cmdutil.App) *cobra.Command {
	var o setupFlags
	c := &cobra.Command{
		Use:   "approve MACHINE",
		Short: "Approve a machine's installation (destroys data on the planned disks)",
		Long: `Approve the installation of a machine that is awaiting setup. The command shows
the plan, including the data that each disk would lose, and asks you to type the
machine's serial number (or its UUID, if it has none). With --dry-run it only shows the
plan, which a read-only key may do too.

Setup builds a pool for muster's own image. With --image, it instead writes a cloud
image (see "muster image add") to one disk, and leaves the others untouched.
cloud-init gets the hostname, the network, the user data, and the SSH keys of
--ssh-key and of the boot policy.

The approval is bound to the disks shown. If a disk has changed by the time setup
starts, the machine refuses to install.

Approval requires an operator login; API keys are not accepted. In scripts, use an
operator token with --yes and --serial. With --selector, each machine is shown and
confirmed in turn, and --yes is not allowed.`,
		Example: `  # Review the plan, confirm and install
  muster machine approve 8CX2P53

  # Show the plan only
  muster machine approve 8CX2P53 --dry-run
  muster machine approve 8CX2P53 --dry-run --layout mirror --exclude S4EVNX0R
  muster machine approve 8CX2P53 --dry-run --disks S4EVNX0T,S4EVNX0V

  # Install a distribution's cloud image
  muster machine approve 8CX2P53 --image ubuntu-24.04 --ssh-key ada.pub --user-data web.yaml

  # In a script: wait for the result and exit 1 on failure
  muster machine approve 8CX2P53 --hostname web1 --yes --serial 8CX2P53 --wait`,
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

func nodeAdd(a *cmdutil.App) *cobra.Command {
	var o setupFlags
	var code string
	c := &cobra.Command{
		Use:   "add PART SERIAL",
		Short: "Approve a machine by its part and serial number",
		Long: `Approve a machine by its part and serial number, as listed by "muster machine ls
--unadopted". Use - for a missing value. The same checks apply as for any other
approval.

A pending machine requires --code, the claim code shown on its console, because any
machine can report any serial number.

A machine that is awaiting setup is installed, which destroys the data on the
planned disks. The command shows the plan and asks for the serial number, like
"muster machine approve", and accepts the same flags.`,
		Example: `  muster node add "PowerEdge R640" 8DZ6J93 --hostname web2
  muster node add ThinkPad PF2K9X1 --code K7P-2QX`,
		Annotations: trait.Set(trait.DestroysData | trait.Async),
		PreRunE: func(c *cobra.Command, _ []string) (err error) {
			if code == "" {
				return nil
			}
			if code, err = api.ParseClaimCode(code); err != nil {
				return cmdutil.Usagef("--code: %v", err)
			}
			c.LocalFlags().VisitAll(func(f *pflag.Flag) {
				if f.Changed && f.Name != "code" && f.Name != "dry-run" {
					err = cmdutil.Usagef("--%s is a setup option and cannot be used with --code", f.Name)
				}
			})
			return err
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			r, err := findByPart(c.Context(), f, args[0], args[1])
			switch {
			case err != nil:
				return err
			case r.State == api.AwaitingSetup && code == "":
				return approveSetup(a, c, f, r, &o)
			case r.State == api.AwaitingSetup:
				return cmdutil.Usagef("machine %s has no claim code: it is awaiting setup, which destroys the data on its disks", r.ServerUUID)
			case r.State != api.Pending:
				return notApprovableError(r.ServerUUID, string(r.State))
			case code == "":
				return cmdutil.Usagef("machine %s is pending: specify --code with the claim code shown on its console", r.ServerUUID)
			case a.Flags.DryRun:
				return a.PrintDryRun(c, cmdutil.Change{Action: "approve machine " + cmdutil.MachineRef(r), Warning: "a dry run does not check the claim code"})
			}
			if r, err = f.ApproveMachine(c.Context(), r.ServerUUID, code); err != nil {
				return err
			}
			return a.PrintResult(r, func(w io.Writer) { printRegistrationResult(a, w, r, "approved"+enrollmentSuffix(r)) })
		}),
	}
	o.addFlags(a, c)
	c.Flags().StringVar(&code, "code", "", "claim code shown on the console of a pending machine")
	return a.Complete(c, completeParts, "PART", "SERIAL")
}

func notApprovableError(id, state string) error {
	p := api.Problemf(api.CodeConflict, "cannot add machine %s: its state is %s", id, state)
	p.State = state
	return cmdutil.WithHint(p, "muster machine explain "+id)
}

// findByPart returns the registration with the given part and serial number. Several
// matches are an error even if only one of them could be approved, because the operator
// may mean another.
func findByPart(ctx context.Context, f api.Fleet, part, serial string) (r api.Registration, err error) {
	is := func(p, s string) bool {
		return strings.EqualFold(cmp.Or(p, "-"), part) && strings.EqualFold(cmp.Or(s, "-"), serial)
	}
	ms, err := api.All(ctx, f.Machines, api.MachineFilter{State: api.MachineConflict})
	if err != nil {
		return r, err
	}
	for _, m := range ms {
		if is(m.Product, m.Serial) {
			return r, notApprovableError(m.ID, string(m.State))
		}
	}
	var filter api.RegistrationFilter
	if serial != "-" {
		filter.Name = serial
	}
	rs, err := api.All(ctx, f.Registrations, filter)
	if err != nil {
		return r, err
	}
	switch rs = slices.DeleteFunc(rs, func(r api.Registration) bool { return !is(r.Product, r.Serial) }); len(rs) {
	case 0:
		return r, cmdutil.WithHint(api.Problemf(api.CodeNotFound, "no machine found with part %q and serial number %q", part, serial), "muster machine ls --unadopted")
	case 1:
		return f.Registration(ctx, rs[0].ServerUUID)
	}
	return r, cmdutil.WithHint(cmdutil.Usagef("%q %q matches %d machines: %s", part, serial, len(rs), find.DescribeRegistrations(rs)), "muster registration approve CODE, or muster machine approve UUID")
}

// completeParts completes the parts of unadopted machines or, once a part is given,
// their serial numbers.
func completeParts(ctx context.Context, f cmdutil.Fleet, now cmdutil.CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.UnadoptedMachines, api.UnadoptedMachineFilter{})
	if len(now.Args) == 0 {
		return cmdutil.Candidates(all, func(m api.UnadoptedMachine) (string, string) { return cmdutil.OrDash(m.Part), "" }), err
	}
	all = slices.DeleteFunc(all, func(m api.UnadoptedMachine) bool { return !strings.EqualFold(cmdutil.OrDash(m.Part), now.Args[0]) })
	return cmdutil.Candidates(all, func(m api.UnadoptedMachine) (string, string) { return cmdutil.OrDash(m.Serial), "" }), err
}
