package console

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/audit"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/lifecycle"
)

// rolloutTable lists rollouts with their progress.
func rolloutTable(rollouts []api.Rollout, ifEmpty empty) *table {
	t := newTable(ifEmpty, "Rollout", "State", "Progress", "Started")
	for _, o := range rollouts {
		t.add(
			o.ID,
			rolloutLink(o),
			labelBadge(display.Rollout(o)).withDetail(withoutShortIDs(o.Reason)),
			rolloutProgress(o),
			at(o.StartedAt),
		)
	}
	return t
}

func rolloutLink(o api.Rollout) value { return link(rolloutName(o), href("/rollouts", o.ID)) }

// rolloutName names a rollout by what it changes, as in "web: version 1 to 2".
func rolloutName(o api.Rollout) string {
	if o.Module != "" {
		return o.Module + ": " + explain.RolloutChange(o)
	}
	if o.Kind == api.RolloutOwn {
		return "Change of the " + explain.RolloutChange(o)
	}
	if o.Patch != nil {
		return "Patching of " + api.Count(o.Total, "node") + ": " + explain.RolloutChange(o)
	}
	name := "Reboot of " + api.Count(o.Total, "node")
	if o.Image.Name != "" || o.RollbackOf != "" {
		name += ": " + explain.RolloutChange(o)
	}
	return name
}

func rolloutProgress(o api.Rollout) value {
	v := progress(o.Verified, o.Total, display.SeverityOf(o.State), fmt.Sprintf("%d of %d updated", o.Verified, o.Total))
	if n := o.Started - o.Verified; n > 0 && !o.State.Ended() {
		v.Detail = fmt.Sprintf("%d started but not verified", n)
	}
	return v
}

// addRolloutMenus adds a menu of actions to each unfinished rollout in t. t must be the table that
// rolloutTable returned for the same rollouts.
func addRolloutMenus(r *request, t *table, rollouts []api.Rollout) *table {
	for i, o := range rollouts {
		if !o.State.Ended() {
			t.Rows[i].withMenu(
				rolloutButton(r, o, lifecycle.PauseRollout),
				rolloutButton(r, o, lifecycle.ResumeRollout),
				rolloutButton(r, o, lifecycle.UndoRollout),
			)
		}
	}
	return t
}

// rolloutButton returns the button that pauses, resumes or undoes a rollout, depending on e.
func rolloutButton(r *request, o api.Rollout, e api.Event) button {
	id := map[api.Event]string{
		lifecycle.PauseRollout:  "rollout-pause",
		lifecycle.ResumeRollout: "rollout-resume",
		lifecycle.UndoRollout:   "rollout-undo",
	}[e]
	// Controlling a rollout needs the permission ActPlanChange, except for a rolling reboot that
	// neither changes the nodes' image nor is forced.
	keepsImage := o.Image.Name == "" && o.RollbackOf == ""
	isPlainReboot := o.Kind == api.RolloutReboot && keepsImage && !o.Forced
	return r.button(id, "id", o.ID).
		disabledFor(rolloutBlocker(o, e)).
		hiddenIf(!isPlainReboot && !r.may(api.ActPlanChange))
}

// rolloutBlocker returns why event e cannot change the rollout, or "" if it can.
func rolloutBlocker(o api.Rollout, e api.Event) string {
	next, allowed := lifecycle.ApplyRollout(o.State, e)
	switch {
	case o.ID == "":
		return "The rollout has not started."
	case !allowed || next == o.State:
		return sentence("the rollout is " + strings.ReplaceAll(string(o.State), "_", " "))
	case o.Revokes && e != lifecycle.ResumeRollout:
		return "The rollout takes access away."
	case e == lifecycle.UndoRollout && o.Module != "" && !o.CanBeUndone():
		return "There is no earlier version to return to."
	case o.Patch != nil && o.State.Ended() && !o.ChangedImages():
		return "Updates are never uninstalled."
	}
	return ""
}

