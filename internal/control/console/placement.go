package console

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// placementTable returns the page of placements that the URL's cursor selects. It omits the
// column Module or Node if f selects a single module or node.
func placementTable(r *request, f api.PlacementFilter) (*table, error) {
	f.Paging, f.WithStatus = r.paging(), true
	placements, err := r.api.Placements(r.ctx, f)
	if err != nil {
		return nil, err
	}
	t := newTable(
		empty{Title: "No placements", Text: "The planner creates placements on the nodes that match a module's rule."},
		"Placement", "Module", "Version", "Node", "State", "Since", "Health", "DNS",
	)
	// The API orders by ID, which means nothing to a reader. The table starts with the placements that
	// need attention most, and then orders by module and name.
	leastUrgentFirst := []api.HealthStatus{
		api.HealthPending,
		api.HealthStarting,
		api.HealthUnknown,
		api.HealthFlapping,
		api.Unhealthy,
	}
	urgency := func(p api.PlacementRecord) int { return slices.Index(leastUrgentFirst, orZero(p.Status).Health) }
	slices.SortFunc(placements.Items, func(a, b api.PlacementRecord) int {
		return cmp.Or(
			urgency(b)-urgency(a),
			cmp.Compare(a.Module, b.Module),
			len(placementTitle(a))-len(placementTitle(b)), // web-2 comes before web-10
			cmp.Compare(placementTitle(a), placementTitle(b)),
			b.CreatedAt.Compare(a.CreatedAt),
		)
	})
	for _, p := range placements.Items {
		t.add(
			p.ID,
			placementLink(p.ID, placementTitle(p)),
			moduleLink(p.Module),
			versionLink(p.Module, p.Version),
			nodeLink(p.NodeID, p.NodeName),
			placementState(p),
			at(p.ChangedAt),
			placementHealth(orZero(p.Status)),
			dnsStatus(orZero(p.Status).DNS),
		)
	}
	if !slices.ContainsFunc(placements.Items, func(p api.PlacementRecord) bool { return orZero(p.Status).DNS != "" }) {
		t.removeColumn("DNS")
	}
	if f.Module != "" {
		t.removeColumn("Module")
	}
	if f.Node != "" {
		t.removeColumn("Node")
	}
	return t.paginate(r, placements.Next), nil
}

// placementTitle returns a name such as "web-2" or "accounts on web1" for a placement from a list.
func placementTitle(p api.PlacementRecord) string {
	return display.PlacementTitle(p.Name, p.Module, p.NodeID, p.NodeName)
}

// placementDetailTitle is like placementTitle, for a placement that was read by itself.
func placementDetailTitle(d api.PlacementDetail) string {
	return display.PlacementTitle(d.Name, d.Module, d.NodeID, cmp.Or(d.NodeName, d.Hostname))
}

func placementLink(id, name string) value {
	return link(cmp.Or(name, api.ShortID(id)), href("/placements", id))
}

// placementHealth returns a badge with a placement's health, and a line of explanation below it. If the
// module's evacuate or forget command is in progress for the placement, the explanation is that command's
// progress (s.HandOver). For a placement that has no health to show, the progress replaces the badge.
func placementHealth(s api.PlacementStatus) value {
	if s.Health == "" && s.HandOver != "" {
		return text(s.HandOver)
	}
	return badge(s.Health).withDetail(cmp.Or(s.HandOver, s.Reason, strings.Join(s.Warnings, ", ")))
}

// warningNotice shows a warning that a module reports about its application. source is the name of
// the placement that reported it.
func warningNotice(w api.Warning, source string, now time.Time) notice {
	n := notice{
		Tone:  display.Warning,
		Title: fmt.Sprintf("%s, first reported by %s %s", w.Code, source, relativeTime(w.Since, now)),
		Text:  w.Text,
	}
	if w.Level == api.LevelError {
		n.Tone = display.SeverityOf(api.SeverityCritical)
	}
	return n
}

// handOverNotices returns a notice for each of the given hand-overs, which shows its progress and
// links to the explanation of its placement.
func handOverNotices(all ...api.HandOverStatus) (notices []component) {
	for _, h := range all {
		n := notice{
			Tone:    display.Busy,
			Title:   display.PlacementTitle(h.Name, h.Module, h.Node, withoutShortIDs(h.NodeName)),
			Text:    h.Summary(),
			Buttons: []button{linkButton("Explain", href("/placements", h.Placement, "explanation"))},
		}
		if h.Stalled {
			n.Tone = display.Warning
		}
		notices = append(notices, n)
	}
	return notices
}

