package console

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/inventory"
)

func expectedMachinesPage(r *request) (*page, error) {
	p := r.sectionPage(r.button("machine-import").primary()).add(r.filters(
		field{Name: "search", Label: "Search", Placeholder: "Hostname, serial or MAC address"},
		field{Name: "unmatched", Label: "Status", Placeholder: "Any status", Options: []choice{{"true", "Not seen yet"}}},
	))
	expected, err := r.api.ExpectedMachines(r.ctx, api.ExpectedMachineFilter{
		Paging:    r.paging(),
		Search:    r.query("search"),
		Unmatched: r.query("unmatched") != "",
	})
	if err != nil {
		return p, err
	}
	t := newTable(
		r.emptyUnlessFiltered(empty{
			Title: "No expected machines",
			Text: "Import a list of machines before they are racked, and each gets its hostname, " +
				"labels and pool layout when it appears. It still needs approval.",
		}, "search", "unmatched"),
		"Machine", "Status", "Serial number", "MAC addresses", "Labels", "Pool", "Imported",
	)
	for _, x := range expected.Items {
		status := value{Text: "Not seen yet", Badge: display.Neutral}
		if x.ServerUUID != "" {
			status = value{Text: "Registered", Badge: display.Neutral}
		}
		name := inventory.ExpectedName(x.ExpectedRow)
		t.add(
			x.ID,
			link(name, href("/machines", cmp.Or(x.ServerUUID, x.ID))),
			status.withDetail(x.Note),
			mono(x.Serial),
			mono(strings.Join(x.MACs, "\n")),
			labelChips(x.Labels),
			text(joinNonEmpty(string(x.Pool), x.Layout)),
			at(x.ImportedAt),
		).withMenu(r.button("machine-rm-expected", "id", x.ID))
	}
	return p.add(newCard("", t.paginate(r, expected.Next))), nil
}

var expectedMachineActions = []*action{
	{
		ID:        "machine-import",
		Label:     "Import machines",
		Operation: api.OpImportMachines,
		Reason:    true,
		Build:     buildMachineImport,
	},
	{
		ID:          "machine-rm-expected",
		Label:       "Remove from the list",
		Operation:   api.OpRemoveExpected,
		Destructive: true,
		DryRun:      true,
		Build: func(r *request, d *dialog) error {
			id := r.query("id")
			found, err := r.api.ExpectedMachines(r.ctx, api.ExpectedMachineFilter{Search: id})
			if err != nil {
				return err
			}
			i := slices.IndexFunc(found.Items, func(x api.ExpectedMachine) bool { return x.ID == id })
			if i < 0 {
				return api.Problemf(api.CodeNotFound, "the machine is no longer on the list")
			}
			d.Title = "Stop expecting"
			d.Subject = inventory.ExpectedName(found.Items[i].ExpectedRow)
			d.Text = "Its hostname is released. " +
				"If the machine has already registered, its registration, node and labels are not changed."
			d.Command = command("machine", "forget", "--imported", id)
			d.Done = "Removed " + d.Subject + " from the list"
			d.Run = func(ctx context.Context) error { return r.api.RemoveExpected(ctx, id) }
			return nil
		},
	},
}

func buildMachineImport(r *request, d *dialog) error {
	d.Wide = true
	d.Submit = "Import"
	d.Text = "A machine is identified by its serial number or any of its MAC addresses. All rows are imported, or none."
	source := d.textarea(field{
		Name:     "rows",
		Label:    "Machines",
		Required: true,
		Help: "CSV with a header row, such as a NetBox export, or a JSON list. " +
			"Separate MAC addresses and labels with spaces.",
		Placeholder: "serial,macs,rack,labels,hostname,pool,layout\n8CX2P53,24:6e:96:aa:bb:01,r1,role=storage zone=b,web1,btrfs,mirror",
	})
	mappingText := d.textarea(field{
		Name:        "map",
		Label:       "Column mapping",
		Placeholder: "Asset S/N=serial\nSite=label:site",
		Help:        "Optional. One COLUMN=FIELD per line. FIELD can also be label:KEY, or - to skip the column.",
	})
	var mapping []string
	args := []string{"machine", "import", "machines.csv"}
	for line := range strings.Lines(mappingText) {
		line = strings.TrimSpace(line)
		if line != "" {
			mapping = append(mapping, line)
			args = append(args, "--map", line)
		}
	}
	d.Command = command(args...)
	columns, err := inventory.ParseColumnMap(mapping)
	if err != nil {
		return api.Invalid("map", "%v", err)
	}
	parsed := inventory.ParseTable([]byte(source), columns)
	rows, unparsed := parsed.Rows, parsed.Bad
	d.Run = func(ctx context.Context) error {
		m, err := r.api.ImportMachines(ctx, api.MachineImport{Rows: rows, Confirm: d.confirmedModules(ctx)})
		d.Done = "Imported machines: " + display.ImportSummary(m)
		return err
	}
	if strings.TrimSpace(source) == "" {
		return nil
	}

	// The preview shows the lines that cannot be parsed, or else the result of a dry run.
	preview := api.ImportedMachines{Lines: unparsed}
	if len(unparsed) == 0 {
		request := api.MachineImport{Rows: rows, DryRun: true}
		preview, err = r.api.ImportMachines(r.ctx, request)
		d.Impacts = api.ImpactsOf(err)
		if d.Impacts != nil {
			// The import would disrupt some modules, and the API returns no result until the request
			// confirms those modules. Confirm them in a second dry run, to get the preview.
			for _, i := range d.Impacts {
				request.Confirm = append(request.Confirm, i.Module)
			}
			preview, err = r.api.ImportMachines(r.ctx, request)
		}
		if err != nil {
			return err
		}
	}
	for _, text := range parsed.Notices {
		d.Preview = append(d.Preview, notice{Tone: display.Neutral, Text: sentence(text)})
	}
	d.Preview = append(d.Preview, newCard("", importTable(preview)))
	if len(unparsed) > 0 || preview.Refused() > 0 {
		d.Blocked = "Nothing can be imported until you correct the rejected lines."
	}
	return nil
}

// importTable shows the first lines of an import, starting with those that need attention.
func importTable(m api.ImportedMachines) *table {
	t := newTable(empty{Title: "The list has no rows"}, "Line", "Machine", "Result", "Details")
	lines := display.ImportedLines(m.Lines)
	for _, l := range lines[:min(len(lines), pageSize)] {
		details := slices.Clone(l.Notes)
		for _, e := range l.Errors {
			details = append(details, strings.TrimPrefix(e.Field+": "+e.Message, ": "))
		}
		for _, c := range l.Changes {
			details = append(details, c.Field+": "+cmp.Or(c.From, "(none)")+" → "+cmp.Or(c.To, "(none)"))
		}
		t.add(
			"",
			number(l.Line),
			text(l.Name),
			labelBadge(display.Import(l.Outcome)),
			text(joinNonEmpty(append(details, prefixed("matches machine ", l.ServerUUID))...)),
		)
	}
	t.Summary = fmt.Sprintf("%s, %d rejected", display.ImportSummary(m), m.Refused())
	return t
}
