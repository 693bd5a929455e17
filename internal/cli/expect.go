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
)

func (a *app) machineImport() *cobra.Command {
	var dryRun bool
	c := &cobra.Command{
		Use:   "import FILE",
		Short: "Write down machines before they are racked, from a table",
		Long: `Write down machines before anybody has seen them, from a table ("-": standard
input): CSV whose first line names the columns, in any order, as a spreadsheet saves
it, or JSON, a list of objects with the same fields.

  serial,macs,rack,labels,hostname,pool,layout
  8CX2P53,24:6E:96:aa:bb:01 24:6E:96:aa:bb:02,r1,role=storage zone=b,web1,btrfs,mirror
  8CX2P54,246e.96aa.bb11,r2,,web2,,

A machine is known by its serial number or any of its MAC addresses, in any
spelling; several, and several labels, are separated by blanks. Placeholders such
as "To be filled by O.E.M." are refused: they are on many machines.

When the machine comes, by whatever door, its registration is found to be the one of
that line. Nothing is trusted for that: it is approved as any other. Its plan of setup
then proposes the hostname, pool and layout of the line, the hostname is given to no
other machine, and its node has the labels, and rack as a label, from the first moment.
One that comes with, in part, what was written down of another shows a case
(muster machine ls).

All lines are taken in, or none. The same table again changes nothing; a line that
says something else changes what was written down, and of a machine that has come
only the labels. --dry-run says what would come of each line.`,
		Example: `  muster machine import machines.csv --dry-run
  muster machine import machines.csv
  muster machine ls --state expected`,
		Args: names("FILE"),
		RunE: a.with(func(c *cobra.Command, f fleet, args []string) error {
			name, text, err := a.readInput(args[0], api.MaxImportBytes)
			if err != nil {
				return err
			}
			rows, bad := inventory.ParseTable(text)
			if len(bad) > 0 {
				return a.badTable(name, bad)
			}
			m, err := f.ImportMachines(c.Context(), api.MachineImport{Rows: rows, DryRun: dryRun})
			if err != nil {
				return err
			}
			if err := a.show(m, func(w io.Writer) { a.drawImport(w, m) }); err != nil {
				return err
			}
			if n := m.Refused(); n > 0 {
				return fmt.Errorf("%d of %s would be refused, and then nothing is imported", n, api.Count(len(m.Lines), "line"))
			}
			return nil
		}),
	}
	c.Flags().BoolVar(&dryRun, "dry-run", false, "say what would come of each line, and change nothing")
	return c
}

// badTable says what cannot be read, line by line.
func (a *app) badTable(name string, bad []api.ImportedLine) error {
	p := api.Problemf(api.CodeInvalid, "nothing was imported: %s cannot be read", name)
	for _, l := range bad {
		for _, e := range l.Errors {
			p.Errors = append(p.Errors, api.FieldError{Field: strings.TrimSuffix(fmt.Sprintf("line %d, %s", l.Line, e.Field), ", "), Message: e.Message})
		}
	}
	return p
}

var importWords = map[api.ImportOutcome]string{
	api.ImportAdds: "new", api.ImportChanges: "changed", api.ImportSame: "as before", api.ImportRefused: "refused",
}

func (a *app) drawImport(w io.Writer, m api.ImportedMachines) {
	count := map[api.ImportOutcome]int{}
	var rows [][]string
	for _, l := range m.Lines {
		count[l.Outcome]++
		var what []string
		for _, ch := range l.Changes {
			what = append(what, fmt.Sprintf("%s: %s -> %s", ch.Field, dash(ch.From), dash(ch.To)))
		}
		for _, e := range l.Errors {
			what = append(what, e.Field+": "+e.Message)
		}
		if l.ServerUUID != "" {
			what = append(what, "it is machine "+l.ServerUUID)
		}
		word := importWords[l.Outcome]
		if l.Outcome == api.ImportRefused {
			word = a.paint(red, word)
		}
		rows = append(rows, []string{fmt.Sprint(l.Line), said(l.Name), word, said(strings.Join(what, "; "))})
	}
	grid(w, []string{"LINE", "MACHINE", "OUTCOME", "WHAT"}, rows)
	sum := fmt.Sprintf("%d new, %d changed, %d as before", count[api.ImportAdds], count[api.ImportChanges], count[api.ImportSame])
	if m.DryRun {
		sum += fmt.Sprintf(", %d refused; dry run: nothing was changed", count[api.ImportRefused])
	}
	fmt.Fprintln(a.stderr, sum)
}

