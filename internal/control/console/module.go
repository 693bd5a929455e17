package console

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	textdiff "github.com/rogpeppe/go-internal/diff"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/shipped"
	"muster.internal/internal/proto/yamlfmt"
)

// versionsPerPage is small because each version comes with its whole definition.
const versionsPerPage = 20

func modulesPage(r *request) (*page, error) {
	add := []button{r.button("module-add-shipped"), r.button("module-add").primary()}
	p := (&page{Title: "Modules", Buttons: add}).add(r.filters(field{Name: "search", Label: "Search", Placeholder: "Search by name"}))
	modules, err := r.api.Modules(r.ctx, api.ModuleFilter{Paging: r.paging(), Search: r.query("search")})
	if err != nil {
		return p, err
	}
	fleet, err := r.api.FleetStatus(r.ctx, api.StatusFilter{})
	if err != nil {
		return p, err
	}
	t := newTable(r.emptyUnlessFiltered(empty{Title: "No modules yet", Buttons: add,
		Text: "A module is a list of files, packages, services and containers, with a rule for the nodes that run it."}, "search"),
		"Module", "Version", "Healthy", "Updated", "Latest rollout", "Version added")
	for _, v := range modules.Items {
		version, healthy, updated, rollout := badge("not_deployed"), value{}, value{}, value{}
		if v.Desired {
			version = versionLink(v.Name, v.Version)
		}
		if s, ok := fleet.Modules[v.Name]; ok {
			healthy = progress(s.Healthy, s.Desired, moduleTone(s), fmt.Sprintf("%d of %d", s.Healthy, s.Desired))
			if s.Healthy < s.Minimum {
				healthy.Warning = fmt.Sprint("Below its minimum of ", s.Minimum)
			}
			updated, rollout = textf("%d of %d", s.Updated, s.Desired), badge(s.Rollout).linkedTo(href("/rollouts", v.Name))
		}
		t.add(v.Name, moduleLink(v.Name).withDetail(sentenceCase(v.Place)), version, healthy, updated, rollout, at(v.AddedAt).withDetail(actorName(v.AddedBy))).
			withMenu(r.button("module-edit", "name", v.Name), removeOrDeployButton(r, v))
	}
	return p.add(newCard("", t.paginate(r, modules.Next))), nil
}

func moduleTone(s api.ModuleStatus) tone {
	switch {
	case s.Healthy < s.Minimum:
		return danger
	case s.Healthy < s.Desired:
		return warning
	}
	return good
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
		if err != nil || v.Name == name {
			return v, err
		}
	}
	return api.ModuleVersion{}, api.Problemf(api.CodeNotFound, "there is no module %.64q", name)
}

// newestVersionUpTo returns the newest version of a module whose number is at most limit,
// with its definition. It returns the zero value if there is none.
func newestVersionUpTo(r *request, name string, limit int64) (api.ModuleVersion, error) {
	for v, err := range api.Each(r.ctx, r.api.ModuleVersions, api.ModuleVersionFilter{Module: name, Paging: api.Paging{Limit: versionsPerPage}}) {
		if err != nil || v.Version <= limit {
			return v, err
		}
	}
	return api.ModuleVersion{}, nil
}

// findVersion returns a version of a module with its definition.
func findVersion(r *request, name, version string) (api.ModuleVersion, error) {
	n, _ := strconv.ParseInt(version, 10, 64) // no version is 0
	v, err := newestVersionUpTo(r, name, n)
	if err == nil && (v.Document == nil || v.Version != n) {
		err = api.Problemf(api.CodeNotFound, "module %.64q has no version %.20q", name, version)
	}
	return v, err
}

// findDefinition is like findModule, but includes the definition.
func findDefinition(r *request, name string) (api.ModuleVersion, error) {
	v, err := findModule(r, name)
	if err != nil {
		return v, err
	}
	return findVersion(r, name, fmt.Sprint(v.Version))
}

// moduleTab returns the function for one tab of a module's page.
func moduleTab(build func(r *request, p *page, v api.ModuleVersion) error) pageFunc {
	return func(r *request) (*page, error) {
		v, err := findModule(r, r.PathValue("name"))
		if err != nil {
			return nil, err
		}
		base := href("/modules", v.Name)
		p := &page{
			Parent: link("Modules", "/modules"), Title: v.Name, Subtitle: joinNonEmpty(fmt.Sprint("Version ", v.Version), sentenceCase(v.Place)),
			Buttons: []button{r.button("module-set-desired", "name", v.Name), r.button("module-edit", "name", v.Name).primary()},
			Menu:    []button{r.button("module-rm", "name", v.Name).disabledIf(!v.Desired, "The module is not deployed.")},
			Tabs:    r.tabs("Placements", base, "Definition", base+"/definition", "Versions", base+"/versions", "Rollouts", base+"/rollouts"),
		}
		if !v.Desired {
			p.Status, p.Buttons[0] = []value{badge("not_deployed")}, removeOrDeployButton(r, v)
		}
		return p, build(r, p, v)
	}
}

