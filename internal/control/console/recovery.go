package console

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
)

func recoveryPage(r *request) (*page, error) {
	// The page does not reload by itself, because the Recovery call is expensive. For every node whose
	// declaration the database has lost (a held node), it compares that declaration with the database's.
	p := &page{Title: "Recovery", Static: true}
	state, err := r.api.Recovery(r.ctx)
	if err != nil {
		return p, err
	}
	mode := tile{Label: "Recovery mode", Figure: "Off", Detail: "It starts if the database goes back in time"}
	if state.Active {
		mode.Figure = "On"
		mode.Tone = display.Danger
		mode.Detail = "Only operators are served"
		p.Buttons = []button{r.button("recovery-resume").primary()}
		p.add(notice{
			Tone:  display.Danger,
			Title: "The database went back to " + state.RestoredAt.UTC().Format(time.DateTime) + " UTC",
			Text:  sentence(state.Cause),
		})
		p.add(revocationWarning(state)...)
	}
	held := newTable(empty{Title: "No node is held"}, "Node", "Effect of accepting the rollback")
	for _, n := range pageOf(r, held, state.Held) {
		held.add(
			n.NodeID,
			nodeLink(n.NodeID, n.Hostname),
			text(sentenceCase(strings.Join(n.Effects(), ", "))),
		).withMenu(r.button("recovery-accept", "id", n.NodeID))
	}
	p.add(tiles{
		mode,
		{
			Label:  "Held nodes",
			Figure: fmt.Sprint(state.HeldTotal),
			Detail: "They keep a declaration that the database lost",
		},
		{Label: "Not yet connected", Figure: fmt.Sprint(state.Unchecked), Detail: "Nodes that may turn out to be held"},
	}, newCard("Held nodes", held))
	if len(state.LostChanges) == 0 {
		return p, nil
	}
	lost := newTable(empty{}, "Time (UTC)", "Action", "Subject", "Actor", "Repeated")
	for _, e := range state.LostChanges {
		lost.add(
			e.Hash,
			text(e.At.UTC().Format(time.DateTime)),
			text(stateLabel(e.Action)).withDetail(audit.Summary(e.AuditEntry)),
			mono(e.Subject),
			text(actorName(e.Actor)),
			text(sentenceCase(display.Repeated(e))),
		)
	}
	return p.add(newCard("Changes lost in the latest recovery", lost)), nil
}

func revocationWarning(state api.Recovery) []component {
	if state.Warning() == "" {
		return nil
	}
	return []component{notice{
		Tone:  display.Warning,
		Title: "Revoked access may be valid again",
		Text:  sentence(state.Warning()),
	}}
}

// shownTime returns the time that the "Confirm the clock" dialog asks the operator to confirm. When the
// dialog opens, that is the control plane's current time. When the form is posted, it is read from the
// form, so that the operator confirms the time that was displayed.
func shownTime(r *request) (time.Time, error) {
	if r.Method == http.MethodPost {
		shown, err := time.Parse(time.DateTime, r.PostForm.Get(shownTimeField))
		if err != nil {
			return shown, api.Problemf(api.CodeConflict, "nothing was changed, because the form names no time; open the dialog again")
		}
		return shown, nil
	}
	v, err := r.api.Version(r.ctx)
	return orZero(v.Time).UTC(), err
}

var recoveryActions = []*action{{
	ID:          "recovery-resume",
	Label:       "End recovery mode",
	Operation:   api.OpResumeFromRecovery,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		state, err := r.api.Recovery(r.ctx)
		if err != nil {
			return err
		}
		d.Text = "API keys, booters and the planner work again. Held nodes stay held."
		d.Details = revocationWarning(state)
		d.Command = command("admin", "recovery", "resume")
		d.Done = "Ended recovery mode"
		d.Run = r.api.ResumeFromRecovery
		return nil
	},
}, {
	ID:          "clock-confirm",
	Label:       "Confirm the clock",
	Operation:   api.OpConfirmClock,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		shown, err := shownTime(r)
		if err != nil {
			return err
		}
		d.ShownTime = shown.Format(time.DateTime)
		d.Text = "Confirm that it is " + d.ShownTime + " UTC. " + sentence(api.ConfirmClockWarning)
		d.Command = command("admin", "clock", "confirm")
		d.Done = "Confirmed the clock"
		d.Run = func(ctx context.Context) error { return r.api.ConfirmClock(ctx, api.ConfirmClockRequest{Time: shown}) }
		return nil
	},
}, {
	ID:          "recovery-accept",
	Label:       "Accept rollback",
	Operation:   api.OpAcceptRollback,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		state, err := r.api.Recovery(r.ctx)
		if err != nil {
			return err
		}
		i := slices.IndexFunc(state.Held, func(n api.HeldNode) bool { return n.NodeID == r.query("id") })
		if i < 0 {
			d.Blocked = "The node is not held."
			return nil
		}
		n := state.Held[i]
		d.Subject = api.NodeTitle(n.NodeID, n.Hostname, "")
		d.impact = new(api.RollbackImpact(n))
		// Refuse the submission if the effects have changed since the operator saw them.
		d.Revision += strings.Join(n.Effects(), "\n")
		d.Text = "The node applies the database's declaration at once, without regard to the disruption budget."
		d.Command = command("admin", "recovery", "accept", n.NodeID)
		d.Done = "Accepted the rollback of " + d.Subject
		d.Run = func(ctx context.Context) error {
			return r.api.AcceptRollback(ctx, api.AcceptRollbackRequest{Nodes: []string{n.NodeID}, Confirm: d.confirmedModules(ctx)})
		}
		return nil
	},
}}
