package console

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	textdiff "github.com/rogpeppe/go-internal/diff"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/proto/yamlfmt"
)

// versionsPerPage is small because each version comes with its whole definition.
const versionsPerPage = 20

func modulesPage(r *request) (*page, error) {
	add := []button{r.button("module-add-shipped"), r.button("module-add").primary()}
	p := &page{Title: "Modules", Buttons: add}
	p.add(r.filters(field{Name: "search", Label: "Search", Placeholder: "Search by name"}))
	modules, err := r.api.Modules(r.ctx, api.ModuleFilter{Paging: r.paging(), Search: r.query("search")})
	if err != nil {
		return p, err
	}
	fleet, err := r.api.FleetStatus(r.ctx, api.StatusFilter{})
	if err != nil {
		return p, err
	}
	t := newTable(
		r.emptyUnlessFiltered(empty{
			Title:   "No modules yet",
			Buttons: add,
			Text:    "A module is a list of files, packages, services and containers, with a rule for the nodes that run it.",
		}, "search"),
		"Module", "Version", "Healthy", "Updated", "Latest rollout", "Version added",
	)
	for _, v := range modules.Items {
		var healthy, updated, rollout value
		version := badge("not_deployed")
		if v.Desired {
			version = versionLink(v.Name, v.Version)
		}
		if s, ok := fleet.Modules[v.Name]; ok {
			healthy = progress(s.Healthy, s.Desired, display.ModuleHealth(s), fmt.Sprintf("%d of %d", s.Healthy, s.Desired))
			if s.Healthy < s.Minimum {
				healthy.Warning = fmt.Sprint("Below its minimum of ", s.Minimum)
			}
			updated = textf("%d of %d", s.Updated, s.Desired)
			rollout = badge(s.Rollout).linkedTo(href("/rollouts", v.Name))
		}
		t.add(
			v.Name,
			moduleLink(v.Name).withDetail(sentenceCase(v.Place)),
			version,
			healthy,
			updated,
			rollout,
			at(v.AddedAt).withDetail(actorName(v.AddedBy)),
		).withMenu(r.button("module-edit", "name", v.Name), removeOrDeployButton(r, v))
	}
	return p.add(newCard("", t.paginate(r, modules.Next))), nil
}

func moduleLink(name string) value { return link(name, href("/modules", name)) }

func versionLink(name string, version int64) value {
	n := strconv.FormatInt(version, 10)
	return link(n, href("/modules", name, "versions", n))
}

func removeOrDeployButton(r *request, v api.ModuleVersion) button {
	if v.Desired {
		return r.button("module-rm", "name", v.Name)
	}
	return r.button("module-set-desired", "name", v.Name).labeled("Deploy module")
}

// findModule returns a module's desired version, or else its newest, without the definition.
func findModule(r *request, name string) (api.ModuleVersion, error) {
	for v, err := range api.Each(r.ctx, r.api.Modules, api.ModuleFilter{Search: name}) {
		if err != nil {
			return v, err
		}
		if v.Name == name {
			return v, nil
		}
	}
	return api.ModuleVersion{}, api.Problemf(api.CodeNotFound, "there is no module %.64q", name)
}

// newestVersionUpTo returns the newest version of a module whose number is at most limit,
// with its definition. It returns the zero value if there is none.
func newestVersionUpTo(r *request, name string, limit int64) (api.ModuleVersion, error) {
	filter := api.ModuleVersionFilter{Module: name, Paging: api.Paging{Limit: versionsPerPage}}
	for v, err := range api.Each(r.ctx, r.api.ModuleVersions, filter) { // newest first
		if err != nil {
			return v, err
		}
		if v.Version <= limit {
			return v, nil
		}
	}
	return api.ModuleVersion{}, nil
}

// findVersion returns a version of a module with its definition.
func findVersion(r *request, name, version string) (api.ModuleVersion, error) {
	n, _ := strconv.ParseInt(version, 10, 64) // invalid text yields 0, which matches no version
	v, err := newestVersionUpTo(r, name, n)
	if err != nil {
		return v, err
	}
	if v.Document == nil || v.Version != n {
		return v, api.Problemf(api.CodeNotFound, "module %.64q has no version %.20q", name, version)
	}
	return v, nil
}

// findDefinition is like findModule, but includes the definition.
func findDefinition(r *request, name string) (api.ModuleVersion, error) {
	v, err := findModule(r, name)
	if err != nil {
		return v, err
	}
	return findVersion(r, name, fmt.Sprint(v.Version))
}

