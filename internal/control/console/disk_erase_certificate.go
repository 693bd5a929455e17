package console

import (
	"cmp"
	"io"
	"mime"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
)

func certificatesHref(uuid string) string { return href("/disks/erasures", uuid) }

// certificatesPage shows a machine's certificates of erasure, in a form that prints on one page.
func certificatesPage(r *request) (*page, error) {
	uuid := r.PathValue("machine")
	p := &page{Parent: link("Erasures", "/disks/erasures"), Title: "Certificate of erasure", Static: true}
	signed, err := r.api.ErasureCertificate(r.ctx, uuid)
	if isNotFound(err) {
		return p.add(newCard("", empty{Title: "No disk of this machine has been erased"})), nil
	}
	if api.IsCode(err, api.CodeConflict) {
		return p.add(newCard("", empty{Title: "No certificate", Text: sentence(err.Error())})), nil
	}
	if err != nil {
		return p, err
	}
	first := signed.Erasures[0]
	p.Subtitle = api.Count(len(signed.Erasures), "disk") + " erased and verified by reading back"
	p.Buttons = []button{
		downloadButton("Download the CA's certificate", caDownloadPath),
		{Label: "Print", Print: true},
		downloadButton("Download", certificatesHref(uuid)+"/download").primary(),
	}
	if len(signed.Uncertified) > 0 {
		n := notice{Tone: display.Danger, Title: "These disks have no certificate, and may still hold data"}
		for _, d := range signed.Uncertified {
			n.Items = append(n.Items, d.Disk.Describe()+": "+d.Reason)
		}
		p.add(n)
	}
	p.add(facts{
		{"Machine", text(first.NodeName)},
		{"Serial number", mono(first.MachineSerial)},
		{"UUID", mono(first.ServerUUID)},
	})

	t := newTable(empty{}, "Disk", "Size", "Method", "Read back", "Erased (UTC)")
	var approvals, notes []string
	for _, e := range signed.Erasures {
		result := orZero(e.Result)
		t.add(
			"",
			mono(e.Disk.Name()).withDetail(diskModel(e.Disk).Text),
			text(display.Size(e.Disk.Size)),
			text(joinNonEmpty(string(result.Method), result.Technique)).withDetail("NIST SP 800-88 "+string(result.Category)),
			text(display.Size(result.Verification.BytesRead)).withDetail(result.Verification.Found),
			text(orZero(e.EndedAt).UTC().Format(time.DateTime)),
		)
		approved := "Approved on " + e.ApprovedAt.UTC().Format(time.DateOnly)
		approvals = append(approvals, audit.Attribute(approved, api.Cause{By: e.ApprovedBy, Reason: e.Reason}))
		notes = append(notes, result.Notes...)
	}
	p.add(newCard("", t))

	// Each distinct approval and note is printed once, with the disks that it applies to.
	for _, statement := range slices.Concat(distinct(approvals), distinct(notes)) {
		var disks []string
		for i, e := range signed.Erasures {
			if approvals[i] == statement || slices.Contains(orZero(e.Result).Notes, statement) {
				disks = append(disks, e.Disk.Name())
			}
		}
		if len(disks) == len(signed.Erasures) {
			disks = []string{"All disks"}
		}
		p.add(paragraph(strings.Join(disks, ", ") + ": " + sentence(statement)))
	}
	return p.add(paragraph("This page is a summary. The proof is the signed file " + certificatesFile(first) +
		", which anyone who has the certificate of the fleet's CA can check with muster disk erasure verify.")), nil
}

func distinct(texts []string) []string { return slices.Compact(slices.Sorted(slices.Values(texts))) }

// certificatesFile returns the file name for a machine's certificates. The machine chooses its own
// name, so that name is used only if it is a valid hostname.
func certificatesFile(e api.Erasure) string {
	name := cmp.Or(e.NodeName, e.ServerUUID)
	if !api.ValidHostname(strings.ToLower(name)) {
		name = "machine"
	}
	return name + "-erasure.json"
}

func serveCertificates(r *request) {
	signed, err := r.api.ErasureCertificate(r.ctx, r.PathValue("machine"))
	if err != nil {
		r.writeError(err)
		return
	}
	name := certificatesFile(signed.Erasures[0])
	// The path may name a single erasure instead of a machine.
	if e := signed.Erasures[0]; e.ID == r.PathValue("machine") {
		name = "erasure-" + e.ID + ".json"
	}
	r.writeDownload(name, "application/json", signed.Document)
}

func (r *request) writeDownload(name, contentType, content string) {
	h := r.w.Header()
	h.Set("Content-Type", contentType)
	h.Set("Content-Disposition", mime.FormatMediaType("attachment", map[string]string{"filename": name}))
	limitWrite(r.w)
	io.WriteString(r.w, content)
}
