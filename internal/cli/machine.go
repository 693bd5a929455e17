package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

func (a *app) machineCmd() *cobra.Command {
	return groupCmd("machine", "Manage physical machines and identity conflicts",
		machineLong(), a.machineLs(), a.machineShow(), a.machineNote(), a.machineImport(), a.machineUnexpect(),
		a.machineTransitionCmd("accept", "Resolve a conflict: this is the known machine, with changed hardware",
			"  muster machine accept 52:54:00:77:00:66"),
		a.machineTransitionCmd("separate", "Resolve a conflict: this is a different machine, which gets its own UUID",
			"  muster machine separate 52:54:00:77:00:66"),
		a.machineTransitionCmd("move-nic", "Resolve a conflict: the NIC has moved to this machine",
			"  muster machine move-nic 52:54:00:77:00:66"),
		a.machineTransitionCmd("forget", "Delete a conflicting machine's entry until it registers again",
			"  muster machine forget 52:54:00:77:00:66"),
		a.sharedCmd())
}

// machineLong builds the help text from the table of conflict cases that the server
// enforces.
func machineLong() string {
	b := new(strings.Builder)
	b.WriteString(`A machine is identified by its registration. If a new machine's evidence (UUID,
serial number, MAC addresses, disks) partly matches a known machine, it is held in
conflict without a registration, and the known machine is not changed. These are the
conflict cases and the commands that resolve them, most likely first:

`)
	for _, c := range inventory.Cases {
		fmt.Fprintf(b, "  %-15s %s\n  %-15s   -> %s\n", c.Case, c.Looks, "", strings.Join(c.Verbs, ", "))
	}
	b.WriteString(`
MACHINE is a machine ID, an ID prefix, a UUID, a serial number or a MAC address. An
unresolved conflict is deleted once the machine has not been seen for a day.`)
	return b.String()
}

// findMachine resolves ref to a machine. Machines in conflict take precedence over
// known ones, because the resolution commands apply to them.
func findMachine(ctx context.Context, f api.Fleet, ref string) (api.Machine, error) {
	ms, err := allMachines(ctx, f, "")
	if err != nil {
		return api.Machine{}, err
	}
	low := strings.ToLower(strings.TrimSpace(ref))
	mac, _ := api.ParseMAC(ref)
	uuid, _ := api.ParseUUID(ref)
	var found []api.Machine
	for _, m := range ms {
		if m.ID == low || len(low) >= minPrefixLen && strings.HasPrefix(m.ID, low) || uuid != "" && api.SameUUID(m.UUID, uuid) || len(low) >= minPrefixLen && strings.HasPrefix(m.UUID, low) ||
			low != "" && strings.ToLower(m.Serial) == low || mac != "" && (m.BootMAC == mac || slices.Contains(m.MACs, mac)) {
			found = append(found, m)
		}
	}
	if waiting := slices.DeleteFunc(slices.Clone(found), func(m api.Machine) bool { return m.State != api.MachineConflict }); len(waiting) > 0 && len(found) > 1 {
		found = waiting
	}
	switch len(found) {
	case 1:
		return f.Machine(ctx, found[0].ID)
	case 0:
		return api.Machine{}, &hintError{
			err:  api.Problemf(api.CodeNotFound, "no machine has the ID, UUID, serial number or MAC address %q", ref),
			hint: "list known and conflicting machines: muster machine ls",
		}
	}
	var ids []string
	for _, m := range found {
		ids = append(ids, m.ID)
	}
	return api.Machine{}, usagef("%q matches %d machines: %s", ref, len(found), strings.Join(ids, ", "))
}

func (a *app) machineLs() *cobra.Command {
	var state api.MachineState
	var unadopted bool
	c := &cobra.Command{
		Use:   "ls",
		Short: "List known, conflicting and expected machines",
		Long: `List registered machines and machines in conflict, followed by imported machines that
have not registered yet. --state expected lists all imported machines, including those
that have registered. JSON output includes imported machines only with that flag.`,
		Example: `  muster machine ls
  muster machine ls --state conflict
  muster machine ls --state expected
  muster machine ls --unadopted`,
		Args: exactArgs(),
		PreRunE: func(*cobra.Command, []string) error {
			if unadopted && state != "" {
				return usagef("--unadopted and --state are mutually exclusive")
			}
			return nil
		},
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			if unadopted {
				ms, err := f.UnadoptedMachines(c.Context())
				if err != nil {
					return err
				}
				return a.printResult(nonNil(ms), func(w io.Writer) { a.printUnadoptedMachines(w, ms) })
			}
			if state == stateExpected {
				xs, err := f.ExpectedMachines(c.Context())
				if err != nil {
					return err
				}
				return a.printResult(nonNil(xs), func(w io.Writer) { a.printExpected(w, xs, a.machineTitles(c.Context(), f)) })
			}
			ms, err := allMachines(c.Context(), f, state)
			if err != nil {
				return err
			}
			var xs []api.ExpectedMachine
			if state == "" && a.output != "json" {
				if xs, err = f.ExpectedMachines(c.Context()); err != nil {
					return err
				}
				xs = slices.DeleteFunc(xs, func(x api.ExpectedMachine) bool { return x.ServerUUID != "" })
			}
			return a.printResult(nonNil(ms), func(w io.Writer) { a.printMachines(w, ms, xs) })
		}),
	}
	choiceVar(c, &state, "state", "", "filter by state", append(slices.Clone(api.MachineStates), stateExpected)...)
	c.Flags().BoolVar(&unadopted, "unadopted", false, "list known machines that are not in the fleet, with vendor, part and serial number")
	return c
}

