package console

import (
	"context"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/erasure"
	"muster.internal/internal/domain/lifecycle"
)

func erasuresPage(r *request) (*page, error) {
	p := r.sectionPage().add(r.filters(
		field{Name: "search", Label: "Search", Placeholder: "Serial number or machine"},
		field{Name: "state", Label: "State", Placeholder: "Any state", Options: choicesOf(api.ErasureStates...)},
	))
	erasures, err := r.api.Erasures(r.ctx, api.ErasureFilter{
		Paging: r.paging(),
		Search: r.query("search"),
		State:  api.ErasureState(r.query("state")),
	})
	if err != nil {
		return p, err
	}
	t := newTable(
		r.emptyUnlessFiltered(empty{
			Title: "No erasures yet",
			Text:  "You can erase an unadopted disk, or a disk that you remove from the fleet.",
		}, "search", "state"),
		"Disk", "State", "Machine", "Model", "Size", "Approved",
	)
	for _, e := range erasures.Items {
		t.add(
			e.ID,
			mono(e.Disk.Name()),
			badge(e.State).withDetail(sentence(e.Summary())),
			text(nodeLink(e.NodeID, e.NodeName).Text),
			diskModel(e.Disk),
			text(display.Size(e.Disk.Size)),
			changedBy(e.ApprovedAt, e.ApprovedBy),
		).withMenu(
			linkButton("Certificates of this machine", certificatesHref(e.ServerUUID)),
			linkButton("Download this certificate", certificatesHref(e.ID)+"/download").
				disabledIf(e.State != api.ErasureErased, "Only a verified erasure has a certificate."),
			r.button("erasure-cancel", "id", e.ID).disabledIf(e.State.Ended(), "The erasure has ended."),
		)
	}
	return p.add(newCard("", t.paginate(r, erasures.Next))), nil
}

var erasureActions = []*action{
	{
		ID:          "disk-erase",
		Label:       "Erase",
		Operation:   api.OpEraseDisk,
		Destructive: true,
		DryRun:      true,
		Build: func(r *request, d *dialog) error {
			nodeID, name, _ := strings.Cut(r.query("id"), "/")
			d.Text = "All data on the disk is destroyed. You can cancel only until the agent starts. " +
				"A verified erasure gets a signed certificate."
			p, err := r.api.PlanErasure(r.ctx, nodeID, name)
			if err != nil {
				return err
			}
			methods := []choice{{"", "The strongest that is safe for the disk"}}
			methods = append(methods, literalChoices(erasure.MethodsFor(p.Disk)...)...)
			method := d.choose(field{Name: "method", Label: "Method", Options: methods})
			reason := d.auditReason(false)
			d.Command = command("disk", "erase", option("method", method), reason.option(),
				orPlaceholder(nodeID, "NODE"), "--", orPlaceholder(name, "DISK"))
			return buildErasure(d, nodeID, api.EraseDiskRequest{Disk: name, Method: api.ErasureMethod(method)}, reason)
		},
	},
	{
		ID:          "erasure-cancel",
		Label:       "Cancel erasure",
		Operation:   api.OpCancelErasure,
		Destructive: true,
		DryRun:      true,
		Build: func(r *request, d *dialog) error {
			e, err := r.api.Erasure(r.ctx, r.query("id"))
			if err != nil {
				return err
			}
			cancel := api.CancelErasureRequest{}
			d.Subject = e.Disk.Name()
			d.Text = "If the agent has not started, the disk keeps its data."
			if e.WholeMachine {
				d.Text += " The erasures of the machine's other disks end too."
			}
			// A pending erasure of a whole machine can have started on one of the other disks.
			if e.State == api.ErasureRunning || (e.WholeMachine && e.State == api.ErasurePending) {
				cancel.Force = d.checkbox(field{
					Name:  "force",
					Label: "Abandon the running erasure",
					Help:  "The disk is left partly erased, and gets no certificate.",
				}, false)
			}
			d.Command = command("disk", "erasure", "cancel", e.ID, toggle("force", cancel.Force))
			d.Done = "Ended the erasure of " + d.Subject
			d.Run = func(ctx context.Context) error { return errorOf(r.api.CancelErasure(ctx, e.ID, cancel)) }
			return nil
		},
	},
}

// buildErasure fills in a dialog that approves erasing a disk. The dialog displays the digest of the
// erasure plan, so the submission fails if the disk has changed since the operator saw it.
func buildErasure(d *dialog, nodeID string, req api.EraseDiskRequest, reason reasonInput) error {
	r := d.request
	p, err := r.api.PlanErasure(r.ctx, nodeID, req.Disk)
	if err != nil {
		return err
	}
	var contents []string
	for _, c := range p.Disk.Contents {
		contents = append(contents, disklayout.DescribeContent(c))
	}
	d.Subject = p.Disk.Name()
	if req.Removal == "" {
		d.Submit = "Erase the disk"
		d.Details = []component{facts{
			{"Machine", text(nodeLink(p.NodeID, p.NodeName).Text)},
			{"Path", mono(diskPaths(p.Disk))},
			{"Model", text(diskModel(p.Disk).Text)},
			{"Size", text(display.Size(p.Disk.Size))},
		}}
	}
	d.Consequences = append(d.Consequences, notice{
		Tone:  display.Danger,
		Title: "All data on this disk will be destroyed",
		Text:  "Plan " + display.ShortDigest(p.Digest) + ".",
		Items: contents,
	})
	answer, name := p.Confirmation()
	// The operator confirms by typing a value that identifies the disk, and the dialog itself checks that
	// input. The API request always carries the correct value, so that a dry run can reveal other reasons
	// for a refusal before anything is typed.
	d.confirmation(name, answer)
	d.Done = "Approved the erasure of " + d.Subject
	d.Location = "/disks/erasures"
	d.Run = func(ctx context.Context) error {
		req.Plan = p.Digest
		req.Confirm = answer
		req.Reason = reason.value(ctx)
		req.AbandonData = d.confirmedModules(ctx)
		return errorOf(r.api.EraseDisk(ctx, nodeID, req))
	}
	return nil
}

// wantsErasure adds a checkbox for erasing a disk after its removal, and reports whether it is ticked.
func wantsErasure(d *dialog) bool {
	return d.checkbox(field{
		Name:  "erase",
		Label: "Erase the disk afterwards",
		Help:  "Its data is destroyed once it is decommissioned.",
	}, false)
}

// buildRemovalWithErasure completes the dialog of a removal that also erases the disk.
func buildRemovalWithErasure(d *dialog, k api.NodeDisk, removal api.Event, reason reasonInput) error {
	verb := "remove"
	if removal == lifecycle.ExpungeDisk {
		verb = "expunge"
	}
	d.Submit = sentenceCase(verb) + " and erase the disk"
	d.Command = command("disk", verb, k.ID, reason.option(), "--erase")
	if _, err := showDiskLoss(d, k); err != nil {
		return err
	}
	return buildErasure(d, k.NodeID, api.EraseDiskRequest{Disk: k.ID, Removal: removal}, reason)
}
