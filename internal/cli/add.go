package cli

import (
	"context"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"muster.internal/api"
)

func (a *app) nodeAdd() *cobra.Command {
	var o approval
	var code string
	c := &cobra.Command{
		Use:   "add PART SERIAL",
		Short: "Take a machine into the fleet, by its part and serial number",
		Long: `Take a machine into the fleet, by its part and serial number as "muster machine ls
--unadopted" lists them (- where it has none). This is the approval of the door that
the machine waits at, and asks for no less.

One that is pending needs --code, the claim code that this very machine shows: any
machine can say any serial number. One that awaits its setup is installed, which
destroys what is on the planned disks: the plan is shown and the serial number asked
for, as by "muster registration approve-setup", whose flags the others are.`,
		Example: `  muster node add "PowerEdge R640" 8DZ6J93 --hostname web2
  muster node add ThinkPad PF2K9X1 --code K7P-2QX`,
		Args: names("PART", "SERIAL"),
		PreRunE: func(c *cobra.Command, _ []string) (err error) {
			if code == "" {
				return o.check()
			}
			if code, err = api.ParseClaimCode(code); err != nil {
				return usagef("--code: %v", err)
			}
			c.LocalFlags().VisitAll(func(f *pflag.Flag) {
				if f.Changed && f.Name != "code" {
					err = usagef("--%s is about a setup, and does not go with --code", f.Name)
				}
			})
			return err
		},
		RunE: a.with(func(c *cobra.Command, f fleet, args []string) error {
			r, err := byPart(c.Context(), f, args[0], args[1])
			switch {
			case err != nil:
				return err
			case r.State == api.AwaitingSetup && code == "":
				return a.approveSetup(c, f, r, &o)
			case r.State == api.AwaitingSetup:
				return usagef("machine %s shows no claim code: it awaits a setup, which destroys what is on its disks", r.ServerUUID)
			case r.State != api.Pending:
				return atNoDoor(r.ServerUUID, string(r.State))
			case code == "":
				return usagef("machine %s is pending: --code is needed, the claim code on its console", r.ServerUUID)
			}
			if r, err = f.ApproveMachine(c.Context(), r.ServerUUID, code); err != nil {
				return err
			}
			return a.show(r, func(w io.Writer) { a.said1(w, r, "is approved"+cameAs(r)) })
		}),
	}
	o.bind(a, c)
	c.Flags().StringVar(&code, "code", "", "the claim code that a pending machine shows")
	return c
}

func atNoDoor(id, state string) error {
	p := api.Problemf(api.CodeConflict, "machine %s cannot be added: its state is %s", id, state)
	p.State = state
	return &hinted{p, "muster explain machine " + id}
}

// byPart finds the one machine with a part and a serial number. What names two
// names none, even if one of them is a member or waits in conflict: the operator may
// be looking at that one.
func byPart(ctx context.Context, f api.Fleet, part, serial string) (r api.Registration, err error) {
	is := func(p, s string) bool {
		return strings.EqualFold(first(p, "-"), part) && strings.EqualFold(first(s, "-"), serial)
	}
	ms, err := allMachines(ctx, f, api.MachineConflict)
	if err != nil {
		return r, err
	}
	for _, m := range ms {
		if is(m.Product, m.Serial) {
			return r, atNoDoor(m.ID, string(m.State))
		}
	}
	rs, err := allRegistrations(ctx, f, "")
	if err != nil {
		return r, err
	}
	switch rs = slices.DeleteFunc(rs, func(r api.Registration) bool { return !is(r.Product, r.Serial) }); len(rs) {
	case 0:
		return r, &hinted{api.Problemf(api.CodeNotFound, "no machine is a %q with serial number %q", part, serial), "muster machine ls --unadopted"}
	case 1:
		return f.Registration(ctx, rs[0].ServerUUID)
	}
	return r, &hinted{usagef("%q %q names %d machines: %s", part, serial, len(rs), describeAll(rs)), "muster registration approve CODE, or muster registration approve-setup UUID"}
}

// partWords are the parts of machines that are not of the fleet, then the serial
// numbers of the part that was named.
func partWords(ctx context.Context, f fleet, now call) ([]string, error) {
	ms, err := f.UnadoptedMachines(ctx)
	var words []string
	for _, m := range ms {
		if len(now.args) == 0 {
			words = append(words, dash(m.Part))
		} else if strings.EqualFold(dash(m.Part), now.args[0]) {
			words = append(words, dash(m.Serial))
		}
	}
	slices.Sort(words)
	return slices.Compact(words), err
}
