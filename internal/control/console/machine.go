package console

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// machineTab returns the page function for one tab of a machine's page. That function loads the
// machine and adds what all tabs share, and then calls build for the tab's own content.
func machineTab(build func(r *request, p *page, m api.MachineDetail) error) pageFunc {
	return func(r *request) (*page, error) {
		m, err := r.api.MachineView(r.ctx, r.PathValue("ref"))
		if err != nil {
			return nil, err
		}
		p := &page{
			Parent:   link("Machines", "/machines"),
			Title:    m.Name,
			Status:   []value{machineStatus(m.MachineView)},
			Subtitle: joinNonEmpty(machineModel(m.MachineView), prefixed("serial ", m.Serial), prefixed("rack ", m.Rack)),
		}
		p.Buttons, p.Menu = machineButtons(r, m.MachineView)
		p.Tabs = r.tabsOfMachine(m.MachineView)
		p.Stale = m.Status == api.StatusDisconnected
		// The summary tab has its own, more detailed notice about a disconnected machine.
		isSummary := r.URL.EscapedPath() == href("/machines", r.PathValue("ref"))
		if p.Stale && !isSummary {
			p.add(staleNotice)
		}
		return p, build(r, p, m)
	}
}

func machineModel(m api.MachineView) string { return strings.TrimSpace(m.Vendor + " " + m.Product) }

func machineStatus(m api.MachineView) value {
	return labelBadge(display.MachineStatus(m.Status)).withDetail(m.StatusDetail)
}

func isLiveNode(m api.MachineView) bool {
	return m.NodeID != "" && m.NodeState != api.NodeDecommissioned
}

func machineSummaryTab(r *request, p *page, m api.MachineDetail) error {
	var node api.NodeDetail
	if m.NodeID != "" {
		var err error
		if node, err = r.api.Node(r.ctx, m.NodeID); err != nil {
			return err
		}
	}
	p.add(machineNotices(r, m, node)...)
	p.add(policyNotices(r, m.MachineView)...)
	if m.Status == api.StatusDisconnected {
		p.add(disconnectedCard(r, m.MachineView))
	}
	p.add(handOverNotices(node.HandOvers...)...)
	p.add(leftBehindNotices(r, node.LeftBehind)...)
	identity := card{
		Title:   "Identity",
		Body:    []component{identityProperties(m)},
		Buttons: []button{machineButton(r, "machine-note", m.MachineView)},
	}
	if !isLiveNode(m.MachineView) {
		p.add(columns{identity, newCard("States", stateProperties(m))})
		return nil
	}
	identity.Buttons = append(identity.Buttons, machineButton(r, "node-label", m.MachineView))
	placements, err := placementTable(r, api.PlacementFilter{Node: m.NodeID})
	if err != nil {
		return err
	}
	var current stack
	// A disconnected machine's last reported load is left out, because it would suggest that the
	// machine is still running.
	if m.Status != api.StatusDisconnected {
		current = append(current, loadCard(r, node))
	}
	current = append(current, newCard("Agent", agentProperties(m, node)), newCard("States", stateProperties(m)))
	p.add(columns{identity, current}, newCard("Placements", placements))
	if len(node.Claims) > 0 {
		t := newTable(empty{}, "Holder", "Reason")
		for _, c := range node.Claims {
			t.add(c.ID, text(c.Holder), text(c.Reason))
		}
		p.add(card{
			Title: "Workload claims",
			Note:  "other schedulers' work, which a drain waits for",
			More:  link("All claims", withQuery("/placements/claims", machineFilter.Name, m.NodeID)),
			Body:  []component{t},
		})
	}
	if len(node.Foreign) > 0 {
		acknowledge := machineButton(r, "node-acknowledge-foreign", m.MachineView).
			disabledIf(len(node.UnacknowledgedForeign()) == 0, "All are acknowledged.")
		p.add(newCard("Workloads that muster does not manage", foreignTable(node)).withButtons(acknowledge))
	}
	return nil
}

func foreignTable(node api.NodeDetail) *table {
	t := newTable(empty{Title: "The agent reports no such workloads"}, "Name", "Kind", "Loss acknowledged by")
	for _, f := range node.Foreign {
		t.add("", text(f.Name), text(f.Kind), text(f.AcknowledgedBy))
	}
	return t
}