func rolloutsPage(r *request) (*page, error) {
	p := r.sectionPage()
	if err := addPlanningNotice(r, p); err != nil {
		return p, err
	}
	p.add(r.filters(field{
		Name:        "active",
		Label:       "State",
		Placeholder: "Active and recent",
		Options:     []choice{{"true", "Active only"}},
	}))
	rollouts, err := r.api.Rollouts(r.ctx, api.RolloutFilter{Paging: r.paging(), Active: r.query("active") != ""})
	if err != nil {
		return p, err
	}
	t := rolloutTable(rollouts.Items, r.emptyUnlessFiltered(empty{
		Title:   "No rollouts yet",
		Buttons: []button{linkButton("Go to modules", "/modules")},
		Text: "A new module version, a changed secret, label or value, a reboot or a patch starts a rollout. " +
			"It changes a canary first, and then one batch at a time.",
	}, "active"))
	return p.add(newCard("", addRolloutMenus(r, t, rollouts.Items).paginate(r, rollouts.Next))), nil
}

// maxLiveRolloutNodes is the largest fleet in which a rollout's page reloads itself. A reload is
// expensive, because the control plane reads the whole fleet and runs the planner to describe a rollout.
const maxLiveRolloutNodes = 1000

// rolloutPage shows a rollout by its ID, or a module's latest rollout by the module's name.
func rolloutPage(r *request) (*page, error) {
	d, err := r.api.Rollout(r.ctx, r.PathValue("id"))
	if err != nil {
		return nil, err
	}
	fleet, err := r.api.FleetStatus(r.ctx, api.StatusFilter{})
	if err != nil {
		return nil, err
	}
	o := d.Rollout
	nodes := fleet.Nodes["connected"] + fleet.Nodes["disconnected"]
	p := &page{
		Parent: link("Rollouts", "/rollouts"),
		Title:  rolloutName(o),
		Status: []value{labelBadge(display.Rollout(o))},
		Static: o.State == api.RolloutCompleted || nodes > maxLiveRolloutNodes,
	}
	if !o.State.Ended() {
		p.Buttons = []button{rolloutButton(r, o, lifecycle.PauseRollout), rolloutButton(r, o, lifecycle.ResumeRollout)}
		if !o.State.Running() {
			p.Buttons[1] = p.Buttons[1].primary()
		}
		p.Menu = []button{r.button("rollout-force", "id", o.ID).disabledIf(o.ID == "", "The rollout has not started.")}
		if o.FollowsWindows() {
			p.Menu = append(p.Menu, r.button("rollout-ignore-windows", "id", o.ID))
		}
		if err := addPlanningNotice(r, p); err != nil {
			return p, err
		}
	}
	recent, err := r.api.Rollouts(r.ctx, api.RolloutFilter{Module: o.Module})
	if err != nil {
		return p, err
	}
	i := slices.IndexFunc(recent.Items, func(other api.Rollout) bool { return other.Kind == o.Kind })
	isLatest := i >= 0 && recent.Items[i].ID == o.ID
	undo := rolloutButton(r, o, lifecycle.UndoRollout).
		disabledIf(o.Kind == api.RolloutModule && !isLatest, "Only a module's latest rollout can be undone.")
	p.Buttons = append(p.Buttons, undo)

	p.add(rolloutNotices(o)...)
	p.add(rolloutSummary(d, recent.Items))
	if o.Patch != nil {
		return p.add(newCard("Nodes", patchTable(r, o.Nodes)), newCard("Versions", versionTable(d.Versions))), nil
	}
	if o.Kind == api.RolloutReboot {
		return p.add(newCard("Nodes", rebootTable(r, o.Nodes))), nil
	}
	return p.add(newCard("Placements", rolloutPlacementTable(r, d))), nil
}