func dnsStatus(s api.DNSStatus) value {
	if s == api.DNSWithdrawn {
		return text(stateLabel(s)).withDetail("Before a planned stop")
	}
	return text(stateLabel(s))
}

// placementState shows a placement's state: the normal state, placed, as plain text, and any other
// as a badge.
func placementState(p api.PlacementRecord) value {
	v := badge(p.State)
	if p.State == api.PlacementPlaced {
		v.Badge = ""
	}
	if p.NodeHeld != "" {
		v.Detail = "Node held: " + stateLabel(p.NodeHeld)
	}
	return v
}

func placementsPage(r *request) (*page, error) {
	p := r.sectionPage()
	modules, err := r.api.Modules(r.ctx, api.ModuleFilter{Paging: api.Paging{Limit: api.MaxPageSize}})
	// An operator who is limited to some nodes may not list modules, and gets a filter without choices.
	if err != nil && !api.IsCode(err, api.CodeForbidden) {
		return p, err
	}
	var names []choice
	for _, v := range modules.Items {
		names = append(names, choice{v.Name, v.Name})
	}
	p.add(r.filters(
		field{Name: "search", Label: "Search", Placeholder: "Search by name or ID"},
		machineFilter,
		field{Name: "module", Label: "Module", Placeholder: "Any module", Options: names},
		field{
			Name:        "state",
			Label:       "State",
			Placeholder: "Not ended",
			Options:     append(choicesOf(api.PlacementStates...), choice{string(api.PlacementAny), "Any state"}),
		},
	))
	f := api.PlacementFilter{
		Search: r.query("search"),
		Module: r.query("module"),
		State:  api.PlacementState(r.query("state")),
	}
	if f.Node, err = findNodeID(r, r.query("machine")); err != nil {
		return p, err
	}
	t, err := placementTable(r, f)
	if err != nil {
		return p, err
	}
	t.Empty.Buttons = []button{linkButton("Go to modules", "/modules")}
	t.Empty = r.emptyUnlessFiltered(t.Empty, "search", "machine", "module", "state")
	return p.add(newCard("", t)), nil
}

// findPlacement returns the placement whose ID or name is ref. A name matches only placements that have
// not ended.
func findPlacement(r *request, ref string) (api.PlacementDetail, error) {
	d, idErr := r.api.Placement(r.ctx, ref)
	if !isNotFound(idErr) {
		return d, idErr
	}
	found, err := r.api.Placements(r.ctx, api.PlacementFilter{Name: ref})
	switch {
	case err != nil:
		return d, err
	case len(found.Items) == 0:
		return d, idErr
	case len(found.Items) > 1:
		return d, api.Problemf(api.CodeInvalid, "%.70q matches several placements; choose one from the list of placements", ref)
	}
	return r.api.Placement(r.ctx, found.Items[0].ID)
}

// placementTab returns the page function for one tab of a placement's page. That function loads the
// placement and adds what all tabs share, and then calls build() for the tab's own content.
func placementTab(build func(r *request, p *page, d api.PlacementDetail) error) pageFunc {
	return func(r *request) (*page, error) {
		d, err := findPlacement(r, r.PathValue("id"))
		if err != nil {
			return nil, err
		}
		// The API returns a placement's health and its node's name only in the list of placements.
		listed, err := r.api.Placements(r.ctx, api.PlacementFilter{
			Node:       d.NodeID,
			Name:       d.ID,
			State:      api.PlacementAny,
			WithStatus: true,
		})
		if err != nil {
			return nil, err
		}
		if len(listed.Items) == 1 {
			d.PlacementRecord = listed.Items[0]
		}
		self := placementLink(d.ID, placementDetailTitle(d)).linkedTo(href("/placements", r.PathValue("id")))
		p := &page{
			Parent:   link("Placements", "/placements"),
			Title:    self.Text,
			Status:   []value{placementState(d.PlacementRecord).withDetail("")},
			Subtitle: fmt.Sprintf("Version %d of %s on %s", d.Version, d.Module, nodeLink(d.NodeID, d.NodeName).Text),
		}
		tabs := []string{"Overview", self.Href, "Logs", self.Href + "/logs"}
		if d.Guest != nil {
			tabs = append(tabs, "Serial console", self.Href+"/serial-console")
		}
		p.Tabs = r.tabs(append(tabs, "Explanation", self.Href+"/explanation")...)
		if health := orZero(d.Status).Health; health != "" {
			p.Status = []value{badge(health)}
		}
		if d.Target != nil && (!d.Target.HasEnded() || d.Target.LeftData()) {
			p.Menu = []button{r.button("placement-release", "id", d.ID)}
		}
		p.Buttons = placementButtons(r, d)
		return p, build(r, p, d)
	}
}

