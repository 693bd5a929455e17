package console

import (
	"cmp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

func softwarePage(r *request) (*page, error) {
	p := r.sectionPage()
	p.add(r.filters(
		field{Name: "package", Label: "Package", Placeholder: "Package, such as openssl"},
		field{Name: "below", Label: "Below version", Placeholder: "Below version"},
		field{Name: "selector", Label: "Labels", Placeholder: "Such as security_updates=yes"},
	))
	f := api.SoftwareFilter{
		Paging:   r.paging(),
		Selector: r.query("selector"),
		Package:  r.query("package"),
		Below:    r.query("below"),
	}
	nodes, err := r.api.FleetSoftware(r.ctx, f)
	if err != nil {
		return p, err
	}
	t := newTable(
		r.emptyUnlessFiltered(empty{Title: "No nodes yet"}, "package", "selector"),
		"Machine", "System", "Packages", "Pending updates", "Lists refreshed", "Reboot",
	)
	for _, n := range nodes.Items {
		var matches []string
		for _, k := range n.Packages {
			matches = append(matches, k.Name+" "+display.PackageVersion(k))
		}
		t.add(
			n.NodeID,
			link(cmp.Or(n.Hostname, api.ShortID(n.NodeID)), href("/machines", n.NodeID, "software")),
			text(display.System(n.SoftwareSummary)).withDetail(n.Kernel),
			mono(cmp.Or(strings.Join(matches, "\n"), "unknown")),
			text(display.PendingUpdates(n.SoftwareSummary)),
			at(n.RefreshedAt),
			rebootBadge(n.NeedsReboot()),
		)
	}
	if f.Package == "" {
		t.removeColumn("Packages")
	}
	return p.add(newCard("", t.paginate(r, nodes.Next))), nil
}

func rebootBadge(needed bool) value {
	if !needed {
		return value{}
	}
	return value{Text: "Needed", Badge: display.Warning}
}

func softwareProperties(s api.SoftwareSummary) properties {
	return properties{
		{"System", text(joinNonEmpty(display.System(s), s.Arch))},
		{"Kernel", text(s.Kernel)},
		{"Packages", text(joinNonEmpty(number(s.PackageCount).Text, s.Manager))},
		{"Pending updates", text(display.PendingUpdates(s))},
		{"Automatic updates", text(s.AutomaticUpdates)},
		{"Lists refreshed", at(s.RefreshedAt)},
	}.withoutEmpty()
}

func addSoftwareCard(r *request, p *page, m api.MachineDetail) error {
	s, err := r.api.NodeSoftware(r.ctx, m.NodeID)
	if err != nil {
		return err
	}
	var body component = paragraph("The agent has not listed its packages.")
	if s.ListDigest != "" {
		body = softwareProperties(s.SoftwareSummary)
	}
	p.add(card{
		Title: "Software",
		More:  link("All packages", href("/machines", m.ID, "software")),
		Body:  []component{body},
	})
	return nil
}

func machineSoftwareTab(r *request, p *page, m api.MachineDetail) error {
	if m.NodeID == "" {
		p.add(newCard("", empty{Title: "The machine is not a node yet"}))
		return nil
	}
	s, err := r.api.NodeSoftware(r.ctx, m.NodeID)
	if err != nil {
		return err
	}
	for _, problem := range display.SoftwareProblems(s.SoftwareSummary) {
		p.add(notice{Tone: display.Warning, Text: sentence(problem)})
	}
	if s.ListDigest == "" {
		return nil
	}
	if s.NeedsReboot() {
		p.add(notice{Tone: display.Warning, Title: "This node needs a reboot", Items: s.RebootReasons})
	}
	p.add(newCard("Software", softwareProperties(s.SoftwareSummary)))
	// A node has hundreds of packages, so the packages with updates come first.
	var outdated, current []api.PackageUpdate
	for _, k := range s.Packages {
		updates := display.UpdatesOf(s.PackageList, k)
		for _, u := range updates {
			u.Arch = k.Arch
			outdated = append(outdated, u)
		}
		if len(updates) == 0 {
			current = append(current, api.PackageUpdate{Name: k.Name, Arch: k.Arch, Installed: k.Version})
		}
	}
	t := newUpdateTable(empty{Title: "The agent lists no packages"})
	addUpdates(t, pageOf(r, t, slices.Concat(outdated, current)))
	p.add(newCard("Packages", t))
	return nil
}

func newUpdateTable(ifEmpty empty) *table { return newTable(ifEmpty, "Package", "Version", "Update") }

func addUpdates(t *table, updates []api.PackageUpdate) {
	for _, u := range updates {
		t.add("", text(u.Name).withDetail(u.Arch), mono(u.Installed), mono(u.Version).withDetail(display.UpdateNotes(u)))
	}
}

func outdatedImageCard(i api.Image, outdated api.ImageUpdates) card {
	t := newUpdateTable(empty{Title: "No node knows of a newer package"})
	if outdated.Unchecked != "" {
		t = newUpdateTable(empty{Title: "Not checked", Text: sentence(outdated.Unchecked)})
	}
	addUpdates(t, outdated.Updates)
	c := newCard("Outdated packages", t)
	if len(outdated.Updates) > 0 {
		c.Note = "to update them, run muster image rebuild " + display.ImageArgument(i)
	}
	return c
}
