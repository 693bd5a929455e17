package console

import (
	"cmp"
	"context"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/display"
)

var eraseMachineAction = machineAction{
	action: action{
		ID:          "node-erase",
		Label:       "Erase all disks",
		Operation:   api.OpEraseMachine,
		Destructive: true,
		DryRun:      true,
	},
	Blocker: func(m api.MachineView) string {
		isLeaving := m.NodePolicy == api.PolicyGracefulRemove || m.NodePolicy == api.PolicyExpunged
		if m.NodeID == "" || (isLiveNode(m) && !isLeaving) {
			return "Only a machine that is removed or expunged can be erased."
		}
		return ""
	},
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		d.Title = "Erase"
		d.Text = "The machine restarts into the enrollment image, erases and verifies its disks, and powers off. " +
			"Each verified disk gets a signed certificate."
		erase, err := showMachineErasure(d, m, "Erase")
		if err != nil {
			return err
		}
		reason := d.auditReason(false)
		confirmMachine(d, m.MachineView)
		d.Command = command("machine", "erase", m.NodeID, reason.option())
		d.Done = "Approved the erasure of " + m.Name
		d.Run = func(ctx context.Context) error {
			erase.Reason = reason.value(ctx)
			return errorOf(r.api.EraseMachine(ctx, m.NodeID, *erase))
		}
		return nil
	},
}

// offerMachineErasure adds a checkbox for erasing a machine after its removal. It returns the request
// for the erasure, or nil if the checkbox is not ticked. The given reason goes into the erasure
// certificates.
func offerMachineErasure(d *dialog, m api.MachineDetail, reason string) (*api.EraseMachineRequest, error) {
	wanted := d.checkbox(field{
		Name:  "erase",
		Label: "Erase all of its disks afterwards",
		Help:  "The machine restarts to erase them, and then powers off.",
	}, false)
	if !wanted {
		return nil, warnOfCanceledErasure(d, m)
	}
	erase, err := showMachineErasure(d, m, d.Submit+" and erase")
	if err != nil {
		return nil, err
	}
	erase.Reason = reason
	return erase, nil
}

// warnOfCanceledErasure warns if the node is being removed with an erasure that is still waiting for
// the removal, because expunging the node would cancel that erasure.
func warnOfCanceledErasure(d *dialog, m api.MachineDetail) error {
	if m.Node == nil || m.NodePolicy != api.PolicyGracefulRemove {
		return nil
	}
	n, err := d.request.api.Node(d.request.ctx, m.NodeID)
	if err != nil {
		return err
	}
	if n.Erasure.IsOpen() && !n.Erasure.IsDue() {
		d.Consequences = append(d.Consequences, notice{
			Tone: display.Warning,
			Text: "An erasure was approved with this node's removal. An expunge cancels it, unless you choose to erase again.",
		})
	}
	return nil
}

// showMachineErasure shows the plan for erasing a machine's disks, and returns the request that approves
// the plan. The request's Confirm field is already filled in, so the caller must make the operator type
// the machine's serial number. The submit button's text is submitText, followed by the number of disks.
//
// The list of disks goes last, so that a long list cannot push the warnings out of view. The dialog
// displays the plan's digest, so the submission fails if the disks have changed since they were shown.
func showMachineErasure(d *dialog, m api.MachineDetail, submitText string) (*api.EraseMachineRequest, error) {
	p, err := d.request.api.PlanMachineErasure(d.request.ctx, m.NodeID, "")
	if err != nil {
		return nil, err
	}
	summary := notice{
		Tone:  display.Danger,
		Title: "All data on " + api.Count(len(p.Disks), "disk") + " will be destroyed",
		Text:  "The list is below. Plan " + display.ShortDigest(p.Digest) + ".",
	}
	erased := notice{Tone: display.Danger, Title: "These disks will be erased"}
	skipped := notice{Tone: display.Warning, Title: "These disks will not be erased"}
	erased.Items, skipped.Items = describeMachineErasure(p)
	d.Appendix = erased
	d.Consequences = append(d.Consequences, summary)
	if len(skipped.Items) > 0 {
		d.Consequences = append(d.Consequences, skipped)
	}
	d.Submit = submitText + " " + api.Count(len(p.Disks), "disk")
	return &api.EraseMachineRequest{Plan: p.Digest, Confirm: cmp.Or(m.Serial, m.ServerUUID)}, nil
}

// describeMachineErasure returns a line for each disk that p erases, and for each that it skips.
func describeMachineErasure(p api.MachineErasurePlan) (erased, skipped []string) {
	for _, e := range p.Disks {
		parts := []string{e.Disk.Describe(), display.Size(e.Disk.Size)}
		for _, c := range e.Disk.Contents {
			parts = append(parts, disklayout.DescribeContent(c))
		}
		erased = append(erased, strings.Join(parts, ", "))
	}
	for _, s := range p.Skipped {
		skipped = append(skipped, s.Disk.Describe()+": "+s.Reason)
	}
	return erased, skipped
}

func machineErasureCard(r *request, x *api.MachineErasure) component {
	buttons := []button{
		linkButton("View erasures", "/disks/erasures"),
		linkButton("Certificates", certificatesHref(x.ServerUUID)),
	}
	for _, e := range x.Erasures {
		if !e.State.Ended() {
			buttons = append(buttons, r.button("erasure-cancel", "id", e.ID))
			break
		}
	}
	return newCard("Erasure", stepTable(x.Steps)).withButtons(buttons...)
}
