package console

import (
	"cmp"
	"context"
	"fmt"

	"muster.internal/api"
)

func caPage(r *request) (*page, error) {
	s, err := r.api.CAStatus(r.ctx)
	p := accessSection(r, downloadCAButton(),
		r.button("ca-rotate").primary().disabledIf(s.Rotating, "A rotation is in progress."),
		r.button("ca-retire").disabledIf(!s.Rotating, "There is no old CA."))
	if err != nil {
		return p, err
	}
	versions := newTable(empty{}, "Version", "State", "SHA-256 fingerprint", "Created", "Expires")
	for _, g := range s.Versions {
		versions.add(g.Fingerprint, text(fmt.Sprint(g.Version)), text(sentenceCase(string(g.State))), mono(g.Fingerprint), at(g.CreatedAt), at(g.NotAfter))
	}
	if p.add(newCard("", versions)); !s.Rotating {
		return p, nil
	}
	dependents := newTable(empty{Title: "Nothing needs the old CA", Text: "You can retire it."}, "Kind", "Name")
	for _, d := range s.Dependents {
		name := text(d.ID).withDetail(d.Name)
		if d.Kind == "node" {
			name = nodeLink(d.ID, d.Name)
		}
		dependents.add(d.Kind+d.ID, text(sentenceCase(d.Kind)), name)
	}
	return p.add(newCard("Still on the old CA: "+cmp.Or(s.DescribeDependents(), "none"), dependents)), nil
}

const caDownloadPath = "/access/ca/download"

func downloadCAButton() button {
	return downloadButton("Download the CA's certificate", caDownloadPath)
}

func serveCA(r *request) {
	v, err := r.api.Version(r.ctx)
	if err != nil {
		r.writeError(err)
		return
	}
	r.writeDownload("ca.pem", "application/x-pem-file", v.CA)
}

var caActions = []*action{{
	ID: "ca-rotate", Label: "Rotate CA", Operation: api.OpRotateCA,
	Build: func(r *request, d *dialog) error {
		d.Text = "This adds a new CA. Agents, booters and the CLI learn it on their own, and nodes get new certificates. The old CA stays valid until you retire it."
		d.Command, d.Done = command("admin", "ca", "rotate"), "Added a new CA"
		d.Run = func(ctx context.Context) error { return errorOf(r.api.RotateCA(ctx)) }
		return nil
	},
}, {
	ID: "ca-retire", Label: "Retire old CA", Operation: api.OpRetireCA, Destructive: true, DryRun: true,
	Build: func(r *request, d *dialog) error {
		d.Text = "Its node certificates are refused from now on, and programs that trust only the old CA can no longer connect. This cannot be undone."
		force := d.checkbox(field{Name: "force", Label: "Retire it even if nodes, booters or tokens still need it",
			Help: "Agents and booters recover when they reconnect."}, false)
		d.Command, d.Done = command("admin", "ca", "retire", toggle("force", force)), "Retired the old CA"
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.RetireCA(ctx, api.RetireCARequest{Force: force}))
		}
		return nil
	},
}}
