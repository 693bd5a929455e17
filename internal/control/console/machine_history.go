package console

import (
	"muster.internal/api"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
)

// machineTimelinePage shows a machine's history. It is normally a tab of the machine's page, but it
// also works by itself for a machine that has been deleted.
func machineTimelinePage(r *request) (*page, error) {
	p, err := machineTab(func(r *request, p *page, m api.MachineDetail) error {
		if m.ServerUUID == "" {
			p.add(newCard("", empty{
				Title:   "This machine has not registered yet",
				Buttons: []button{linkButton("Search the audit log", withQuery("/audit", "search", m.ID))},
			}))
			return nil
		}
		return addTimeline(r, p, m.ServerUUID)
	})(r)
	if p == nil && isNotFound(err) {
		p = &page{Parent: link("Machines", "/machines"), Title: "Deleted machine", Subtitle: r.PathValue("ref")}
		if err := addTimeline(r, p, r.PathValue("ref")); err != nil {
			return nil, err
		}
		return p, nil
	}
	return p, err
}

func addTimeline(r *request, p *page, machine string) error {
	all := r.query("all") != ""
	history, err := r.api.RegistrationHistory(r.ctx, machine, api.HistoryFilter{Paging: r.paging(), All: all})
	if err != nil {
		return err
	}
	var timeline steps
	for _, e := range history.Items {
		detail := prefixed("Rollout ", api.ShortID(e.Rollout))
		if all {
			detail = joinNonEmpty(detail, sentenceCase(audit.StateNote(e)))
		}
		timeline = append(timeline, step{
			Tone:   auditTone(e.Action, e.By),
			Title:  text(sentenceCase(e.Text)),
			Detail: detail,
			Aside:  at(e.At),
		})
	}
	toggle := linkButton("Show internal steps", r.changeQuery("all", "true"))
	if all {
		toggle = linkButton("Hide internal steps", r.changeQuery("all", ""))
	}
	var body component = timeline
	if len(timeline) == 0 {
		body = empty{Title: "Only internal steps are on this page"}
	}
	p.add(newCard("Who did what", body, pager{new(table).paginate(r, history.Next)}).withButtons(toggle))
	return nil
}

// policyNotices says who cordoned or drained a node, and why. It returns nothing if the node's history
// cannot be read, so that the rest of the page is still shown.
func policyNotices(r *request, m api.MachineView) []component {
	if !audit.IsOutOfService(m) {
		return nil
	}
	history, err := r.api.RegistrationHistory(r.ctx, m.ServerUUID, api.HistoryFilter{})
	if err != nil {
		return nil
	}
	e := audit.PolicyChange(history.Items, m.NodePolicy)
	if e == nil {
		return nil
	}
	return []component{notice{Tone: display.Neutral, Text: sentenceCase(e.Text) + " (" + relativeTime(e.At, r.now) + ")"}}
}
