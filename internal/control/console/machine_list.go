package console

import (
	"cmp"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// rackPageSize is the number of machines on a page of the rack view. It keeps the page below 100 kB.
const rackPageSize = 480

// machineViewFilter returns the filter in the URL of the machine list.
func machineViewFilter(r *request) api.MachineViewFilter {
	return api.MachineViewFilter{
		Search:         r.query("search"),
		Status:         api.MachineStatus(r.query("status")),
		Selector:       r.query("selector"),
		NeedsAttention: r.query("attention") != "",
	}
}

func machinesPage(r *request) (*page, error) {
	racks := r.query("view") == "racks"
	sort := cmp.Or(r.query("sort"), string(api.SortByName))
	f := machineViewFilter(r)
	f.Sort = api.MachineSort(strings.TrimPrefix(sort, "-"))
	f.Descending = strings.HasPrefix(sort, "-")
	f.After = r.query(cursorParam)
	f.Limit = r.pageLimit()
	if racks {
		f.Sort = api.SortByRack
		f.Descending = false
		f.Limit = rackPageSize
	}
	found, err := r.api.MachineViews(r.ctx, f)

	// The heading and the filters are shown even after an error, so that the operator can correct a filter.
	export := downloadButton("Export CSV", machineExportPath+prefixed("?", r.URL.Query().Encode())).
		disabledIf(found.Total == 0, "The list is empty.")
	p := r.sectionPage(export, linkButton("Add machines", "/enrollment"))
	columns := selectColumns(r.query(columnsParam))
	form := machineFilters(r, found.Counts, racks)
	if !racks {
		form.Columns = columnPicker(columns)
	}
	p.add(form)
	if err != nil {
		return p, err
	}

	p.add(reinstallHint(f.Search)...)
	t := machineTable(r, found, columns, r.emptyUnlessFiltered(noMachines(), "search", "status", "selector", "attention"))
	if racks && len(found.Items) > 0 {
		return p.add(newRackView(found.Items, t)), nil
	}
	sortKeys := map[string]string{}
	for _, c := range columns {
		if c.sort != "" {
			sortKeys[c.title] = string(c.sort)
		}
	}
	t.sortable(r, sort, sortKeys)
	t.Bulk = []button{
		r.button("approve-setup"),
		r.button("node-drain"),
		r.button("node-cordon"),
		r.button("node-resume"),
		r.button("node-reboot"),
		r.button("node-patch"),
		r.button("burn-in-start"),
		r.button("node-label"),
		r.button("machine-removal").labeled("Remove"),
	}
	return p.add(newCard("", t)), nil
}

func noMachines() empty {
	return empty{
		Title:   "No machines yet",
		Text:    "A machine appears here when it boots from the network or its agent enrolls.",
		Buttons: []button{linkButton("Add machines", "/enrollment").primary()},
	}
}

// machineFilter is the search field that narrows a list, such as that of disks, to one machine.
var machineFilter = field{Name: "machine", Label: "Machine", Placeholder: "Machine name or serial number"}

func machineFilters(r *request, counts map[string]int, racks bool) filters {
	var statuses []choice
	for _, s := range api.MachineStatuses {
		if n := counts[string(s)]; n > 0 || r.query("status") == string(s) {
			statuses = append(statuses, choice{string(s), fmt.Sprintf("%s (%d)", stateLabel(s), n)})
		}
	}
	f := r.filters(
		field{Name: "search", Label: "Search", Placeholder: "Name, serial, address, note"},
		field{Name: "selector", Label: "Labels", Placeholder: "Labels, such as rack=r1"},
		field{Name: "status", Label: "Status", Placeholder: "Any status", Options: statuses, Kind: "select"},
		field{
			Name:        "attention",
			Label:       "Attention",
			Placeholder: "All machines",
			Options:     []choice{{"true", "Needs attention"}},
		},
	)
	f.Views = []tab{{"List", r.changeQuery("view", ""), !racks}, {"Racks", r.changeQuery("view", "racks"), racks}}
	return f
}

// A rackView shows machines in one column per rack, colored by status.
type rackView struct {
	Racks []rack
	Pager *table // the same machines as a table, of which only the paging controls are shown
}

func (rackView) template() string { return "racks" }

type rack struct {
	Name  string
	Units []rackUnit
}

type rackUnit struct {
	ID, Name, Status string
	Tone             display.Severity
}

// newRackView groups machines, which must be sorted by rack.
func newRackView(machines []api.MachineView, pager *table) rackView {
	v := rackView{Pager: pager}
	for i, m := range machines {
		if i == 0 || m.Rack != machines[i-1].Rack {
			v.Racks = append(v.Racks, rack{Name: m.Rack})
		}
		u := rackUnit{m.ID, m.Name, stateLabel(m.Status), display.MachineStatus(m.Status).Severity}
		if a := m.Attention; a != nil && a.Severity != api.SeverityInfo && !display.StatusShows(m, a.Kind) {
			u.Status, u.Tone = stateLabel(a.Kind), display.Attention(a.Kind)
		}
		last := &v.Racks[len(v.Racks)-1]
		last.Units = append(last.Units, u)
	}
	return v
}