// moduleTab returns the page function for one tab of a module's page. That function loads the module
// and adds what all tabs share, and then calls build for the tab's own content.
func moduleTab(build func(r *request, p *page, v api.ModuleVersion) error) pageFunc {
	return func(r *request) (*page, error) {
		v, err := findModule(r, r.PathValue("name"))
		if err != nil {
			return nil, err
		}
		base := href("/modules", v.Name)
		ifDeployed := func(action string) button {
			return r.button(action, "name", v.Name).disabledIf(!v.Desired, "The module is not deployed.")
		}
		p := &page{
			Parent:   link("Modules", "/modules"),
			Title:    v.Name,
			Subtitle: joinNonEmpty(fmt.Sprint("Version ", v.Version), sentenceCase(v.Place)),
			Buttons: []button{
				r.button("module-set-desired", "name", v.Name),
				ifDeployed("module-restart"),
				r.button("module-edit", "name", v.Name).primary(),
			},
			Menu: []button{ifDeployed("module-restart-cancel"), ifDeployed("module-rm")},
			Tabs: r.tabs(
				"Placements", base,
				"Definition", base+"/definition",
				"Versions", base+"/versions",
				"Rollouts", base+"/rollouts",
				"Logs", base+"/logs",
				"Explanation", base+"/explanation",
			),
		}
		if !v.Desired {
			p.Status = []value{badge("not_deployed")}
			p.Buttons[0] = removeOrDeployButton(r, v)
		}
		return p, build(r, p, v)
	}
}

// findRolledBack returns the rollout of a module's latest change, if that change was rolled back and
// nobody has acknowledged the rollback. Otherwise it returns nil.
func findRolledBack(r *request, name string) (*api.Rollout, error) {
	latest, err := r.api.Rollouts(r.ctx, api.RolloutFilter{Module: name})
	if err != nil {
		return nil, err
	}
	latest.Items = slices.DeleteFunc(latest.Items, func(o api.Rollout) bool { return o.Kind != api.RolloutModule })
	// A rollback is a rollout too, so the failed change is either the newest rollout or the one that
	// the newest rolls back.
	for i, o := range latest.Items {
		newest := latest.Items[0]
		isLatestChange := i == 0 || (newest.RollbackOf == o.ID && !newest.Acknowledged)
		if isLatestChange && o.State == api.RolloutRolledBack {
			return &o, nil
		}
	}
	return nil, nil
}

func modulePlacementsTab(r *request, p *page, v api.ModuleVersion) error {
	fleet, err := r.api.FleetStatus(r.ctx, api.StatusFilter{})
	if err != nil {
		return err
	}
	if err := addPlanningNotice(r, p); err != nil {
		return err
	}
	health, err := r.api.FleetHealth(r.ctx)
	if err != nil {
		return err
	}
	leftBehind := slices.DeleteFunc(health.LeftBehind, func(d api.PlacementData) bool { return d.Module != v.Name })
	p.add(leftBehindNotices(r, leftBehind)...)
	const maxWarnings = 2 * api.MaxPlacementWarnings
	warnings := slices.DeleteFunc(health.Warnings, func(w api.ModuleWarning) bool { return w.Module != v.Name })
	for _, w := range warnings[:min(len(warnings), maxWarnings)] {
		source := w.Name
		if d, err := r.api.Placement(r.ctx, w.Placement); err == nil { // it may have been purged since
			source = placementDetailTitle(d)
		}
		p.add(warningNotice(w.Warning, source, r.now))
	}

	// After a rollback the module looks healthy, so a notice says that its newest version failed.
	o, err := findRolledBack(r, v.Name)
	if err != nil {
		return err
	}
	if o != nil {
		buttons := []button{linkButton("View rollout", rolloutLink(*o).Href)}
		if v.Desired && v.Version == o.From.Version {
			keep := r.button("module-set-desired", "name", v.Name, "version", fmt.Sprint(v.Version))
			buttons = append(buttons, keep.labeled(fmt.Sprint("Keep version ", v.Version)))
		}
		p.add(notice{
			Tone:    display.Warning,
			Title:   fmt.Sprintf("Version %d was rolled back %s", o.To.Version, relativeTime(o.ProgressAt, r.now)),
			Text:    sentence(withoutShortIDs(o.Reason)),
			Buttons: buttons,
		})
	}

	if s, ok := fleet.Modules[v.Name]; ok {
		healthy := tile{
			Label:  "Healthy",
			Figure: fmt.Sprint(s.Healthy),
			Detail: "All are available",
			Tone:   display.ModuleHealth(s),
		}
		switch {
		case s.Down:
			healthy.Detail = "No placement is available"
		case s.Healthy < s.Minimum:
			healthy.Detail = fmt.Sprint("Below the minimum of ", s.Minimum)
		case s.Healthy < s.Desired:
			healthy.Detail = fmt.Sprint(s.Desired-s.Healthy, " not available")
		case s.Desired == 0:
			healthy.Detail, healthy.Tone = "Nothing matches the module's rule", display.Warning
		}
		p.add(tiles{
			{Label: "Desired", Figure: fmt.Sprint(s.Desired), Detail: fmt.Sprint("Minimum available: ", s.Minimum)},
			{Label: "Updated", Figure: fmt.Sprint(s.Updated), Detail: fmt.Sprint("On version ", v.Version)},
			healthy,
		})
	}

	active, err := r.api.Rollouts(r.ctx, api.RolloutFilter{Module: v.Name, Active: true})
	if err != nil {
		return err
	}
	if len(active.Items) > 0 {
		p.add(newCard("", rolloutTable(active.Items, empty{})))
	}
	t, err := placementTable(r, api.PlacementFilter{Module: v.Name})
	if err != nil {
		return err
	}
	t.Empty.Buttons = []button{linkButton("See the plan", "/plans")}
	if !v.Desired {
		t.Empty = empty{
			Title:   "This module is not deployed",
			Text:    "Its versions are stored, but none is desired.",
			Buttons: []button{removeOrDeployButton(r, v)},
		}
	}
	p.add(newCard("", t))
	return nil
}