func modulePlacementsTab(r *request, p *page, v api.ModuleVersion) error {
	fleet, err := r.api.FleetStatus(r.ctx, api.StatusFilter{})
	if err != nil {
		return err
	}
	if err := addPlanningNotice(r, p); err != nil {
		return err
	}
	if s, ok := fleet.Modules[v.Name]; ok {
		healthy := tile{Label: "Healthy", Figure: fmt.Sprint(s.Healthy), Detail: "All are available", Tone: moduleTone(s)}
		switch {
		case s.Healthy < s.Minimum:
			healthy.Detail = fmt.Sprint("Below the minimum of ", s.Minimum)
		case s.Healthy < s.Desired:
			healthy.Detail = fmt.Sprint(s.Desired-s.Healthy, " not available")
		case s.Desired == 0:
			healthy.Detail, healthy.Tone = "Nothing matches the module's rule", warning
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
	if t.Empty.Buttons = []button{linkButton("See the plan", "/plans")}; !v.Desired {
		t.Empty = empty{Title: "This module is not deployed", Text: "Its versions are stored, but none is desired.", Buttons: []button{removeOrDeployButton(r, v)}}
	}
	p.add(newCard("", t))
	return nil
}

func moduleRolloutsTab(r *request, p *page, v api.ModuleVersion) error {
	rollouts, err := r.api.Rollouts(r.ctx, api.RolloutFilter{Paging: r.paging(), Module: v.Name})
	if err != nil {
		return err
	}
	t := rolloutTable(rollouts.Items, empty{Title: "No rollouts", Text: "A rollout starts when a version becomes the desired one."})
	p.add(newCard("", addRolloutMenus(r, t, rollouts.Items).paginate(r, rollouts.Next)))
	return nil
}

func moduleVersionsTab(r *request, p *page, current api.ModuleVersion) error {
	versions, err := r.api.ModuleVersions(r.ctx, api.ModuleVersionFilter{Module: current.Name, Paging: api.Paging{After: r.query(cursorParam), Limit: versionsPerPage}})
	if err != nil {
		return err
	}
	t := newTable(empty{Title: "No more versions"}, "Version", "Status", "Placement rule", "Resources", "Added", "By")
	for _, v := range versions.Items {
		version, status := versionLink(v.Name, v.Version), text("Stored")
		if v.Desired {
			status = value{Text: "Desired", Badge: good}
		}
		t.add(version.Text, link("Version "+version.Text, version.Href), status, text(sentenceCase(v.Place)), number(len(v.Document.Resources)), at(v.AddedAt), text(actorName(v.AddedBy))).
			withMenu(makeDesiredButton(r, v))
	}
	p.add(newCard("", t.paginate(r, versions.Next)))
	return nil
}

func makeDesiredButton(r *request, v api.ModuleVersion) button {
	return r.button("module-set-desired", "name", v.Name, "version", fmt.Sprint(v.Version)).labeled("Make desired").disabledIf(v.Desired, "This is the desired version.")
}

// moduleDefinitionTab shows the version in the path, or else the current one.
func moduleDefinitionTab(r *request, p *page, current api.ModuleVersion) error {
	p.Static, p.Tabs[1].Current = true, true
	number := r.PathValue("version")
	if number == "" {
		number = fmt.Sprint(current.Version)
	}
	v, err := findVersion(r, current.Name, number)
	if err != nil {
		return err
	}
	definition := card{Title: "Version " + number, Note: "Added by " + actorName(v.AddedBy), Body: []component{code{Text: definitionText(v.Document)}}}
	if !v.Desired {
		definition.Buttons = []button{makeDesiredButton(r, v)}
	}
	// Compare the current version with its predecessor, and any other with the current one.
	limit := current.Version
	if v.Version == current.Version {
		limit--
	}
	other, err := newestVersionUpTo(r, v.Name, limit)
	if err != nil || other.Document == nil {
		p.add(definition)
		return err
	}
	p.add(columns{definition, newCard(fmt.Sprint("Changes from version ", other.Version), definitionDiff(other.Document, v.Document))})
	return nil
}

// definitionText returns m as YAML. It omits the version, so that an edited copy gets the
// next one.
func definitionText(m *module.Module) string {
	draft, b := *m, new(strings.Builder)
	draft.Version = 0
	yamlfmt.Write(b, draft) // a module is plain data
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
		case ' ': // an unchanged item of a YAML list must not look like a removed line
			line = "\u00a0" + line[1:]
		}
		lines = append(lines, line)
	}
	return lines
}

