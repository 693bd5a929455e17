package console

import (
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/lifecycle"
)

func overviewPage(r *request) (*page, error) {
	s, err := r.api.FleetStatus(r.ctx, api.StatusFilter{})
	if err != nil {
		return nil, err
	}
	p := &page{Title: "Overview", Subtitle: r.stalenessNote(s.AsOf)}
	if r.operator.Selector != "" {
		return limitedOverview(r, p, s), nil
	}
	firstSteps, err := firstRunCard(r, s)
	if err != nil {
		return nil, err
	}
	switch {
	case firstSteps != nil && display.Total(s.Nodes) == 0 && len(s.Modules) == 0:
		// Most of the usual cards would be empty, so only those with content are shown.
		p.add(firstSteps)
		if len(s.Attention) > 0 {
			p.add(attentionCard(r, s))
		}
		if len(s.Installs) > 0 {
			p.add(inProgressCard(s))
		}
		return p, nil
	case firstSteps != nil:
		p.add(firstSteps)
	case display.Total(s.Machines) == 0:
		p.add(newCard("", noMachines()))
	}
	return p.add(
		attentionCard(r, s),
		healthTiles(s),
		columns{
			stack{machineStatusCard(s), capacityCard(s.Capacity)},
			stack{inProgressCard(s), moduleHealthCard(s.Modules)},
		},
	), nil
}

// limitedOverview completes the overview for an operator who is limited to some nodes. It leaves out
// booters and modules, which belong to the whole fleet.
func limitedOverview(r *request, p *page, s api.FleetStatus) *page {
	p.Subtitle = joinNonEmpty("Nodes that match "+r.operator.Selector, p.Subtitle)
	return p.add(
		attentionCard(r, s),
		slices.DeleteFunc(healthTiles(s), func(t tile) bool { return !r.canOpen(t.Href) }),
		columns{stack{machineStatusCard(s), capacityCard(s.Capacity)}, inProgressCard(s)},
	)
}

func attentionCard(r *request, s api.FleetStatus) card {
	c := card{Title: "Needs attention"}
	items, totals := display.OnePerCause(s.Attention, s.AttentionTotals)
	total := display.Total(totals)
	if total == 0 {
		c.Body = []component{itemList{{Tone: display.Good, Text: "Nothing needs attention."}}}
		return c
	}
	// Only a few items of each kind are shown, followed by a link to the rest, so that the many items
	// of one outage cannot push other problems off the screen.
	const maxPerKind = 3
	var list itemList
	shown := map[api.AttentionKind]int{}
	hasLink := map[api.AttentionKind]bool{}
	for _, a := range items {
		// An outage is never left out, even as a consequence, which has raised the severity of its cause.
		isOutage := a.Kind == api.AttentionModuleDown || a.Severity != a.Kind.Severity()
		switch {
		case shown[a.Kind] < maxPerKind, isOutage, r.query("attention") == "more":
			shown[a.Kind]++
			list = append(list, attentionItem(r, a))
		case !hasLink[a.Kind]:
			hasLink[a.Kind] = true
			hidden := totals[string(a.Kind)] - shown[a.Kind]
			more := link(fmt.Sprintf("%d more: %s", hidden, strings.ToLower(stateLabel(a.Kind))), "/?attention=more")
			if a.Machine != "" {
				more.Href = "/machines?attention=true"
			}
			list = append(list, item{Tone: display.Attention(a.Kind), Title: more})
		}
	}
	c.Note, c.Body = api.Count(total, "item"), []component{list}
	return c
}

