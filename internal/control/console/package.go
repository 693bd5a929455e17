package console

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

const packageUploadCommand = "make package && muster image agent add dist"

func packagesPage(r *request) (*page, error) {
	p := r.sectionPage(r.button("package-add"))
	p.add(paragraph("Nodes install these when a module declares a version of muster-host."))
	p.add(r.filters(field{Name: "search", Label: "Search", Placeholder: "Search by file name"}))
	packages, err := r.api.Packages(r.ctx, api.PackageFilter{Paging: r.paging(), Search: r.query("search")})
	if err != nil {
		return p, err
	}
	t := newTable(
		r.emptyUnlessFiltered(empty{
			Title:   "No packages yet",
			Text:    "Upload the agent's packages to upgrade nodes without a package repository.",
			Command: packageUploadCommand,
		}, "search"),
		"Version", "Architecture", "Format", "Size", "Digest", "Added", "Added by",
	)
	for _, i := range packages.Items {
		t.add(
			i.Name,
			text(i.Version).withDetail(i.Name),
			text(i.Arch),
			text(i.Format),
			text(display.Size(i.Size)),
			mono(display.ShortDigest(i.Digest)),
			at(i.AddedAt),
			text(i.AddedBy),
		).withMenu(r.button("package-rm", "version", i.Version))
	}
	return p.add(newCard("", t.paginate(r, packages.Next))), nil
}

var packageActions = []*action{{
	ID:        "package-add",
	Label:     "Add packages",
	Operation: api.OpAddPackage,
	Build: func(_ *request, d *dialog) error {
		d.ReadOnly = true
		d.Text = "An admin uploads packages from the command line. Nodes run them as root."
		d.Details = []component{code{"In a clone of muster's repository", packageUploadCommand}}
		return nil
	},
}, {
	ID:          "package-rm",
	Label:       "Remove version",
	Operation:   api.OpRemovePackages,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		d.Subject = r.query("version")
		d.Text = "Every package of this version is deleted. Nodes that have installed it keep it. " +
			"A version that a module or a declaration uses cannot be removed."
		d.Command = command("image", "agent", "rm", orPlaceholder(d.Subject, "VERSION"))
		d.Done = "Removed the packages of version " + d.Subject
		d.Location = "/packages"
		d.Run = func(ctx context.Context) error { return r.api.RemovePackages(ctx, d.Subject) }
		return nil
	},
}}