// rolloutSummary shows a rollout's properties next to the planner's next steps.
func rolloutSummary(d api.RolloutDetail, recent []api.Rollout) columns {
	o := d.Rollout
	// Attribute appends who acted, and why, to a message. With an empty message, drop its separator.
	startedBy := strings.TrimLeft(audit.Attribute("", d.StartedBy), ": ")
	about := slices.Concat(
		properties{
			{"Progress", rolloutProgress(o)},
			{"Order", text(o.DescribeOrder())},
			{"Deferred", text(display.RolloutDeferred(o))},
			{"Module", moduleLink(o.Module)},
			{"Image", imageNameLink(o.Image.Name)},
		},
		relatedRollouts(o, recent),
		properties{
			{"Started", at(o.StartedAt).withDetail(startedBy)},
			{"Last change", at(o.ProgressAt)},
			{"ID", mono(o.ID)},
		},
	)
	summary := columns{newCard("Summary", about.withoutEmpty())}
	if items := reportItems(api.PlanReport{Refused: d.Refused, Waits: d.Waits, Done: d.Next}, "Next"); len(items) > 0 {
		summary = append(summary, newCard("What happens next", items))
	}
	return summary
}

// relatedRollouts links to the rollout that o rolls back, and to the one that rolls o back.
func relatedRollouts(o api.Rollout, recent []api.Rollout) (links properties) {
	for _, other := range recent {
		if other.ID == o.RollbackOf {
			links = append(links, property{"Rolls back", rolloutLink(other).withDetail(withoutShortIDs(other.Reason))})
		} else if o.ID != "" && other.RollbackOf == o.ID {
			links = append(links, property{"Rolled back by", rolloutLink(other).withDetail(stateLabel(other.State))})
		}
	}
	return links
}

// rolloutNotices explains why a rollout does not proceed as usual.
func rolloutNotices(o api.Rollout) (notices []component) {
	advice := map[api.RolloutState]string{
		api.RolloutHalted:  "The change spreads no further. Fix the cause and resume, or replace the change.",
		api.RolloutStalled: "The rollout has waited longer than its deadline. It continues when it can.",
		api.RolloutPaused:  "Changes that have started continue. No others start until you resume.",
	}[o.State]
	if o.Reason != "" {
		notices = append(notices, notice{
			Tone:  display.SeverityOf(o.State),
			Title: stateLabel(o.State),
			Text:  advice,
			Items: []string{withoutShortIDs(o.Reason)},
		})
	}
	if o.Forced && !o.State.Ended() {
		notices = append(notices, notice{
			Tone:  display.Danger,
			Title: "This rollout is forced",
			Text:  "It ignores the disruption budget, its batch size and failures. To end that, pause and resume it.",
		})
	}
	if o.IgnoresWindows && !o.State.Ended() {
		notices = append(notices, notice{
			Tone:  display.Warning,
			Title: "This rollout ignores the maintenance windows",
			Text:  "To end that, pause and resume it.",
		})
	}
	return notices
}

// stageBadge shows how far a placement or node has come in a rollout. The stage "pending" is neutral,
// because waiting for one's turn needs no attention.
func stageBadge[S ~string](stage S, reason string) value {
	v := badge(stage).withDetail(reason)
	if stage == "pending" {
		v.Badge = display.Neutral
	}
	return v
}

func rolloutPlacementTable(r *request, d api.RolloutDetail) *table {
	t := newTable(empty{
		Title: "No placements",
		Text:  "Only a module's latest rollout lists its placements.",
	}, "Node", "Placement", "Progress", "Version")
	if !d.State.Ended() {
		t.Empty.Text = "The planner has not created any yet."
	}
	for _, p := range pageOf(r, t, display.RolloutPlacements(d.Placements)) {
		t.add(
			p.ID,
			nodeLink(p.NodeID, p.Node),
			placementLink(p.ID, api.PlacementName(p.Name, d.Module, p.NodeID)),
			stageBadge(p.Progress, p.Reason),
			versionLink(d.Module, p.Version),
		)
	}
	return t
}

