package console

import (
	"bytes"
	"cmp"
	"encoding/csv"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// A machineColumn is a column of the machine list. In the CSV export it becomes one or more columns.
type machineColumn struct {
	key, title string
	sort       api.MachineSort // empty if the list cannot be sorted by this column
	secondary  bool            // omitted on a narrow screen, unless the operator chose the columns
	cell       func(m *api.MachineView) value
	// headers and fields give the column names and the values for the CSV export, which has plain
	// numbers and exact times. If they are nil, the export uses key and the cell's text.
	headers []string
	fields  func(m *api.MachineView) []string
}

const (
	columnsParam   = "columns"
	defaultColumns = "name,status,rack,address,cpus,memory,disks,placements,last_seen"
)

// machineColumns lists every column. The first is always shown.
var machineColumns = []machineColumn{
	{
		key:     "name",
		title:   "Machine",
		sort:    api.SortByName,
		cell:    machineNameCell,
		headers: []string{"name", "serial"},
		fields:  func(m *api.MachineView) []string { return []string{m.Name, m.Serial} },
	},
	{
		key:    "status",
		title:  "Status",
		sort:   api.SortByStatus,
		cell:   machineStatusCell,
		fields: func(m *api.MachineView) []string { return []string{string(m.Status)} },
	},
	{key: "rack", title: "Rack", sort: api.SortByRack, cell: func(m *api.MachineView) value { return text(m.Rack) }},
	{
		key:    "labels",
		title:  "Labels",
		cell:   func(m *api.MachineView) value { return labelChips(m.Labels) },
		fields: func(m *api.MachineView) []string { return []string{strings.Join(display.LabelPairs(m.Labels), " ")} },
	},
	{key: "address", title: "Address", secondary: true, cell: func(m *api.MachineView) value { return mono(m.Address) }},
	{key: "mac", title: "MAC address", cell: func(m *api.MachineView) value { return mono(m.MAC) }},
	{key: "bmc", title: "BMC", cell: func(m *api.MachineView) value { return mono(m.BMC) }},
	{
		key:    "power",
		title:  "Power",
		cell:   func(m *api.MachineView) value { return badge(m.Power) },
		fields: func(m *api.MachineView) []string { return []string{string(m.Power)} },
	},
	{key: "model", title: "Model", cell: func(m *api.MachineView) value { return text(machineModel(*m)) }},
	{
		key:     "image",
		title:   "Image",
		cell:    machineImageCell,
		headers: []string{"running_image", "assigned_image"},
		fields:  func(m *api.MachineView) []string { return []string{m.RunningImage, m.Image} },
	},
	{key: "os", title: "OS", cell: func(m *api.MachineView) value { return text(m.OS) }},
	{key: "kernel", title: "Kernel", cell: func(m *api.MachineView) value { return text(m.Kernel) }},
	{
		key:   "security_updates",
		title: "Security updates",
		cell: func(m *api.MachineView) value {
			if m.SecurityUpdates == nil {
				return value{}
			}
			return number(*m.SecurityUpdates)
		},
	},
	{key: "reboot_needed", title: "Reboot", cell: func(m *api.MachineView) value { return rebootBadge(m.NeedsReboot) }},
	{
		key:     "load",
		title:   "Load",
		cell:    machineLoadCell,
		headers: []string{"cpu_percent", "memory_percent", "load1"},
		fields: func(m *api.MachineView) []string {
			if l := m.Load; l != nil {
				return []string{strconv.Itoa(l.CPUPercent), strconv.Itoa(l.Memory.Percent()), fmt.Sprintf("%.2f", l.Load1)}
			}
			return make([]string, 3)
		},
	},
	{
		key:       "cpus",
		title:     "CPUs",
		sort:      api.SortByCPUs,
		secondary: true,
		cell:      func(m *api.MachineView) value { return text(unlessZero(m.CPUs)) },
	},
	{
		key:       "memory",
		title:     "Memory",
		sort:      api.SortByMemory,
		secondary: true,
		headers:   []string{"memory_mib"},
		cell: func(m *api.MachineView) value {
			if m.MemoryMiB == 0 {
				return value{}
			}
			return text(formatMebibytes(m.MemoryMiB))
		},
		fields: func(m *api.MachineView) []string { return []string{unlessZero(m.MemoryMiB)} },
	},
	{
		key:       "disks",
		title:     "Disks",
		secondary: true,
		headers:   []string{"disks", "disk_bytes"},
		cell: func(m *api.MachineView) value {
			if m.DiskCount == 0 {
				return value{}
			}
			return text(display.Size(m.DiskBytes)).withDetail(api.Count(m.DiskCount, "disk"))
		},
		fields: func(m *api.MachineView) []string { return []string{unlessZero(m.DiskCount), unlessZero(m.DiskBytes)} },
	},
	{
		key:     "placements",
		title:   "Placements",
		headers: []string{"placements", "healthy_placements"},
		cell: func(m *api.MachineView) value {
			if m.Placements == 0 {
				return value{}
			}
			return textf("%d of %d healthy", m.HealthyPlacements, m.Placements)
		},
		fields: func(m *api.MachineView) []string {
			return []string{strconv.Itoa(m.Placements), strconv.Itoa(m.HealthyPlacements)}
		},
	},
	{
		key:    "note",
		title:  "Note",
		cell:   func(m *api.MachineView) value { return textf("%.200s", m.Note) },
		fields: func(m *api.MachineView) []string { return []string{m.Note} },
	},
	{
		key:       "last_seen",
		title:     "Last seen",
		sort:      api.SortByLastSeen,
		secondary: true,
		cell:      func(m *api.MachineView) value { return at(m.LastSeen) },
		fields: func(m *api.MachineView) []string {
			if m.LastSeen.IsZero() {
				return []string{""}
			}
			return []string{m.LastSeen.UTC().Format(time.RFC3339)}
		},
	},
}

func machineNameCell(m *api.MachineView) value {
	name := link(m.Name, href("/machines", m.ID)).withDetail(m.Product)
	if m.Serial != m.Name {
		name.Detail = cmp.Or(m.Serial, m.Product)
	}
	return name
}

func machineStatusCell(m *api.MachineView) value {
	status := machineStatus(*m)
	if a := m.Attention; a != nil && !display.StatusShows(*m, a.Kind) {
		status.Warning, status.WarningTone = stateLabel(a.Kind), display.Attention(a.Kind)
	}
	return status
}

func machineImageCell(m *api.MachineView) value {
	v := imageNameLink(cmp.Or(m.RunningImage, m.Image))
	if m.Image != v.Text { // the machine is assigned another image than the one that it runs
		v.Detail = prefixed("next boot: ", m.Image)
	}
	return v
}

func machineLoadCell(m *api.MachineView) value {
	if m.Load == nil {
		return value{}
	}
	return textf("%d%% CPU", m.Load.CPUPercent).withDetail(fmt.Sprintf("%d%% memory", m.Load.Memory.Percent()))
}

// unlessZero formats n, or returns "" for zero, which stands for an unknown value.
func unlessZero[N ~int | ~int64](n N) string {
	if n == 0 {
		return ""
	}
	return number(n).Text
}

// selectColumns returns the columns in a comma-separated list of keys, or the default columns if the
// list is empty. It always includes the machine's name, and ignores unknown keys.
func selectColumns(keys string) (selected []machineColumn) {
	named := strings.Split(cmp.Or(keys, defaultColumns), ",")
	for i, c := range machineColumns {
		if i == 0 || slices.Contains(named, c.key) {
			c.secondary = c.secondary && keys == ""
			selected = append(selected, c)
		}
	}
	return selected
}

// columnPicker returns the checkboxes that choose the columns.
func columnPicker(selected []machineColumn) *field {
	f := &field{Name: columnsParam, Label: "Columns", Value: machineColumns[0].key}
	for _, c := range machineColumns[1:] {
		f.Options = append(f.Options, choice{c.key, c.title})
	}
	for _, c := range selected {
		f.Selected = append(f.Selected, c.key)
	}
	return f
}

// machineTable returns a table of one page of machines.
func machineTable(r *request, found api.MachineViewPage, columns []machineColumn, ifEmpty empty) *table {
	t := newTable(ifEmpty).paginate(r, found.Next)
	for _, c := range columns {
		t.Columns = append(t.Columns, column{Title: c.title, Secondary: c.secondary})
	}
	if found.Total > 0 {
		count := fmt.Sprintf("%d of %s", len(found.Items), api.Count(found.Total, "machine"))
		t.Summary = joinNonEmpty(count, r.stalenessNote(found.AsOf))
	}
	for _, m := range found.Items {
		var cells []value
		for _, c := range columns {
			cells = append(cells, c.cell(&m))
		}
		t.add(m.ID, cells...).withMenu(machineRowMenu(r, m)...)
	}
	return t
}

const machineExportPath = "/machines.csv"

// serveMachineExport sends a CSV file of every machine that the list's filter selects.
func serveMachineExport(r *request) {
	columns := selectColumns(r.query(columnsParam))
	// The file is built in memory first, so that a failure cannot leave the browser with a truncated
	// file that looks complete.
	var file bytes.Buffer
	out := csv.NewWriter(&file)
	var header []string
	for _, c := range columns {
		if c.headers != nil {
			header = append(header, c.headers...)
		} else {
			header = append(header, c.key)
		}
	}
	out.Write(header) // writing to memory cannot fail
	for m, err := range eachMachine(r, machineViewFilter(r)) {
		if err != nil {
			r.writeError(err)
			return
		}
		out.Write(machineRecord(&m.MachineView, columns))
	}
	out.Flush()
	r.w.Header().Set("Content-Type", "text/csv; charset=utf-8")
	r.w.Header().Set("Content-Disposition", `attachment; filename="machines.csv"`)
	limitWrite(r.w)
	r.w.Write(file.Bytes())
}

// machineRecord returns a machine's row of the CSV export.
func machineRecord(m *api.MachineView, columns []machineColumn) (record []string) {
	for _, c := range columns {
		if c.fields != nil {
			record = append(record, c.fields(m)...)
		} else {
			record = append(record, c.cell(m).Text)
		}
	}
	for i := range record {
		record[i] = display.SpreadsheetText(record[i])
	}
	return record
}