func moduleRolloutsTab(r *request, p *page, v api.ModuleVersion) error {
	rollouts, err := r.api.Rollouts(r.ctx, api.RolloutFilter{Paging: r.paging(), Module: v.Name})
	if err != nil {
		return err
	}
	t := rolloutTable(rollouts.Items, empty{
		Title: "No rollouts",
		Text:  "A rollout starts when a version becomes the desired one.",
	})
	p.add(newCard("", addRolloutMenus(r, t, rollouts.Items).paginate(r, rollouts.Next)))
	return nil
}

func moduleVersionsTab(r *request, p *page, current api.ModuleVersion) error {
	versions, err := r.api.ModuleVersions(r.ctx, api.ModuleVersionFilter{
		Module: current.Name,
		Paging: api.Paging{After: r.query(cursorParam), Limit: versionsPerPage},
	})
	if err != nil {
		return err
	}
	t := newTable(empty{Title: "No more versions"}, "Version", "Status", "Placement rule", "Resources", "Added", "By")
	for _, v := range versions.Items {
		version, status := versionLink(v.Name, v.Version), text("Stored")
		if v.Desired {
			status = value{Text: "Desired", Badge: display.Good}
		}
		t.add(
			version.Text,
			link("Version "+version.Text, version.Href),
			status,
			text(sentenceCase(v.Place)),
			number(len(v.Document.Resources)),
			at(v.AddedAt),
			text(actorName(v.AddedBy)),
		).withMenu(makeDesiredButton(r, v))
	}
	p.add(newCard("", t.paginate(r, versions.Next)))
	return nil
}

func makeDesiredButton(r *request, v api.ModuleVersion) button {
	return r.button("module-set-desired", "name", v.Name, "version", fmt.Sprint(v.Version)).
		labeled("Make desired").
		disabledIf(v.Desired, "This is the desired version.")
}

// moduleDefinitionTab shows the definition of the module version that the URL names, or else of the
// version in the argument current, next to its differences from another version.
func moduleDefinitionTab(r *request, p *page, current api.ModuleVersion) error {
	p.Static = true
	p.Tabs[1].Current = true // marks the Definition tab, even if the path is that of a single version
	number := cmp.Or(r.PathValue("version"), fmt.Sprint(current.Version))
	v, err := findVersion(r, current.Name, number)
	if err != nil {
		return err
	}
	definition := card{
		Title: "Version " + number,
		Note:  "Added by " + actorName(v.AddedBy),
		Body:  []component{code{Text: definitionText(v.Document)}},
	}
	if !v.Desired {
		definition.Buttons = []button{makeDesiredButton(r, v)}
	}
	// Compare the current version with its predecessor, and any other version with the current version.
	limit := current.Version
	if v.Version == current.Version {
		limit--
	}
	other, err := newestVersionUpTo(r, v.Name, limit)
	if err != nil {
		p.add(definition)
		return err
	}
	if other.Document == nil { // there is no version to compare with
		p.add(definition)
		return nil
	}
	p.add(columns{definition, changesCard(other, v.Document)})
	return nil
}

// changesCard shows the changes that lead from a stored version of a module to another definition.
func changesCard(from api.ModuleVersion, to *module.Module) card {
	return newCard(fmt.Sprint("Changes from version ", from.Version), definitionDiff(from.Document, to))
}

// definitionText returns m as YAML. It omits the version number, so that an edited copy gets the
// next number when it is added.
func definitionText(m *module.Module) string {
	draft, b := *m, new(strings.Builder)
	draft.Version = 0
	yamlfmt.Write(b, draft) // cannot fail: a module is plain data
	return b.String()
}

func definitionDiff(from, to *module.Module) component {
	unified := textdiff.Diff("", []byte(definitionText(from)), "", []byte(definitionText(to)))
	if len(unified) == 0 {
		return paragraph("The definitions are identical.")
	}
	const headerLines = 4 // the file names and the position of the first hunk
	var lines diff
	for _, line := range strings.Split(strings.TrimSuffix(string(unified), "\n"), "\n")[headerLines:] {
		switch line[0] {
		case '@':
			line = "…"
		case ' ':
			// A line is colored by its first character after any spaces. The no-break space keeps an
			// unchanged item of a YAML list, which starts with "-", from looking like a removed line.
			line = "\u00a0" + line[1:]
		}
		lines = append(lines, line)
	}
	return lines
}