func rebootTable(r *request, nodes []api.RolloutNode) *table {
	t := newTable(empty{Title: "No nodes"}, "Node", "Step", "Since", "Image", "Previous image")
	for _, n := range pageOf(r, t, display.RebootNodes(nodes)) {
		t.add(
			n.ID,
			nodeLink(n.ID, n.Title),
			stageBadge(n.Step, n.Reason),
			at(n.StepAt),
			imageNameLink(n.Image.Name),
			imageNameLink(n.Previous.Name),
		)
	}
	if !slices.ContainsFunc(nodes, func(n api.RolloutNode) bool { return n.Image.Name != "" }) {
		t.removeColumn("Image")
		t.removeColumn("Previous image")
	}
	return t
}

func patchTable(r *request, nodes []api.RolloutNode) *table {
	t := newTable(empty{Title: "No nodes"}, "Node", "Step", "Since", "Details")
	for _, n := range pageOf(r, t, display.RebootNodes(nodes)) {
		t.add(n.ID, nodeLink(n.ID, n.Title), stageBadge(n.Step, n.Reason), at(n.StepAt), text(explain.PatchOutcome(n)))
	}
	return t
}

// versionTable lists the package versions that a patch rollout has chosen to install on all of its
// nodes. The outer map's key stands for the repositories that a node uses, and the inner map's key is
// the package's name.
func versionTable(versions map[string]map[string]string) *table {
	t := newTable(empty{
		Title: "No updates",
		Text:  "No node has reported an update that this rollout selects.",
	}, "Package", "Version", "Sources")
	for _, sources := range sortedKeys(versions) {
		for _, name := range sortedKeys(versions[sources]) {
			t.add(strconv.Itoa(len(t.Rows)), text(name), mono(versions[sources][name]), text(sources))
		}
	}
	return t
}

// rolloutSubject loads the rollout that the query parameter "id" names, and makes it the dialog's
// subject. It keeps the dialog from being submitted if event e cannot change the rollout.
func (d *dialog) rolloutSubject(e api.Event) (api.Rollout, error) {
	o, err := d.request.api.Rollout(d.request.ctx, d.request.query("id"))
	if err != nil {
		return o.Rollout, err
	}
	d.Subject = rolloutName(o.Rollout)
	d.Blocked = rolloutBlocker(o.Rollout, e)
	return o.Rollout, nil
}

// buildRolloutResume builds the dialog that resumes a rollout, optionally with an override.
func buildRolloutResume(r *request, d *dialog, req api.ResumeRolloutRequest) error {
	o, err := d.rolloutSubject(lifecycle.ResumeRollout)
	if err != nil {
		return err
	}
	d.Text = "The rollout continues, and its deadlines restart. It halts again if a failure persists."
	d.Done = "Resumed the " + o.Title()
	// A progressing rollout cannot be resumed, so the dialog is blocked. Such a rollout can still get an
	// override that it does not have yet, and the next two cases unblock the dialog for that.
	if req.IgnoreWindows {
		d.Text = "The rollout continues outside the maintenance windows, within the rest of the disruption budget."
		d.Done = "The " + o.Title() + " ignores the maintenance windows"
		if o.State == api.RolloutProgressing && o.FollowsWindows() {
			d.Blocked = ""
		}
	}
	if req.Force {
		d.Text = "For emergencies. The rollout ignores the disruption budget, its batch size and failures, so it can cause an outage."
		d.Done = "Forced the " + o.Title()
		if o.State == api.RolloutProgressing && !o.Forced {
			d.Blocked = ""
		}
	}
	if differences := differenceChoices(o); len(differences) > 0 {
		req.AcceptDifferences = d.checkboxes(field{
			Name:    "accept_differences",
			Label:   "Go on without",
			Options: differences,
		})
	}
	reason := d.auditReason(req.Force || req.IgnoreWindows)
	d.Command = command("rollout", "resume", o.ID, option("confirm", strings.Join(req.AcceptDifferences, ",")),
		toggle("force", req.Force), toggle("ignore-windows", req.IgnoreWindows), reason.option())
	d.Run = func(ctx context.Context) error {
		req.Reason = reason.value(ctx)
		req.Confirm = d.confirmedModules(ctx)
		return errorOf(r.api.ResumeRollout(ctx, o.ID, req))
	}
	return nil
}