// machineNotices returns the warnings and work in progress that go at the top of a machine's page.
// node is the zero value if the machine has no node.
func machineNotices(r *request, m api.MachineDetail, node api.NodeDetail) (notices []component) {
	items, _ := display.OnePerCause(m.AttentionItems, nil)
	for _, a := range items {
		i := attentionItem(r, a)
		n := notice{Tone: i.Tone, Title: i.Title.Text, Text: i.Text, Command: i.Command, Buttons: i.Buttons}
		if a.Kind == api.AttentionAwaitingApproval {
			n.Buttons = nil // the page's heading already has the button that approves
		}
		notices = append(notices, n)
	}
	if m.Registration == api.SettingUp {
		notices = append(notices, notice{
			Tone:    display.Busy,
			Text:    "Setup is running.",
			Buttons: []button{linkButton("View progress", href("/machines", m.ID, "setup"))},
		})
	}
	if x := cmp.Or(node.Expunged, orZero(m.RegistrationRecord).Tombstone); x != nil {
		notices = append(notices, notice{
			Tone:  display.Danger,
			Title: sentenceCase(explain.Tombstone(*x, r.relativeTime)),
			Text:  sentence(explain.BooterConfirmations(x.Booters, r.relativeTime)),
		})
	}
	if q := node.Quorum; q != nil && q.Detail != "" {
		notices = append(notices, notice{
			Tone:    display.Warning,
			Title:   "Trust quorum: " + string(q.State),
			Text:    sentence(q.Detail),
			Command: command("disk", "encryption", "status"),
		})
	}
	if len(node.ExpungeSteps) > 0 {
		notices = append(notices, expungeCard(r, node))
	}
	if node.Erasure != nil {
		notices = append(notices, machineErasureCard(r, node.Erasure))
	}
	if warnings := orZero(m.RegistrationRecord).Warnings; len(warnings) > 0 {
		n := notice{Tone: display.Warning, Title: "Some values that the machine reported could not be used"}
		for _, w := range warnings {
			n.Items = append(n.Items, w.String())
		}
		notices = append(notices, n)
	}
	for _, warning := range explain.NodeWarnings(node) {
		notices = append(notices, notice{Tone: display.Warning, Text: sentence(warning)})
	}
	for _, c := range node.Commands {
		n := notice{Tone: display.Busy, Text: sentence(explain.PendingCommand(c, r.relativeTime))}
		if c.Turn != nil {
			n.Tone = display.Neutral
			n.Buttons = []button{linkButton("View rollout", href("/rollouts", c.Turn.Rollout))}
		}
		notices = append(notices, n)
	}
	if note := m.Note; note != "" {
		notices = append(notices, notice{Tone: display.Neutral, Title: "Note", Text: note})
	}
	return notices
}

func identityProperties(m api.MachineDetail) properties {
	var hardware []string
	if m.CPUs > 0 {
		hardware = append(hardware, api.Count(m.CPUs, "CPU"), formatMebibytes(m.MemoryMiB))
	}
	if m.DiskCount > 0 {
		hardware = append(hardware, display.Size(m.DiskBytes)+" on "+api.Count(m.DiskCount, "disk"))
	}
	registration := orZero(m.RegistrationRecord)
	incumbent := orZero(m.Identity).Incumbent // the known machine whose identity this one also reports, if any
	return properties{
		{"Operating system", text(m.OS)},
		{"Kernel", text(m.Kernel)},
		{"Model", text(machineModel(m.MachineView))},
		{"Serial number", mono(m.Serial)},
		{"UUID", mono(m.UUID)},
		{"Conflicts with", mono(incumbent).linkedTo(href("/machines", incumbent))},
		{"Node ID", mono(m.NodeID)},
		{"Hardware", text(joinNonEmpty(hardware...))},
		{"Address", mono(m.Address)},
		{"MAC addresses", mono(strings.Join(m.MACs, "\n"))},
		{"Assigned image", imageNameLink(m.Image)},
		{"Labels", labelChips(m.Labels)},
		{"Enrolled by", text(stateLabel(registration.EnrollmentMethod))},
		{"First seen", at(registration.RegisteredAt)},
		{"Last seen", at(m.LastSeen)},
	}.withoutEmpty()
}

// stateProperties lists the underlying states, such as those of power and registration, from which
// a machine's status is computed.
func stateProperties(m api.MachineDetail) properties {
	states := properties{
		{"Power", badge(m.Power)},
		{"Registration", mono(m.Registration)},
		{"Node policy", mono(m.NodePolicy)},
		{"Node state", mono(m.NodeState)},
	}
	for _, b := range m.Boots {
		states = append(states, property{"Boot record", mono(b.State).withDetail(b.MAC)})
	}
	return states.withoutEmpty()
}

func agentProperties(m api.MachineDetail, node api.NodeDetail) properties {
	connection := badge("connected")
	switch {
	case node.SendsOnlyHeartbeats():
		return properties{{"Connection", text("Heartbeats only")}, {"Last heartbeat", at(*node.LastSeen)}}
	case node.Link == nil:
		return properties{{"Connection", text("Never connected")}}
	case !m.Connected:
		connection = badge("disconnected").withDetail("since " + node.Link.LastLinked.UTC().Format(time.DateTime) + " UTC")
	}
	return properties{
		{"Connection", connection},
		{"Version", text(node.Link.Version)},
		{"Running image", imageNameLink(m.RunningImage)},
		{"Boots from", text(node.BootSources())},
		{"Shared data", text(node.SharedData())},
		{"Overlay", text(node.Overlay.String())},
		{"Reserved capacity", text(display.Capacity(node.Reservoir))},
	}.withoutEmpty()
}

func loadCard(r *request, node api.NodeDetail) card {
	l := node.Load
	if l == nil {
		return newCard("Load", paragraph("The agent has not reported its load."))
	}
	usage := func(u api.Usage) value {
		return usageBar(u.UsedBytes, u.TotalBytes, display.BinarySize(u.UsedBytes)+" of "+display.BinarySize(u.TotalBytes))
	}
	cpuLabel := fmt.Sprintf("%d%% of %s", l.CPUPercent, api.Count(l.CPUs, "CPU"))
	bars := meters{
		{text("CPU"), usageBar(int64(l.CPUPercent), 100, cpuLabel)},
		{text("Memory"), usage(l.Memory)},
	}
	for _, f := range l.Filesystems {
		bars = append(bars, meter{mono(f.Mount), usage(f.Usage)})
	}
	return card{
		Title: "Load",
		Body:  []component{bars},
		Note: joinNonEmpty(
			fmt.Sprintf("%.2f, %.2f, %.2f", l.Load1, l.Load5, l.Load15),
			"up "+display.Duration(time.Duration(l.UptimeSeconds)*time.Second),
			"reported "+relativeTime(l.ObservedAt, r.now)),
	}
}