func (a *app) machineUnexpect() *cobra.Command {
	return &cobra.Command{
		Use:   "unexpect NAME",
		Short: "Forget a machine that was imported",
		Long: `Forget a machine that was imported, by its hostname, serial number, one of its MAC
addresses or its id. Its hostname is free again. If the machine has come, it stays
what it is, and so do its node and labels.`,
		Example: `  muster machine unexpect web1`,
		Args:    names("NAME"),
		RunE: on(a, expected, func(c *cobra.Command, f fleet, x api.ExpectedMachine) error {
			if err := f.RemoveExpected(c.Context(), x.ID); err != nil {
				return err
			}
			return a.show(x, func(w io.Writer) {
				fmt.Fprintf(w, "%s is not expected any more\n", said(inventory.ExpectedName(x.ExpectedRow)))
			})
		}),
	}
}

// expected finds the imported machine that ref names.
func expected(ctx context.Context, f api.Fleet, ref string) (api.ExpectedMachine, error) {
	xs, err := f.ExpectedMachines(ctx)
	if err != nil {
		return api.ExpectedMachine{}, err
	}
	ref = strings.TrimSpace(ref)
	mac, _ := api.ParseMAC(ref)
	for _, x := range xs {
		if x.ID == ref || x.Hostname != "" && x.Hostname == inventory.Hostname(ref) || x.Serial != "" && strings.EqualFold(x.Serial, ref) || slices.Contains(x.MACs, mac) {
			return x, nil
		}
	}
	return api.ExpectedMachine{}, &hinted{
		err:  api.Problemf(api.CodeNotFound, "no machine was imported with hostname, serial number, MAC address or id %q", ref),
		hint: "muster machine ls --state expected shows them",
	}
}

func (a *app) drawExpected(w io.Writer, xs []api.ExpectedMachine, titles map[string]string) {
	if len(xs) == 0 {
		fmt.Fprintln(a.stderr, "no machine was imported: muster machine import --help")
		return
	}
	rows := make([][]string, len(xs))
	for i, x := range xs {
		rows[i] = []string{said(inventory.ExpectedName(x.ExpectedRow)), dash(x.Serial), dash(strings.Join(x.MACs, " ")), dash(inventory.LabelText(x.Labels)),
			dash(strings.TrimSpace(string(x.Pool) + " " + x.Layout)), dash(a.whatCame(x, titles)), a.ago(&x.ImportedAt)}
	}
	grid(w, []string{"EXPECTED", "SERIAL", "MAC", "LABELS", "POOL", "SEEN", "IMPORTED"}, rows)
}

// showExpected shows a machine that was imported: as it is, if it has come.
func (a *app) showExpected(c *cobra.Command, f fleet, x api.ExpectedMachine) error {
	if x.ServerUUID != "" {
		if m, err := hardware(c.Context(), f, x.ServerUUID); err == nil {
			return a.show(m, func(w io.Writer) { a.drawMachine(w, m) })
		}
	}
	return a.show(x, func(w io.Writer) {
		a.fields(w, "expected", x.ID, "state", string(stateExpected), "host", said(x.Hostname), "serial", said(x.Serial), "mac", said(strings.Join(x.MACs, ", ")),
			"labels", said(inventory.LabelText(x.Labels)), "pool", said(strings.TrimSpace(string(x.Pool)+" "+x.Layout)),
			"seen", first(a.whatCame(x, a.machineTitles(c.Context(), f)), "never"), "imported", a.ago(&x.ImportedAt)+" by "+said(x.ImportedBy))
	})
}

// machineTitles are what people call machines by, by their UUIDs.
func (a *app) machineTitles(ctx context.Context, f fleet) map[string]string {
	rs, err := allRegistrations(ctx, f, "")
	titles := map[string]string{}
	for _, r := range rs {
		if name := first(r.Hostname, r.Serial); err == nil && name != "" {
			titles[r.ServerUUID] = name
		}
	}
	return titles
}

// whatCame says what was seen of an imported machine.
func (a *app) whatCame(x api.ExpectedMachine, titles map[string]string) string {
	var parts []string
	if x.ServerUUID != "" {
		what := fmt.Sprintf("machine %s, %s", said(first(titles[x.ServerUUID], x.Serial, x.ServerUUID)), x.State)
		if x.NodeID != "" {
			what += ", node " + api.ShortID(x.NodeID)
		}
		parts = append(parts, what+", "+a.ago(x.MatchedAt))
	}
	if x.Note != "" {
		parts = append(parts, said(x.Note))
	}
	return strings.Join(parts, "; ")
}