// stateExpected is the state shown for an imported machine that has not registered.
const stateExpected api.MachineState = "expected"

func (a *app) printMachines(w io.Writer, ms []api.Machine, xs []api.ExpectedMachine) {
	if len(ms)+len(xs) == 0 {
		fmt.Fprintln(a.stderr, "no machines found")
		return
	}
	var rows [][]string
	for _, m := range ms {
		rows = append(rows, []string{m.ID, a.formatMachineState(m.State), m.UUID, orDash(m.Serial), orDash(firstNonEmpty(m.BootMAC, strings.Join(m.MACs, " "))),
			orDash(m.Case), orDash(strings.Join(m.Actions, ", ")), a.relativeTime(&m.LastSeen)})
	}
	for _, x := range xs {
		rows = append(rows, []string{sanitize(inventory.ExpectedName(x.ExpectedRow)), string(stateExpected), "-", orDash(x.Serial), orDash(strings.Join(x.MACs, " ")),
			"-", "-", firstNonEmpty(sanitize(x.Note), "never")})
	}
	printTable(w, []string{"MACHINE", "STATE", "UUID", "SERIAL", "MAC", "CASE", "ACTIONS", "SEEN"}, rows)
}

func (a *app) formatMachineState(s api.MachineState) string {
	if s == api.MachineConflict {
		return a.colorize(yellow, string(s))
	}
	return sanitize(string(s))
}

func (a *app) machineShow() *cobra.Command {
	return &cobra.Command{
		Use:   "show MACHINE",
		Short: "Show a machine's identity, conflicts and suggested actions",
		Long: `Show a machine's identity, conflicts and suggested actions. For an imported machine
that has not registered, shows the imported data; use any name that "muster machine ls"
shows for it.`,
		Example: `  muster machine show 52:54:00:77:00:66
  muster machine show 019add0c`,
		Args: exactArgs("MACHINE"),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			m, err := findMachine(c.Context(), f, args[0])
			if api.IsCode(err, api.CodeNotFound) {
				if x, is := findExpected(c.Context(), f, args[0]); is == nil {
					return a.showExpected(c, f, x)
				}
			}
			if err != nil {
				return err
			}
			return a.printResult(m, func(w io.Writer) { a.printMachine(w, m) })
		}),
	}
}

func (a *app) printMachine(w io.Writer, m api.Machine) {
	a.printFields(w,
		"machine", m.ID,
		"state", a.formatMachineState(m.State),
		"registration", m.ServerUUID,
		"conflicts with", m.Incumbent,
		"uuid", m.UUID,
		"serial", sanitize(m.Serial),
		"product", sanitize(m.Product),
		"mac", strings.Join(m.MACs, ", "),
		"source", sanitize(strings.TrimSpace(m.BootMAC+" "+m.Source)),
		"disks", sanitize(strings.Join(m.Disks, ", ")),
		"key", sanitize(m.KeyID),
		"case", m.Case,
		"reason", sanitize(m.Reason),
		"seen", a.relativeTime(&m.LastSeen),
		"conflicting machines", strings.Join(m.ConflictingMachines, ", "),
		"note", sanitize(m.Note),
	)
	for _, v := range m.Actions {
		fmt.Fprintf(w, "muster machine %s %s\n", v, m.ID)
	}
}

func (a *app) machineTransitionCmd(verb, shortHelp, example string) *cobra.Command {
	e := eventForVerb(lifecycle.Machines, verb)
	return &cobra.Command{
		Use:     verb + " MACHINE",
		Short:   shortHelp,
		Example: example,
		Args:    exactArgs("MACHINE"),
		RunE: withResolved(a, findMachine, func(c *cobra.Command, f fleet, m api.Machine) error {
			m, err := f.TransitionMachine(c.Context(), m.ID, e)
			if err != nil {
				return err
			}
			return a.printResult(m, func(w io.Writer) { fmt.Fprintf(w, "%s: %s\n", m.ID, sanitize(firstNonEmpty(m.Reason, "done"))) })
		}),
	}
}

func (a *app) printUnadoptedMachines(w io.Writer, ms []api.UnadoptedMachine) {
	if len(ms) == 0 {
		fmt.Fprintln(a.stderr, "no unadopted machines found")
		return
	}
	rows := make([][]string, len(ms))
	for i, m := range ms {
		rows[i] = []string{orDash(m.Vendor), orDash(m.Part), orDash(m.Serial), m.ServerUUID, sanitize(m.State), a.relativeTime(&m.LastSeen), sanitize(m.Next)}
	}
	printTable(w, []string{"VENDOR", "PART", "SERIAL", "UUID", "STATE", "SEEN", "NEXT"}, rows)
}
