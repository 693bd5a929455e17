package console

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/shipped"
)

var moduleActions = []*action{{
	ID:        "module-add",
	Label:     "Add module",
	Operation: api.OpAddModule,
	Reason:    true,
	DryRun:    true,
	Build:     buildModuleStart,
}, {
	ID:        "module-add-shipped",
	Label:     "Add shipped module",
	Operation: api.OpAddModule,
	Reason:    true,
	DryRun:    true,
	Build: func(r *request, d *dialog) error {
		name := d.choose(field{
			Name:     "name",
			Label:    "Module",
			Required: true,
			Options:  append([]choice{{"", "Choose a module"}}, literalChoices(shipped.Names()...)...),
		})
		if name == "" {
			var all properties
			for _, m := range shipped.All() {
				purpose, _, _ := strings.Cut(m.What, ". ")
				all = append(all, property{m.Name, text(sentence(purpose))})
			}
			d.Wide = true
			d.Submit = "Deploy"
			d.Preview = []component{all}
			return nil
		}
		source, found := shipped.Find(name)
		if !found {
			return api.Problemf(api.CodeNotFound, "no shipped module is named %.40q", name)
		}
		m, err := source.Parse()
		if err != nil {
			return err
		}
		err = buildModuleAdd(r, d, &m, "--shipped", name)
		d.Preview = slices.Insert(d.Preview, 0, component(paragraph(source.What)))
		d.Appendix = code{Label: "Definition", Text: string(source.Text)}
		return err
	},
}, {
	ID:        "module-edit",
	Label:     "Edit definition",
	Operation: api.OpAddModule,
	Reason:    true,
	DryRun:    true,
	Build: func(r *request, d *dialog) error {
		v, err := findDefinition(r, r.query("name"))
		if err != nil {
			return err
		}
		d.Subject = v.Name
		d.Revision = fmt.Sprint(v.Version, v.Desired)
		d.Text = "Versions never change, so your edit becomes a new version."
		m := d.moduleField(definitionText(v.Document))
		if m != nil && m.Name != v.Name {
			d.reject("a module cannot be renamed; add a new module instead")
			m = nil
		}
		return buildModuleAdd(r, d, m, v.Name+".yaml")
	},
}, {
	ID:        "module-set-desired",
	Label:     "Set desired version",
	Operation: api.OpSetDesiredVersion,
	Reason:    true,
	DryRun:    true,
	Build:     buildSetDesired,
}, {
	ID:          "module-rm",
	Label:       "Remove module",
	Operation:   api.OpRemoveModule,
	Reason:      true,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		v, err := findModule(r, r.query("name"))
		if err != nil {
			return err
		}
		d.Subject = v.Name
		d.Revision = fmt.Sprint(v.Version)
		d.Text = "All placements end, and agents remove the resources that they created for them. Data is not erased. " +
			"The versions stay stored, so you can deploy it again."
		if !v.Desired {
			d.Blocked = "The module is not deployed."
		}
		d.Command = command("module", "rm", v.Name)
		d.Done = "The placements of " + v.Name + " will be removed"
		d.Run = func(ctx context.Context) error { return r.api.RemoveModule(ctx, v.Name, d.confirmedModules(ctx)...) }
		return nil
	},
}}

// buildModuleAdd completes a dialog that adds module m. m is nil while the input is invalid. The
// dialog shows an equivalent "muster module add" command; the source arguments are appended to that
// command to name the module, for example by a file name.
func buildModuleAdd(r *request, d *dialog, m *module.Module, source ...string) error {
	storeOnly := d.checkbox(field{Name: "store_only", Label: "Store this version without deploying it"}, false)
	d.Wide = true
	d.Submit = "Deploy"
	if storeOnly {
		d.Submit = "Store"
	}
	d.Command = command(append([]string{"module", "add", toggle("store-only", storeOnly)}, source...)...)
	d.Run = func(ctx context.Context) error {
		v, err := r.api.AddModule(ctx, api.AddModuleRequest{
			Module:    orZero(m),
			StoreOnly: storeOnly,
			Confirm:   d.confirmedModules(ctx),
		})
		if err != nil {
			return d.locateErrors("definition", err)
		}
		d.finishModuleChange(v)
		return nil
	}
	if m == nil {
		return nil
	}
	current, err := findDefinition(r, m.Name)
	switch {
	case isNotFound(err):
		// The module is new, so there is nothing to compare with.
	case err != nil:
		return err
	case current.Desired && definitionText(current.Document) == definitionText(m):
		d.Preview = []component{notice{
			Tone: display.Neutral,
			Text: fmt.Sprintf("This is the same as version %d, which is desired.", current.Version),
		}}
	default:
		d.Preview = []component{changesCard(current, m)}
	}
	return nil
}