// attentionItem shows something that needs attention, with the button or command for the next step.
func attentionItem(r *request, a api.AttentionItem) item {
	i := item{
		Tone:  display.Attention(a.Kind),
		Title: link(sentenceCase(withoutShortIDs(a.Subject)), objectHref(a.Object)),
		Text:  attentionText(a),
	}
	switch {
	case a.Approval == lifecycle.Approve:
		i.Buttons = []button{r.button("approve-machine", "id", a.Machine)}
	case a.Approval == lifecycle.ApproveSetup:
		review := r.button("approve-setup", "id", a.Machine).labeled("Review setup")
		review.Style = ""
		i.Buttons = []button{review}
	case a.Kind == api.AttentionRecovery, a.Kind == api.AttentionNodesHeld:
		i.Buttons = []button{linkButton("Review", "/audit/recovery")}
	case a.Kind == api.AttentionClockImplausible:
		i.Buttons = []button{r.button("clock-confirm")}
	case a.Kind == api.AttentionSecretExposed:
		i.Buttons = []button{r.button("secret-set", "name", a.Object.ID).labeled("Change value")}
	case a.Kind == api.AttentionSetupFailed && a.Object.Kind == api.RefMachine:
		i.Buttons = []button{linkButton("View log", href("/machines", a.Machine, "setup"))}
	case a.Kind == api.AttentionFenceWaiting:
		i.Buttons = []button{r.button("node-fence", "id", a.Object.ID)}
	case a.Kind == api.AttentionSpreadLost && a.Object.Kind == api.RefPlacement:
		i.Buttons = []button{r.button("placement-move", "id", a.Object.ID)}
	case a.Kind == api.AttentionGuestStopped && a.Object.Kind == api.RefPlacement:
		i.Buttons = []button{r.button("guest-start", "id", a.Object.ID)}
	case a.Kind == api.AttentionDrainWaiting:
		i.Buttons = []button{r.button("machine-explain", "id", a.Machine), linkButton("View budget", "/rollouts/budget")}
	case a.Kind == api.AttentionUnusedDiskFailing, a.Kind == api.AttentionPoolUnhealthy,
		a.Kind == api.AttentionScrubOverdue:
		i.Buttons = []button{linkButton("View disks", href("/machines", a.Machine, "disks"))}
	case a.Kind == api.AttentionHardwareCritical, a.Kind == api.AttentionHardwareWarning,
		a.Kind == api.AttentionSetupFailed:
		i.Buttons = []button{linkButton("View conditions", href("/machines", a.Machine, "conditions"))}
	case a.BurnIn != "":
		i.Buttons = []button{linkButton("View burn-in", href("/machines", a.Machine, "conditions"))}
	case a.Kind == api.AttentionFaultyLimit:
		i.Buttons = []button{linkButton("View budget", "/rollouts/budget")}
	case a.Kind == api.AttentionHardwareDiffers:
		i.Buttons = []button{linkButton("Compare", href("/machines", a.Machine, "hardware"))}
	case a.Kind == api.AttentionApplyFailed, a.Kind == api.AttentionRecurringDrift, a.Kind == api.AttentionJobSlow:
		i.Buttons = []button{linkButton("View report", href("/machines", a.Machine, "configuration"))}
	case i.Title.Href == "": // the console has no page for this kind of object
		i.Command = a.Command
	case a.Machine == "" || a.Object.Kind == api.RefPlacement || a.Object.Kind == api.RefBootRecord:
		i.Buttons = []button{linkButton("Diagnose", i.Title.Href)}
	}
	return i
}

// attentionText returns the message of an item as a sentence. A module's name at its start keeps its case.
func attentionText(a api.AttentionItem) string {
	message := withoutShortIDs(a.Message)
	if firstWord, _, _ := strings.Cut(message, " "); a.Subject == "module "+firstWord {
		return strings.TrimSuffix(message, ".") + "."
	}
	return sentence(message)
}