// differenceChoices returns a checkbox for each node at which the rollout waits because some systemd
// units did not start again after the node's reboot, or would not if it rebooted. By checking it, the
// operator lets the rollout continue without those units.
func differenceChoices(o api.Rollout) (all []choice) {
	for _, n := range o.Nodes {
		if len(n.Difference) > 0 && !n.Step.Finished() {
			all = append(all, choice{n.DifferenceCode(), api.JoinList(n.Difference) + " on " + n.Title})
		}
	}
	return all
}

var rolloutActions = []*action{{
	ID:        "rollout-pause",
	Label:     "Pause",
	Operation: api.OpPauseRollout,
	Build: func(r *request, d *dialog) error {
		o, err := d.rolloutSubject(lifecycle.PauseRollout)
		if err != nil {
			return err
		}
		d.Text = "No further changes start. Those that have started continue, and are still verified."
		reason := d.auditReason(false)
		d.Command = command("rollout", "pause", o.ID, reason.option())
		d.Done = "Paused the " + o.Title()
		d.Run = func(ctx context.Context) error {
			return errorOf(r.api.PauseRollout(ctx, o.ID, api.RolloutRequest{Reason: reason.value(ctx)}))
		}
		return nil
	},
}, {
	ID:        "rollout-resume",
	Label:     "Resume",
	Operation: api.OpResumeRollout,
	DryRun:    true,
	Build:     func(r *request, d *dialog) error { return buildRolloutResume(r, d, api.ResumeRolloutRequest{}) },
}, {
	ID:          "rollout-force",
	Label:       "Force",
	Operation:   api.OpResumeRollout,
	AlsoNeeds:   api.ActPlanChange,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		return buildRolloutResume(r, d, api.ResumeRolloutRequest{Force: true})
	},
}, {
	ID:        "rollout-ignore-windows",
	Label:     "Ignore maintenance windows",
	Operation: api.OpResumeRollout,
	AlsoNeeds: api.ActPlanChange,
	DryRun:    true,
	Build: func(r *request, d *dialog) error {
		return buildRolloutResume(r, d, api.ResumeRolloutRequest{IgnoreWindows: true})
	},
}, {
	ID:          "rollout-undo",
	Label:       "Undo",
	Operation:   api.OpUndoRollout,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		o, err := d.rolloutSubject(lifecycle.UndoRollout)
		if err != nil {
			return err
		}
		d.Text = "Reboots that have not begun are canceled."
		switch {
		case o.Kind == api.RolloutModule:
			d.Text = fmt.Sprintf("Version %d becomes the desired one, "+
				"and another rollout restores it within the disruption budget. "+
				"Data is not restored, so check that it can read what version %d wrote.",
				o.From.Version, o.To.Version)
		case o.Kind == api.RolloutInputs:
			d.Text = "Another rollout gives the placements their earlier " + api.DescribeInputs(o.Inputs) +
				". The new one stays set, but is not in effect."
		case o.Kind == api.RolloutOwn:
			d.Text = "The node returns to the resources that were last verified, without the access that has been revoked since."
		case o.Patch != nil && o.Image.Name == "":
			d.Text = "Turns that have not begun are canceled. Updates stay installed."
		case o.Image.Name != "":
			d.Text += " Nodes that were upgraded reboot into their previous images."
		}
		reason := d.auditReason(false)
		d.Command = command("rollout", "undo", o.ID, reason.option())
		d.Done = "Started to undo the " + o.Title()
		d.Run = func(ctx context.Context) error {
			undone, err := r.api.UndoRollout(ctx, o.ID, api.RolloutRequest{Reason: reason.value(ctx), Confirm: d.confirmedModules(ctx)})
			if len(undone.Unstoppable) > 0 && !api.IsDryRun(ctx) {
				d.Done += ", but " + api.ListSome(undone.Unstoppable)
			}
			return err
		}
		return nil
	},
}}