func buildSetDesired(r *request, d *dialog) error {
	d.Subject = r.query("name")
	d.Wide = true
	d.Text = "A rollout takes the version to every placement, within the disruption budget. Data is not restored."
	current, err := findDefinition(r, d.Subject)
	if err != nil {
		return err
	}
	versions, err := r.api.ModuleVersions(r.ctx, api.ModuleVersionFilter{
		Module: d.Subject,
		Paging: api.Paging{Limit: versionsPerPage},
	})
	if err != nil {
		return err
	}

	// The drop-down list offers the newest versions. It preselects the version in the URL, or else the
	// newest one other than the desired version. An older version in the URL is added to the list.
	f := field{Name: "version", Label: "Version", Value: r.query("version")}
	for _, v := range versions.Items {
		c := choice{
			fmt.Sprint(v.Version),
			joinNonEmpty(fmt.Sprint("Version ", v.Version), "added "+relativeTime(v.AddedAt, r.now)+" by "+actorName(v.AddedBy)),
		}
		if v.Desired {
			c.Label += " (desired)"
		} else if f.Value == "" {
			f.Value = c.Value
		}
		f.Options = append(f.Options, c)
	}
	isListed := slices.ContainsFunc(f.Options, func(c choice) bool { return c.Value == f.Value })
	if f.Value != "" && !isListed {
		f.Options = append(f.Options, choice{f.Value, "Version " + f.Value})
	}
	number := d.choose(f)
	v, err := findVersion(r, d.Subject, number)
	if err != nil {
		return err
	}

	if !current.Desired {
		d.Title = "Deploy module"
		d.Submit = "Deploy module"
		d.Text = "The version becomes the desired one, and the planner places it."
	}
	d.Command = command("module", "use", d.Subject, number)
	d.Revision = fmt.Sprint(current.Version, current.Desired)
	if v.Desired {
		// The operator may choose the version that is already desired only to acknowledge that a failed
		// rollout of another version was rolled back.
		failed, err := findRolledBack(r, v.Name)
		if failed == nil {
			d.Blocked = "This is already the desired version."
			return err
		}
		d.Text = fmt.Sprintf("The module keeps this version, and the rollback of version %d no longer needs attention.",
			failed.To.Version)
	}
	if v.Version != current.Version {
		d.Preview = []component{changesCard(current, v.Document)}
	}
	d.Run = func(ctx context.Context) error {
		v, err := r.api.SetDesiredVersion(ctx, v.Name, v.Version, d.confirmedModules(ctx)...)
		if err != nil {
			return err
		}
		d.finishModuleChange(v)
		return nil
	}
	return nil
}

// moduleField adds a field for a module's definition, and returns the parsed module. It returns nil
// if the field is empty or invalid.
func (d *dialog) moduleField(initial string) *module.Module {
	source := d.textarea(field{
		Name:     "definition",
		Label:    "Definition",
		Required: true,
		Value:    initial,
		Help:     "YAML or JSON. Without a version, it gets the next number.",
		Placeholder: "module: motd\nplace: {each_node: true}\nresources:\n- file: {path: /etc/motd, template: " +
			"\"This is {{ node.hostname }}\\n\"}\n  adopt: true\n  resolve: take",
	})
	if strings.TrimSpace(source) == "" {
		return nil
	}
	m, err := module.ParseDraft("definition", []byte(source))
	if err != nil {
		d.reject(describeDocumentErrors(source, err))
		return nil
	}
	return &m
}

// finishModuleChange reports that v was stored or became the desired version.
func (d *dialog) finishModuleChange(v api.ModuleVersion) {
	d.Done = fmt.Sprintf("Version %d of %s is desired", v.Version, v.Name)
	d.Location = href("/modules", v.Name)
	if !v.Desired {
		d.Done = fmt.Sprintf("Stored version %d of %s", v.Version, v.Name)
		d.Location += "/versions"
	}
	if len(v.Notes) > 0 {
		d.Location = ""
		d.Result = []component{notice{Tone: display.Good, Title: d.Done, Items: v.Notes}}
	}
}