// moduleField adds a field for a module's definition. It returns nil unless that is valid.
func (d *dialog) moduleField(initial string) *module.Module {
	source := d.textarea(field{Name: "definition", Label: "Definition", Required: true, Value: initial, Help: "YAML or JSON. Without a version, it gets the next number.",
		Placeholder: "module: motd\nplace: {each_node: true}\nresources:\n- file: {path: /etc/motd, template: \"This is {{ node.hostname }}\\n\"}"})
	if strings.TrimSpace(source) == "" {
		return nil
	}
	m, err := module.ParseDraft("definition", []byte(source))
	if err != nil {
		d.reject(strings.ReplaceAll(strings.ReplaceAll(err.Error(), "definition: ", ""), "\n", "; "))
		return nil
	}
	return &m
}

// previewModuleChange shows what the planner would do, and returns the impacts. It leaves
// a refusal to the request itself.
func (d *dialog) previewModuleChange(w api.WhatIf) []api.Impact {
	plan, err := d.request.api.Plan(d.request.ctx, w)
	if err != nil {
		return nil
	}
	if last := plan.Last; last != nil && w.AddModule != nil { // show the module's own blockers, even if they are not new
		aboutOthers := func(l api.PlanLine) bool { return l.Module != w.AddModule.Name }
		last.Report = api.PlanReport{Refused: explain.Lines(last.Report.Refused, aboutOthers), Waits: explain.Lines(last.Report.Waits, aboutOthers)}
	}
	d.Preview = append(d.Preview, planSummary(plan)...)
	return plan.Impacts
}

// finishModuleChange reports that v was stored or became the desired version.
func (d *dialog) finishModuleChange(v api.ModuleVersion) {
	d.Done, d.Location = fmt.Sprintf("Version %d of %s is desired", v.Version, v.Name), href("/modules", v.Name)
	if !v.Desired {
		d.Done, d.Location = fmt.Sprintf("Stored version %d of %s", v.Version, v.Name), d.Location+"/versions"
	}
	if len(v.Notes) > 0 {
		d.Location, d.Result = "", []component{notice{Tone: good, Title: d.Done, Items: v.Notes}}
	}
}

// buildModuleAdd completes a dialog that adds m, which is nil while the input is invalid.
// source is the command's arguments that name m.
func buildModuleAdd(r *request, d *dialog, m *module.Module, source ...string) error {
	storeOnly := d.checkbox(field{Name: "store_only", Label: "Store this version without deploying it"}, false)
	d.Wide, d.Submit = true, "Deploy"
	if storeOnly {
		d.Submit = "Store"
	}
	d.Command = command(append([]string{"module", "add", toggle("store-only", storeOnly)}, source...)...)
	d.Run = func(ctx context.Context) error {
		v, err := r.api.AddModule(ctx, api.AddModuleRequest{Module: orZero(m), StoreOnly: storeOnly, Confirm: d.confirmedModules(ctx)})
		if err == nil {
			d.finishModuleChange(v)
		}
		return err
	}
	if m == nil {
		return nil
	}
	current, err := findDefinition(r, m.Name)
	switch {
	case api.IsCode(err, api.CodeNotFound):
	case err != nil:
		return err
	case current.Desired && definitionText(current.Document) == definitionText(m):
		d.Preview = []component{notice{Tone: neutral, Text: fmt.Sprintf("This is the same as version %d, which is desired.", current.Version)}}
		return nil
	default:
		d.Preview = []component{newCard(fmt.Sprint("Changes from version ", current.Version), definitionDiff(current.Document, m))}
	}
	if !storeOnly {
		d.previewModuleChange(api.WhatIf{AddModule: m})
	}
	return nil
}

