package machinecmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/inventory"
)

func machineImport(a *cmdutil.App) *cobra.Command {
	var mapping []string
	c := &cobra.Command{
		Use:   "import FILE",
		Short: "Import expected machines from a CSV or JSON file",
		Long: `Import machines before they are racked. FILE ("-" for standard input) is either CSV
with a header row, in any column order, or a JSON list of objects with the same fields.

  serial,macs,rack,labels,hostname,pool,layout
  8CX2P53,24:6E:96:aa:bb:01 24:6E:96:aa:bb:02,r1,role=storage zone=b,web1,btrfs,mirror
  8CX2P54,246e.96aa.bb11,r2,,web2,,

A machine is identified by its serial number or any of its MAC addresses, in any
common format. Separate multiple MAC addresses or labels with spaces. Placeholders
such as "To be filled by O.E.M." are rejected because they are not unique.

A NetBox export of devices needs no changes. For other tables, --map assigns a column
to a field, to a label (label:KEY) or to nothing (-). Empty and unknown columns are
skipped, unless a name looks like a misspelled field. The rack "Rack 12" becomes the
label rack=Rack-12, and the hostname web1.example.com becomes web1.

When a machine registers, by any method, it is matched to its row. A match grants no
trust: the machine still needs approval. Its setup plan defaults to the row's
hostname, pool and layout, and the hostname is reserved for it. Its node starts with
the row's labels, including rack. A machine that only partly matches a row is flagged
in "muster machine ls".

The import is atomic, and importing the same file again changes nothing. A changed
row updates the expected machine; once the machine has registered, only its labels
are updated. Use --dry-run to preview the result of each row.`,
		Example: `  muster machine import machines.csv --dry-run
  muster machine import machines.csv
  muster machine import assets.csv --map "Asset S/N=serial" --map Site=label:site
  muster machine ls --imported`,
		Annotations: trait.Set(trait.ImpactChecked | trait.Disruptive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			columns, err := inventory.ParseColumnMap(mapping)
			if err != nil {
				return cmdutil.Usagef("--map: %v", err)
			}
			name, text, err := a.ReadInput(args[0], api.MaxImportBytes)
			if err != nil {
				return err
			}
			table := inventory.ParseTable(text, columns)
			for _, notice := range table.Notices {
				fmt.Fprintln(a.Stderr, display.Clean(notice))
			}
			if len(table.Bad) > 0 {
				return importParseError(name, table.Bad)
			}

			req := api.MachineImport{Rows: table.Rows, DryRun: a.Flags.DryRun}
			m, err := f.ImportMachines(c.Context(), req)
			// Changed labels can affect modules. The control plane then refuses the import until the user
			// has confirmed that impact.
			if impacts := api.ImpactsOf(err); len(impacts) > 0 {
				change := cmdutil.Change{Action: "import " + name, Gated: impacts}
				change.Request = func(ctx context.Context) error {
					return cmdutil.ErrorOf(f.ImportMachines(ctx, api.MachineImport{Rows: table.Rows}))
				}
				if req.Confirm, err = a.ConfirmKnownImpacts(c, change); err != nil {
					return err
				}
				m, err = f.ImportMachines(c.Context(), req)
			}
			if err != nil {
				return err
			}
			if err := a.PrintResult(m, func(w io.Writer) { printImport(a, w, m) }); err != nil {
				return err
			}
			if n := m.Refused(); n > 0 {
				return fmt.Errorf("%d of %s would be rejected, so nothing would be imported", n, api.Count(len(m.Lines), "line"))
			}
			return nil
		}),
	}
	c.Flags().StringArrayVar(&mapping, "map", nil, "assign a CSV column to a field, as `COLUMN=FIELD` (repeatable)")
	return a.CompleteWith(c, cmdutil.Files("csv", "json"), "FILE")
}

// importParseError returns an error that lists every row that could not be parsed.
func importParseError(name string, bad []api.ImportedLine) error {
	p := api.Problemf(api.CodeInvalid, "nothing was imported: cannot parse %s", name)
	for _, l := range bad {
		for _, e := range l.Errors {
			place := strings.TrimSuffix(fmt.Sprintf("line %d, %s", l.Line, e.Field), ", ") // e.Field may be empty
			p.Errors = append(p.Errors, api.FieldError{Field: place, Message: e.Message})
		}
	}
	return p
}

func printImport(a *cmdutil.App, w io.Writer, m api.ImportedMachines) {
	var rows [][]any
	for _, l := range m.Lines {
		details := slices.Clone(l.Notes)
		for _, ch := range l.Changes {
			details = append(details, fmt.Sprintf("%s: %s -> %s", ch.Field, cmdutil.OrDash(ch.From), cmdutil.OrDash(ch.To)))
		}
		for _, e := range l.Errors {
			details = append(details, e.Field+": "+e.Message)
		}
		if l.ServerUUID != "" {
			details = append(details, "matches machine "+l.ServerUUID)
		}
		rows = append(rows, []any{l.Line, l.Name, display.Import(l.Outcome), cmdutil.Plain(strings.Join(details, "; "))})
	}
	a.PrintTable(w, []string{"LINE", "MACHINE", "OUTCOME", "DETAILS"}, rows)
	summary := display.ImportSummary(m)
	if m.DryRun {
		summary += fmt.Sprintf(", %d rejected; dry run: nothing was changed", m.Refused())
	}
	fmt.Fprintln(a.Stderr, summary)
}

// printExpected prints the machines that were added with "muster machine import".
// titles maps the UUIDs of registered machines to their names.
func printExpected(a *cmdutil.App, xs []api.ExpectedMachine, titles map[string]string) error {
	return cmdutil.List[api.ExpectedMachine]{
		Columns: []string{"EXPECTED", "SERIAL", "MAC", "LABELS", "POOL", "IMPORTED", "SEEN"},
		Row: func(x api.ExpectedMachine) []any {
			return []any{inventory.ExpectedName(x.ExpectedRow), x.Serial, strings.Join(x.MACs, " "), inventory.LabelText(x.Labels),
				strings.TrimSpace(string(x.Pool) + " " + x.Layout), x.ImportedAt, describeExpectedMatch(a, x, titles)}
		},
		Name:  func(x api.ExpectedMachine) string { return x.ID },
		Empty: "no imported machines found; see muster machine import --help",
	}.Print(a, xs)
}

// describeExpectedMatch describes the registration, or the boot request seen by a
// booter, that matches an imported machine.
func describeExpectedMatch(a *cmdutil.App, x api.ExpectedMachine, titles map[string]string) string {
	var parts []string
	if x.ServerUUID != "" {
		name := display.Clean(cmp.Or(titles[x.ServerUUID], x.Serial, x.ServerUUID))
		parts = append(parts, fmt.Sprintf("machine %s, %s, %s", name, x.State, a.RelativeTime(x.MatchedAt)))
	}
	if x.Note != "" {
		parts = append(parts, display.Clean(x.Note))
	}
	return strings.Join(parts, "; ")
}