func placementOverviewTab(r *request, p *page, d api.PlacementDetail) error {
	status, target := orZero(d.Status), orZero(d.Target)
	// Describe what an operator has requested for the placement, if anything. The second result, the CLI
	// command that reverses the request, is not needed, because this page has a button for that.
	request, _ := explain.Request(d)
	if request != "" {
		p.add(notice{Tone: display.Busy, Text: sentence(request)})
	}
	if status.Reason != "" && (request == "" || status.Health != api.HealthStopped) {
		p.add(notice{
			Tone:  display.SeverityOf(status.Health),
			Title: "This placement is not available",
			Text:  status.Reason,
			Buttons: []button{
				linkButton("View logs", href("/placements", d.ID, "logs")),
				linkButton("Node configuration", href("/machines", d.NodeID, "configuration")),
				linkButton("Explain", href("/placements", d.ID, "explanation")),
			},
		})
	}
	for _, w := range orZero(d.Health).Warnings {
		p.add(warningNotice(w, placementDetailTitle(d), r.now))
	}
	if progress := orZero(target.Progress); progress.Overdue != "" {
		p.add(notice{
			Tone:  display.Warning,
			Title: "This placement is past its deadline",
			Text:  sentence(progress.Overdue),
		})
	}
	if d.NodeHeld != "" {
		p.add(notice{Tone: display.Warning, Text: "The node is " + explain.Held(d.NodeHeld) + "."})
	}
	if d.HandOver != nil {
		p.add(handOverNotices(*d.HandOver)...)
	}

	var port, replaces, verification value
	if target.Port != 0 {
		port = number(target.Port)
	}
	if target.Replaces != "" {
		replaces = placementLink(target.Replaces, "")
		// The replaced placement may have been purged. The link then shows only its ID.
		if old, err := r.api.Placement(r.ctx, target.Replaces); err == nil {
			replaces = placementLink(old.ID, placementDetailTitle(old))
		}
	}
	if target.Unverified != nil && target.Declared() {
		verification = text("It has not yet stayed healthy for the minimum time.")
	}
	disks := href("/machines", d.NodeID, "disks")
	kind := stateLabel(d.Kind)
	if d.Guest != nil {
		kind = "Virtual machine"
	}
	p.add(columns{
		newCard("Status", properties{
			{"Health", badge(status.Health)},
			{"Health check", healthCheck(d.Health)},
			{"Verification", verification},
			{"DNS", dnsStatus(d.DNS)},
			{"State", placementState(d.PlacementRecord)},
			{"Since", at(d.ChangedAt)},
			{"Declaration", text(sentence(explain.Target(d.Target)))},
		}.withoutEmpty()),
		newCard("Details", properties{
			{"Module", moduleLink(d.Module)},
			{"Version", versionLink(d.Module, d.Version)},
			{"Node", nodeLink(d.NodeID, d.NodeName)},
			{"Kind", text(kind)},
			{"Port", port},
			{"Durable disk", mono(cmp.Or(target.DiskIdentity, d.Disk)).linkedTo(disks)},
			{"Transient disk", mono(cmp.Or(target.TransientIdentity, d.Transient)).linkedTo(disks)},
			{"Replaces", replaces},
			{"Created", at(d.CreatedAt)},
			{"Name in commands", mono(d.Name)},
			{"ID", mono(d.ID)},
		}.withoutEmpty()),
	})
	if g := d.Guest; g != nil {
		p.add(newCard("Virtual machine", properties{
			{"Size", text(display.GuestSize(*g))},
			{"Disks", text(strings.Join(display.GuestDisks(*g), ", "))},
			{"MAC address", mono(g.MAC)},
			{"IP addresses", mono(display.GuestAddresses(*g))},
		}.withoutEmpty()))
	}
	if len(d.Hooks) > 0 {
		t := hookCallTable(d.Hooks, empty{})
		t.removeColumn("Placement")
		t.removeColumn("Node")
		p.add(newCard("Hook calls", t))
	}
	return nil
}

