package console

import (
	"context"

	"muster.internal/api"
	"muster.internal/internal/domain/burnin"
	"muster.internal/internal/domain/display"
)

var burnInActions = []machineAction{
	{
		action: action{ID: "burn-in-start", Label: "Start burn-in", Operation: api.OpStartBurnIn, DryRun: true},
		Blocker: func(m api.MachineView) string {
			if m.Registration != api.AwaitingSetup && (m.NodePolicy != api.PolicyQuiesce || m.NodeState != api.NodeQuiesced) {
				return "The machine must await setup, or be drained."
			}
			return ""
		},
		Many: func(r *request, d *dialog, s machineSelection) error {
			d.Text = "The machine tests its memory under load and reads its disks. Nothing is written to a disk. " +
				"Approving, uncordoning, rebooting or patching it cancels the burn-in."
			seconds := d.duration(field{
				Name:  "duration_seconds",
				Label: "Duration",
				Help:  "By default that of the boot policy, or else 1h.",
			})
			s.setCommand(func(m api.MachineDetail) []string {
				return []string{"machine", "burn-in", "start", m.ServerUUID, option("duration", formatSeconds(seconds))}
			})
			s.setRun("Started the burn-in of", func(ctx context.Context, m api.MachineDetail) error {
				return errorOf(r.api.StartBurnIn(ctx, m.ServerUUID, api.BurnInRequest{Seconds: seconds}))
			})
			return nil
		},
	},
	{
		action:  action{ID: "burn-in-cancel", Label: "Cancel burn-in", Operation: api.OpCancelBurnIn, DryRun: true},
		Blocker: requireRegistration,
		Many: func(r *request, d *dialog, s machineSelection) error {
			d.Text = "The burn-in does not pass. A fault that it has found still counts."
			s.setCommand(func(m api.MachineDetail) []string { return []string{"machine", "burn-in", "cancel", m.ServerUUID} })
			s.setRun("Canceled the burn-in of", func(ctx context.Context, m api.MachineDetail) error {
				return errorOf(r.api.CancelBurnIn(ctx, m.ServerUUID))
			})
			return nil
		},
	},
}

func addBurnInCards(r *request, p *page, m api.MachineDetail) error {
	b, err := r.api.BurnIn(r.ctx, m.ServerUUID)
	if err != nil && !isNotFound(err) {
		return err
	}
	next, all := machineButton(r, "burn-in-start", m.MachineView), link("All burn-ins", "/burn-ins")
	if b.ID == "" {
		p.add(card{
			Title: "Burn-in",
			More:  all,
			Body: []component{empty{
				Title:   "The machine has had no burn-in",
				Buttons: []button{next},
				Text:    "A burn-in tests the memory and reads the disks of a machine that awaits setup or is drained.",
			}},
		})
		return nil
	}
	if b.State.IsOpen() {
		next = machineButton(r, "burn-in-cancel", m.MachineView)
	}
	parts := newTable(empty{Title: "No test has started"}, "Part", "State", "Tested", "Detail")
	for _, c := range b.Checks {
		parts.add("", mono(c.Part), labelBadge(burnin.CheckLabel(c)), text(burnin.Coverage(c)), text(burnin.Detail(c)))
	}
	p.add(card{
		Title:   "Burn-in",
		Buttons: []button{next},
		More:    all,
		Body: []component{properties{
			{"State", labelBadge(burnin.Label(b))},
			{"Detail", burnInDetail(b)},
			{"Requested", at(b.RequestedAt)},
			{"Requested by", text(actorName(b.RequestedBy))},
		}},
	}, newCard("Tested parts", parts))
	return nil
}

func burnInDetail(b api.BurnIn) value {
	if b.State == api.BurnInRunning {
		return progress(b.Percent, 100, display.Busy, burnin.Summary(b))
	}
	return text(burnin.Summary(b))
}

func burnInsPage(r *request) (*page, error) {
	p := r.sectionPage()
	p.add(r.filters(field{
		Name:        "state",
		Label:       "State",
		Placeholder: "Any state",
		Options:     choicesOf(api.BurnInStates...),
	}))
	found, err := r.api.BurnIns(r.ctx, api.BurnInFilter{Paging: r.paging(), State: api.BurnInState(r.query("state"))})
	if err != nil {
		return p, err
	}
	none := empty{Title: "No burn-ins yet", Text: "You can test a machine that awaits setup or is drained."}
	t := newTable(r.emptyUnlessFiltered(none, "state"), "Machine", "State", "Detail", "Requested")
	for _, b := range found.Items {
		t.add(
			b.ServerUUID,
			link(b.Name, href("/machines", b.ServerUUID, "conditions")),
			labelBadge(burnin.Label(b)),
			burnInDetail(b),
			changedBy(b.RequestedAt, b.RequestedBy),
		)
	}
	return p.add(newCard("", t.paginate(r, found.Next))), nil
}