func buildSetDesired(r *request, d *dialog) error {
	d.Subject, d.Wide, d.Text = r.query("name"), true, "A rollout takes the version to every placement, within the disruption budget. Data is not restored."
	current, err := findDefinition(r, d.Subject)
	if err != nil {
		return err
	}
	versions, err := r.api.ModuleVersions(r.ctx, api.ModuleVersionFilter{Module: d.Subject, Paging: api.Paging{Limit: versionsPerPage}})
	if err != nil {
		return err
	}
	f, listed := field{Name: "version", Label: "Version", Value: r.query("version")}, r.query("version") == ""
	for _, v := range versions.Items {
		c := choice{fmt.Sprint(v.Version), joinNonEmpty(fmt.Sprint("Version ", v.Version), "added "+relativeTime(v.AddedAt, r.now)+" by "+actorName(v.AddedBy))}
		if v.Desired {
			c.Label += " (desired)"
		} else if f.Value == "" {
			f.Value = c.Value
		}
		f.Options, listed = append(f.Options, c), listed || c.Value == f.Value
	}
	if !listed {
		f.Options = append(f.Options, choice{f.Value, "Version " + f.Value})
	}
	number := d.choose(f)
	v, err := findVersion(r, d.Subject, number)
	if err != nil {
		return err
	}
	if !current.Desired {
		d.Title, d.Submit, d.Text = "Deploy module", "Deploy module", "The version becomes the desired one, and the planner places it."
	}
	d.Command, d.Revision = command("module", "set-desired", d.Subject, number), fmt.Sprint(current.Version, current.Desired)
	if v.Desired {
		d.Blocked = "This is already the desired version."
		return nil
	}
	if v.Version != current.Version {
		d.Preview = []component{newCard(fmt.Sprint("Changes from version ", current.Version), definitionDiff(current.Document, v.Document))}
	}
	d.Impacts = d.previewModuleChange(api.WhatIf{AddModule: v.Document}) // the operation has no dry run
	d.Run = func(ctx context.Context) error {
		v, err := r.api.SetDesiredVersion(ctx, v.Name, v.Version, d.confirmedModules(ctx)...)
		d.finishModuleChange(v)
		return err
	}
	return nil
}

var moduleActions = []*action{{
	ID: "module-add", Label: "Add module", Permission: api.ActPlanChange, DryRun: true,
	Build: func(r *request, d *dialog) error {
		return buildModuleAdd(r, d, d.moduleField(""), "FILE")
	},
}, {
	ID: "module-add-shipped", Label: "Add built-in module", Permission: api.ActPlanChange, DryRun: true,
	Build: func(r *request, d *dialog) error {
		name := d.choose(field{Name: "name", Label: "Module", Options: literalChoices(shipped.Names()...)})
		source, found := shipped.Find(name)
		if !found {
			return api.Problemf(api.CodeNotFound, "no built-in module is named %.40q", name)
		}
		m, err := module.ParseDraft(name, source.Text)
		if err != nil {
			return err
		}
		err = buildModuleAdd(r, d, &m, "--shipped", name)
		d.Preview = slices.Concat([]component{paragraph(source.What)}, d.Preview, []component{code{Label: "Definition", Text: string(source.Text)}})
		return err
	},
}, {
	ID: "module-edit", Label: "Edit definition", Permission: api.ActPlanChange, DryRun: true,
	Build: func(r *request, d *dialog) error {
		v, err := findDefinition(r, r.query("name"))
		if err != nil {
			return err
		}
		d.Subject, d.Revision, d.Text = v.Name, fmt.Sprint(v.Version, v.Desired), "Versions never change, so your edit becomes a new version."
		m := d.moduleField(definitionText(v.Document))
		if m != nil && m.Name != v.Name {
			d.reject("a module cannot be renamed; add a new module instead")
			m = nil
		}
		return buildModuleAdd(r, d, m, v.Name+".yaml")
	},
}, {
	ID: "module-set-desired", Label: "Set desired version", Permission: api.ActPlanChange, Build: buildSetDesired,
}, {
	ID: "module-rm", Label: "Remove module", Permission: api.ActPlanChange, Destructive: true, DryRun: true,
	Build: func(r *request, d *dialog) error {
		v, err := findModule(r, r.query("name"))
		if err != nil {
			return err
		}
		d.Subject, d.Revision = v.Name, fmt.Sprint(v.Version)
		d.Text = "All placements end, and agents remove the resources that they created for them. Data is not erased. The versions stay stored, so you can deploy it again."
		if !v.Desired {
			d.Blocked = "The module is not deployed."
		}
		d.previewModuleChange(api.WhatIf{RemoveModule: v.Name})
		d.Command, d.Done = command("module", "rm", v.Name), "The placements of "+v.Name+" will be removed"
		d.Run = func(ctx context.Context) error { return r.api.RemoveModule(ctx, v.Name, d.confirmedModules(ctx)...) }
		return nil
	},
}}