// healthCheck describes the last result of the agent's health check. It does not show h.Since, because
// that time comes from the node's clock, which may be wrong.
func healthCheck(h *api.PlacementHealth) value {
	switch {
	case h == nil:
		return value{}
	case h.Unknown != "":
		return text("Unknown").withDetail(h.Unknown.String())
	case !h.Healthy:
		return text("Failing").withDetail(h.Reason)
	case !h.CaughtUp:
		return text("Passing, but not caught up").withDetail(h.Reason)
	case h.Failing:
		return text("Passing, but the latest probe failed")
	}
	return text("Passing")
}

func placementExplanationTab(r *request, p *page, d api.PlacementDetail) error {
	p.Static = true
	e, err := r.api.Explain(r.ctx, api.SubjectPlacement, d.ID)
	if err != nil {
		return err
	}
	p.add(newCard("", explanationItems(e)))
	return nil
}

func movesPage(r *request) (*page, error) {
	p := r.sectionPage().add(r.filters(machineFilter))
	node, err := findNodeID(r, r.query("machine"))
	if err != nil {
		return p, err
	}
	moves, err := r.api.Moves(r.ctx, api.MoveFilter{Paging: r.paging(), Node: node})
	if err != nil {
		return p, err
	}
	t := newTable(
		r.emptyUnlessFiltered(empty{
			Title: "No moves",
			Text:  "The planner moves a replica, or migrates a virtual machine, to another node when its own is drained or removed.",
		}, "machine"),
		"Placement", "Outcome", "Module", "From", "To", "Started", "Duration",
	)
	slices.SortStableFunc(moves.Items, func(a, b api.MoveRecord) int { return b.StartedAt.Compare(a.StartedAt) })
	for _, m := range moves.Items {
		end := cmp.Or(m.EndedAt, &r.now)
		outcome := badge(cmp.Or(m.Outcome, "moving"))
		if m.Migration != nil {
			outcome = badge(cmp.Or(string(m.Outcome), string(m.Migration.State))).withDetail(m.Migration.Details())
		}
		t.add(
			m.ID,
			placementLink(m.Placement, m.Name),
			outcome,
			moduleLink(m.Module),
			nodeLink(m.From, m.FromName),
			nodeLink(m.To, m.ToName),
			at(m.StartedAt),
			text(display.Duration(max(0, end.Sub(m.StartedAt)))),
		)
	}
	return p.add(newCard("", t.paginate(r, moves.Next))), nil
}

func hookCallsPage(r *request) (*page, error) {
	p := r.sectionPage().add(r.filters(field{
		Name:        "state",
		Label:       "State",
		Placeholder: "Any state",
		Options:     choicesOf(api.HookStates...),
	}))
	calls, err := r.api.HookCalls(r.ctx, api.HookFilter{Paging: r.paging(), State: api.HookState(r.query("state"))})
	if err != nil {
		return p, err
	}
	t := hookCallTable(calls.Items, r.emptyUnlessFiltered(empty{
		Title: "No hook calls",
		Text:  "muster calls a module's on_expunge hook when a placement is lost with its node or disk.",
	}, "state"))
	return p.add(newCard("", t.paginate(r, calls.Next))), nil
}

func hookCallTable(calls []api.HookCall, ifEmpty empty) *table {
	t := newTable(ifEmpty, "Placement", "Receiver", "State", "Node", "Attempts", "Next attempt", "Created")
	for _, c := range calls {
		state := badge(c.State).withDetail(c.Error)
		if c.State == api.HookGivenUp {
			state.Detail = joinNonEmpty("Notify the receiver manually", c.Error)
		}
		t.add(
			c.ID,
			placementLink(c.Placement, display.PlacementTitle(c.Name, c.Module, c.Node, c.NodeName)),
			mono(c.Receiver),
			state,
			nodeLink(c.Node, c.NodeName),
			number(c.Attempts),
			at(orZero(c.RetryAt)),
			at(c.CreatedAt),
		)
	}
	return t
}
