package machinecmd

import (
	"cmp"
	"context"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
)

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
"muster registration approve-setup", and accepts the same flags.`,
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
	return cmdutil.WithHint(p, "muster explain machine "+id)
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
	return r, cmdutil.WithHint(cmdutil.Usagef("%q %q matches %d machines: %s", part, serial, len(rs), find.DescribeRegistrations(rs)), "muster registration approve CODE, or muster registration approve-setup UUID")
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
