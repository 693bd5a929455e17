package machinecmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

// allNames is the value of --difference and --foreign that stands for every difference, or for every
// workload that muster does not manage.
const allNames = "all"

func machineAcknowledge(a *cmdutil.App) *cobra.Command {
	var conditions, differences, foreign []string
	var cancel bool
	c := &cobra.Command{
		Use:   "acknowledge MACHINE...",
		Short: "Acknowledge a machine's conditions, differences or foreign workloads",
		Long: `Acknowledge one kind of finding on a machine. Without a flag, that is all its conditions,
and nothing else.

--condition names a fault that "muster machine conditions" lists. The node then gets new
placements again. A one-time event, such as a memory error, ends with this. A lasting state,
such as a hot sensor, stays listed until it is repaired. Either is raised again if it gets
worse, or happens again.

--difference names a property that "muster machine compare" shows, and records that its
present value is deliberate. It leaves the status until the value changes. Acknowledging a
lower count also ends the condition of a part that has disappeared.

--foreign names a virtual machine or container that muster does not manage, as "muster machine
show" lists it, and accepts that it may be lost. A factory reset is refused until you do.`,
		Example: `  muster machine acknowledge web1 --reason "DIMM replaced"
  muster machine acknowledge web1 --condition memory/retired
  muster machine acknowledge r2-n07 --difference DIMMs --reason "ordered with less memory"
  muster machine acknowledge --selector role=storage --difference all
  muster machine acknowledge r2-n07 --difference DIMMs --cancel
  muster machine acknowledge web1 --foreign old-mail`,
		Annotations: trait.Set(trait.Destructive),
		RunE: cmdutil.WithResolved(a, find.Registration, func(c *cobra.Command, f cmdutil.Fleet, r api.Registration) error {
			ack := acknowledgment{a, c, f, r}
			switch {
			case len(differences) > 0:
				return ack.differences(differences, cancel)
			case len(foreign) > 0:
				return ack.foreign(foreign)
			case len(conditions) == 0:
				defer ack.noteOtherKinds()
			}
			return ack.conditions(conditions)
		}),
	}
	cmdutil.ListVar(c.Flags(), &conditions, "condition", "name of a condition, as muster machine conditions MACHINE shows it")
	c.Flags().StringArrayVar(&differences, "difference", nil, `property that differs, such as DIMMs, or "all" (repeatable)`)
	c.Flags().StringArrayVar(&foreign, "foreign", nil, `name of a foreign workload whose loss you accept, or "all" (repeatable)`)
	c.Flags().BoolVar(&cancel, "cancel", false, "with --difference: withdraw an earlier acknowledgment")
	cmdutil.FlagExcludes(c, "condition", "difference", "foreign")
	cmdutil.FlagExcludes(c, "difference", "foreign")
	cmdutil.FlagRequires(c, "cancel", "difference")
	cmdutil.OptionalReason(c)
	return cmdutil.SuggestEverywhere(c, "accept", "dismiss")
}

// An acknowledgment is a run of "machine acknowledge" for one machine. Conditions, differences and
// foreign workloads each have their own method, because each has its own request and permission.
type acknowledgment struct {
	a       *cmdutil.App
	c       *cobra.Command
	f       cmdutil.Fleet
	machine api.Registration
}

// argument returns the machine's name for use in a command line that is suggested to the operator.
func (ack acknowledgment) argument() string {
	return find.Argument(ack.c.Context(), ack.f, ack.machine)
}

// conditions acknowledges the machine's hardware conditions with the given names, or all its
// unacknowledged conditions if names is empty.
func (ack acknowledgment) conditions(names []string) error {
	m, err := ack.f.MachineConditions(ack.c.Context(), ack.machine.ServerUUID)
	if err != nil {
		return err
	}
	machine := cmdutil.MachineRef(ack.machine)
	request := api.AcknowledgeRequest{Conditions: names}
	if len(names) == 0 {
		request.Conditions = m.Unacknowledged()
	}
	if len(request.Conditions) == 0 {
		return ack.a.PrintResultf(m, "machine %s has nothing to acknowledge among its conditions", machine)
	}
	var messages []string
	for _, c := range m.Conditions {
		if slices.Contains(request.Conditions, c.Name()) {
			messages = append(messages, string(c.Severity)+": "+c.Message)
		}
	}
	what := api.Count(len(request.Conditions), "condition") + " of machine " + machine
	change := cmdutil.Change{Action: "acknowledge " + what, Warning: strings.Join(messages, "; "), CheckFirst: true}
	m, err = cmdutil.Perform(ack.a, ack.c, &change, func(ctx context.Context) (api.MachineConditions, error) {
		return ack.f.AcknowledgeConditions(ctx, ack.machine.ServerUUID, request)
	})
	if err != nil {
		return err
	}
	return ack.a.PrintResultf(m, "acknowledged %s", what)
}