func objectHref(o api.ObjectRef) string {
	switch o.Kind {
	case api.RefMachine, api.RefNode:
		return href("/machines", o.ID)
	case api.RefDisk:
		return href("/disks", o.ID)
	case api.RefErasure:
		return "/disks/erasures?search=" + url.QueryEscape(o.ID)
	case api.RefPlacement:
		return href("/placements", o.ID)
	case api.RefModule:
		return href("/modules", o.ID)
	case api.RefRollout:
		return href("/rollouts", o.ID)
	case api.RefWebhook:
		return href("/webhooks", o.ID)
	case api.RefSecret:
		return "/access/secrets?search=" + url.QueryEscape(o.ID)
	case api.RefBooter:
		return "/boot/booters"
	case api.RefBootRecord:
		return href("/boot/records", o.ID)
	case api.RefBootPolicy:
		return "/boot/policy"
	case api.RefImage:
		return href("/images", o.ID)
	case api.RefSoftware:
		return withQuery("/software", "selector", o.ID)
	case api.RefPlanner:
		return "/plans"
	}
	return ""
}

func healthTiles(s api.FleetStatus) tiles {
	// summary returns a tile that shows how many objects there are, and how many of them are not in
	// normalState. The map counts has the number of objects in each state, and abnormalText describes
	// the other states. The attention items about objectKinds determine the tile's color.
	summary := func(label, href string, counts map[string]int, normalState, abnormalText string, objectKinds ...api.RefKind) tile {
		total := display.Total(counts)
		t := tile{
			Label:  label,
			Href:   href,
			Figure: strconv.Itoa(total),
			Detail: "All " + strings.ReplaceAll(normalState, "_", " "),
			Tone:   display.Good,
		}
		problems, tone := countProblems(s, objectKinds)
		switch others := total - counts[normalState]; {
		case total == 0:
			t.Detail, t.Tone = "None yet", display.Neutral
		case others > 0:
			t.Detail, t.Tone = fmt.Sprintf("%d %s", others, abnormalText), tone
		case problems > 0:
			// An object in the normal state can still have a problem, such as a failing disk in service.
			t.Detail, t.Tone = api.Count(problems, "problem"), tone
		}
		return t
	}
	disks := summary("Disks", "/disks", s.Disks, string(api.DiskInService), "missing or leaving", api.RefDisk)
	if disconnected := s.Nodes["disconnected"]; disconnected > 0 && disks.Tone == display.Good {
		disks.Detail, disks.Tone = "Unknown on "+api.Count(disconnected, "node"), display.Neutral
	}
	return tiles{
		summary("Nodes", "/machines", s.Nodes, "connected", "disconnected", api.RefNode),
		summary("Placements", "/placements", s.PlacementHealth, string(api.Healthy), "not healthy",
			api.RefPlacement, api.RefModule),
		disks,
		summary("Booters", "/boot/booters", s.Booters, "running", "not running", api.RefBooter, api.RefBootPolicy),
	}
}

// countProblems counts the attention items about the given kinds of object. It leaves out informational
// items, such as pending approvals. tone is Danger if any item has that color, and otherwise Warning.
func countProblems(s api.FleetStatus, about []api.RefKind) (n int, tone display.Severity) {
	tone = display.Warning
	// s.Attention lists only some items of each AttentionKind, while s.AttentionTotals counts them all.
	// The unlisted items are assumed to resemble the listed ones: they are added to n once, when the
	// first listed item of their AttentionKind is counted.
	unlisted := maps.Clone(s.AttentionTotals)
	for _, a := range s.Attention {
		unlisted[string(a.Kind)]--
	}
	for _, a := range s.Attention {
		kind := a.Object.Kind
		switch a.Kind {
		case api.AttentionUnusedDiskFailing, api.AttentionPoolUnhealthy, api.AttentionDisksLocked:
			kind = api.RefDisk // these items are about disks, although their object is the node
		}
		if a.Severity == api.SeverityInfo || !slices.Contains(about, kind) {
			continue
		}
		n += 1 + unlisted[string(a.Kind)]
		delete(unlisted, string(a.Kind))
		if display.Attention(a.Kind) == display.Danger {
			tone = display.Danger
		}
	}
	return n, tone
}