// noteOtherKinds prints the machine's unacknowledged differences and foreign workloads, which
// acknowledging its conditions does not cover. The note is only advice, so errors are ignored.
func (ack acknowledgment) noteOtherKinds() {
	if ack.a.Structured() {
		return
	}
	note := func(names []string, noun, flag string) {
		if len(names) > 0 {
			fmt.Fprintf(ack.a.Stderr, "this does not cover %s (%s); to acknowledge one: muster machine acknowledge %s %s NAME\n",
				api.Count(len(names), noun), display.Clean(api.ListSome(names)), ack.argument(), flag)
		}
	}
	var differences, foreign []string
	m, _ := ack.f.CompareMachine(ack.c.Context(), ack.machine.ServerUUID)
	for _, p := range m.Properties {
		if p.Verdict == api.ComparedDiffers {
			differences = append(differences, p.Property)
		}
	}
	note(differences, "difference", "--difference")
	node, _ := ack.node()
	for _, w := range node.UnacknowledgedForeign() {
		foreign = append(foreign, w.Name)
	}
	note(foreign, "foreign workload", "--foreign")
}

// differences accepts the present values of the named properties, in which the machine differs from
// others of its model. With cancel, it withdraws an earlier acceptance instead.
func (ack acknowledgment) differences(properties []string, cancel bool) error {
	m, err := ack.f.CompareMachine(ack.c.Context(), ack.machine.ServerUUID)
	if err != nil {
		return err
	}
	// "all" selects the properties with this result of the comparison: those that differ or, with
	// --cancel, those whose difference has been accepted.
	verdictOfAll := api.ComparedDiffers
	action, result := "acknowledge ", "acknowledged"
	if cancel {
		verdictOfAll = api.ComparedAccepted
		action, result = "withdraw the acknowledgment of ", "no longer acknowledged"
	}

	var names, lines []string
	request := api.AcceptanceChange{Accept: map[string]string{}}
	for _, p := range m.Properties {
		isImplied := p.Verdict == verdictOfAll && slices.Contains(properties, allNames)
		if isImplied || slices.Contains(properties, p.Property) {
			names = append(names, p.Property)
			request.Accept[p.Property] = p.Value
			lines = append(lines, fmt.Sprintf("%s: %s: %s (%s)", m.Name, p.Property, p.Value, result))
		}
	}
	for _, name := range properties {
		if name != allNames && !slices.Contains(names, name) {
			err := api.Problemf(api.CodeNotFound, "machine %s has no property %q", m.Name, name)
			return cmdutil.WithHint(err, "muster machine compare "+ack.argument())
		}
	}
	if cancel {
		request = api.AcceptanceChange{Withdraw: names}
	}
	if len(names) == 0 {
		return ack.a.PrintResultf(request, "%s: nothing to change", m.Name)
	}

	change := cmdutil.Change{Action: action + "the difference of machine " + m.Name + " in " + api.ListSome(names), Harmless: true}
	send := func(ctx context.Context) error { return ack.f.AcceptDifferences(ctx, ack.machine.ServerUUID, request) }
	if err := ack.a.Send(ack.c, change, send); err != nil {
		return err
	}
	return ack.a.PrintResult(request, func(w io.Writer) {
		for _, line := range lines {
			fmt.Fprintln(w, display.Clean(line))
		}
	})
}

// node returns the machine's node, or the zero value if it has none.
func (ack acknowledgment) node() (api.NodeDetail, error) {
	m, err := ack.f.MachineView(ack.c.Context(), ack.machine.ServerUUID)
	if err != nil {
		return api.NodeDetail{}, err
	}
	if m.NodeID == "" {
		return api.NodeDetail{}, nil
	}
	return ack.f.Node(ack.c.Context(), m.NodeID)
}

// foreign records that the named workloads, which run on the machine but which muster does not manage,
// may be lost.
func (ack acknowledgment) foreign(names []string) error {
	d, err := ack.node()
	if err != nil {
		return err
	}
	machine := cmdutil.MachineRef(ack.machine)
	for _, name := range names {
		if name != allNames && !slices.ContainsFunc(d.Foreign, func(w api.ForeignWorkload) bool { return w.Name == name }) {
			err := api.Problemf(api.CodeNotFound, "machine %s runs no foreign workload named %q", machine, name)
			return cmdutil.WithHint(err, "muster machine show "+ack.argument())
		}
	}
	var request api.AcknowledgeForeignRequest
	var titles []string
	for _, w := range d.UnacknowledgedForeign() {
		if slices.Contains(names, allNames) || slices.Contains(names, w.Name) {
			request.Workloads = append(request.Workloads, w)
			titles = append(titles, w.Kind+" "+w.Name)
		}
	}
	if len(titles) == 0 {
		return ack.a.PrintResultf(d, "machine %s has nothing to acknowledge among its foreign workloads", machine)
	}
	what := fmt.Sprintf("that %s on %s may be lost: %s", api.Count(len(titles), "foreign workload"), d.Name(), strings.Join(titles, ", "))
	// No prompt is needed. The workloads are not lost until a factory reset, which has its own prompt.
	change := cmdutil.Change{Action: "acknowledge " + what, Harmless: true}
	d, err = cmdutil.Perform(ack.a, ack.c, &change, func(ctx context.Context) (api.NodeDetail, error) {
		return ack.f.AcknowledgeForeign(ctx, d.ID, request)
	})
	if err != nil {
		return err
	}
	return ack.a.PrintResultf(d, "acknowledged %s", what)
}