func machineStatusCard(s api.FleetStatus) card {
	total := display.Total(s.Machines)
	var bars meters
	for _, status := range api.MachineStatuses {
		if n := s.Machines[string(status)]; n > 0 {
			name := link(stateLabel(status), withQuery("/machines", "status", string(status)))
			bars = append(bars, meter{name, progress(n, total, display.MachineStatus(status).Severity, strconv.Itoa(n))})
		}
	}
	c := card{
		Title: "Machines",
		Note:  strconv.Itoa(total),
		More:  link("Rack view", "/machines?view=racks"),
		Body:  []component{bars},
	}
	if total == 0 {
		c.Body = []component{paragraph("No machine has been seen.")}
	}
	return c
}

func capacityCard(c api.FleetCapacity) card {
	used := func(name string, allocated, reserved, total int64, format func(int64) string) meter {
		return meter{text(name), usageBar(allocated+reserved, total, format(allocated+reserved)+" of "+format(total))}
	}
	return card{
		Title: "Capacity",
		Note:  "allocated or reserved",
		Body: []component{meters{
			used("CPUs", c.Allocated.CPUMillis, c.Reserved.CPUMillis, c.Total.CPUMillis, formatCPUMillis),
			used("Memory", c.Allocated.MemoryMiB, c.Reserved.MemoryMiB, c.Total.MemoryMiB, formatMebibytes),
			used("Pool space", c.Allocated.DiskMiB, c.Reserved.DiskMiB, c.Total.DiskMiB, formatMebibytes),
		}},
	}
}

func inProgressCard(s api.FleetStatus) card {
	c := card{Title: "In progress", More: link("All rollouts", "/rollouts")}
	if len(s.Installs) > 0 {
		t := newTable(empty{}, "Install", "Progress", "Started")
		for _, i := range s.Installs {
			t.add(
				i.Machine,
				link(i.Name, href("/machines", i.Machine, "setup")),
				progress(i.Percent, 100, display.Busy, strconv.Itoa(i.Percent)+"%").withDetail(i.StepText),
				at(i.StartedAt),
			)
		}
		if s.InstallTotal > len(s.Installs) {
			t.Summary = fmt.Sprintf("%d of %d installs", len(s.Installs), s.InstallTotal)
		}
		c.Body = append(c.Body, t)
	}
	if len(s.Jobs) > 0 {
		t := newTable(empty{}, "Machine", "Resource", "Job")
		for _, j := range s.Jobs {
			t.add(j.Machine+"/"+string(j.Ref), link(j.Name, href("/machines", j.Machine)), text(string(j.Ref)), text(j.Text))
		}
		if s.JobTotal > len(s.Jobs) {
			t.Summary = fmt.Sprintf("%d of %d jobs", len(s.Jobs), s.JobTotal)
		}
		c.Body = append(c.Body, t)
	}
	if len(s.Rollouts) > 0 {
		c.Body = append(c.Body, rolloutTable(s.Rollouts, empty{}))
	}
	if len(c.Body) == 0 {
		c.Body = []component{paragraph("No installs or rollouts are running.")}
	}
	return c
}

func moduleHealthCard(modules map[string]api.ModuleStatus) card {
	const maxModules = 12
	var down, unhealthy, healthy meters
	for _, name := range sortedKeys(modules) {
		m := modules[name]
		bar := meter{
			moduleLink(name),
			progress(m.Healthy, m.Desired, display.ModuleHealth(m), fmt.Sprintf("%d of %d healthy", m.Healthy, m.Desired)),
		}
		switch display.ModuleHealth(m) {
		case display.Good:
			healthy = append(healthy, bar)
		case display.Danger:
			down = append(down, bar)
		default:
			unhealthy = append(unhealthy, bar)
		}
	}
	c := card{
		Title: "Modules",
		More:  link("All modules", "/modules"),
		Body:  []component{paragraph("No modules are deployed.")},
	}
	if all := slices.Concat(down, unhealthy, healthy); len(all) > 0 {
		c.Body = []component{all[:min(len(all), maxModules)]}
	}
	return c
}
