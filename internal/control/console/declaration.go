package console

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/proto/yamlfmt"
)

// machineConfigurationTab shows the results of the agent's last apply, drift, the node's software and
// its declaration.
func machineConfigurationTab(r *request, p *page, m api.MachineDetail) error {
	declared, err := r.api.Declaration(r.ctx, m.NodeID)
	if err != nil && !isNotFound(err) {
		p.add(notice{
			Tone:  display.Danger,
			Title: "The declaration cannot be read",
			Text:  sentence(r.console.toProblem(err).Error()),
		})
	}
	report, err := r.api.NodeReport(r.ctx, m.NodeID)
	if err != nil && !isNotFound(err) {
		return err
	}
	owned, err := r.api.NodeOwned(r.ctx, m.NodeID)
	if err != nil && !isNotFound(err) {
		return err
	}
	last := report.Report
	switch {
	case len(last.Reverts) > 0:
		p.add(notice{
			Tone: display.Danger,
			Text: sentence("the agent " + explain.Reverts(last.Reverts) + `; "Apply now" tries again`),
		})
	case last.Generation < declared.Generation:
		p.add(notice{Tone: display.Busy, Text: "The agent has not applied the newest declaration yet."})
	}
	pauseOrResume := pauseAction.ID
	if pause := orZero(m.Node).Pause; pause != nil {
		p.add(notice{Tone: display.Warning, Text: sentence(explain.ConfigPause(*pause))})
		pauseOrResume = resumeAction.ID
	}
	reportCard := card{
		Title:   "Apply report",
		Buttons: []button{machineButton(r, "node-apply", m.MachineView), machineButton(r, pauseOrResume, m.MachineView)},
		Body:    []component{briefingTable(r, m, owned.Owned, last)},
	}
	if !last.Finished.IsZero() {
		reportCard.Note = "applied " + relativeTime(last.Finished, r.now)
	}
	p.add(reportCard)
	for _, l := range last.Lines {
		if len(l.Log) > 0 {
			p.add(newCard("Last log lines of "+string(l.Ref), code{Text: strings.Join(l.Log, "\n")}))
		}
	}
	// This card shows the resources that are declared directly on the node, not by a module.
	own := card{
		Title:   "Own declaration",
		Note:    "in addition to its modules",
		Buttons: []button{machineButton(r, "node-declare", m.MachineView)},
		Body:    []component{paragraph("Everything on this node comes from modules.")},
	}
	if o := declared.Own; o != nil {
		own.Note = "declared " + relativeTime(o.DeclaredAt, r.now) + " by " + o.DeclaredBy
		own.Body = []component{code{Text: formatDeclaration(o.Declaration)}}
	}
	// Drift is taken from the newest report in which not everything was OK, if there is one.
	p.add(columns{own, driftCard(r, cmp.Or(report.Notable, &last))})
	if err := addSoftwareCard(r, p, m); err != nil {
		return err
	}
	if len(declared.Declaration.Resources) > 0 {
		p.add(card{
			Title: "Complete declaration",
			Note:  "with secrets shown as hashes",
			Body:  []component{code{Text: formatDeclaration(declared.Declaration)}},
		})
	}
	return nil
}

// briefingTable lists the resources of an apply report: first all that have a problem, and then up to
// maxOK of the others.
func briefingTable(r *request, m api.MachineDetail, owned []resource.Owned, report resource.Report) *table {
	const maxOK = 100
	t := newTable(empty{Title: "The agent has reported no resources"}, "Resource", "Result", "Origin", "Detail")
	ownership := map[resource.Ref]resource.Owned{}
	for _, o := range owned {
		ownership[o.Ref] = o
	}
	lines := report.Briefing().Lines
	for _, l := range lines {
		if l.Outcome == resource.OutcomeOK {
			continue
		}
		result := badge(l.Outcome)
		if l.Outcome != resource.OutcomeFailed {
			result.Badge = display.Warning
		}
		row := t.add(
			string(l.Ref),
			mono(l.Ref),
			result,
			text(stateLabel(ownership[l.Ref].Origin)),
			text(l.Reason).withDetail(formatDifferences(l.Differences)),
		)
		if slices.ContainsFunc(report.Lines, func(x resource.Line) bool { return x.CanGiveUp && x.Ref == l.Ref }) {
			row.withMenu(machineButton(r, "node-give-up", m.MachineView, "ref", string(l.Ref)))
		} else if ownership[l.Ref].Conflict {
			row.withMenu(machineButton(r, "node-resolve", m.MachineView, "ref", string(l.Ref)))
		}
	}
	problems := len(t.Rows)
	for _, l := range lines {
		if l.Outcome == resource.OutcomeOK && len(t.Rows) < problems+maxOK {
			t.add(
				string(l.Ref),
				mono(l.Ref),
				badge(l.Outcome),
				text(stateLabel(ownership[l.Ref].Origin)),
				text(sentenceCase(string(l.Action))),
			)
		}
	}
	if hidden := len(lines) - len(t.Rows); hidden > 0 {
		t.Summary = fmt.Sprintf("%d more are OK", hidden)
	}
	return t
}

func formatDifferences(differences []resource.Difference) string {
	var parts []string
	for _, d := range differences {
		parts = append(parts, d.Field+" is "+cmp.Or(d.Is, "unset")+", declared "+cmp.Or(d.Want, "unset"))
	}
	return joinNonEmpty(parts...)
}

func driftCard(r *request, report *resource.Report) card {
	var drift itemList
	for _, l := range report.Lines {
		if l.Drift || l.RecurringDrift {
			i := item{
				Tone:  display.Warning,
				Title: mono(l.Ref),
				Text:  joinNonEmpty(formatDifferences(l.Differences), string(l.Action), l.Reason),
			}
			if l.RecurringDrift {
				i.Tone, i.Title.Detail = display.Danger, "Something on the machine keeps changing it"
			}
			drift = append(drift, i)
		}
	}
	if len(drift) == 0 {
		return newCard("Drift", paragraph("The agent's latest reports show no change made outside muster."))
	}
	return card{
		Title: "Drift",
		Note:  "changed outside muster, found " + relativeTime(report.Finished, r.now),
		Body:  []component{drift},
	}
}

// formatDeclaration returns d in the format that "muster machine config set" reads.
func formatDeclaration(d resource.Declaration) string {
	d.Generation = 0
	if d.Resources == nil {
		d.Resources = []resource.Resource{}
	}
	b := new(strings.Builder)
	yamlfmt.Write(b, d) // cannot fail: d is plain data
	return b.String()
}

var declarationActions = []machineAction{{
	action:  action{ID: "node-declare", Label: "Edit declaration", Operation: api.OpDeclare, Reason: true, DryRun: true},
	Blocker: requireLiveNode,
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		current, err := r.api.Declaration(r.ctx, m.NodeID)
		if err != nil && !isNotFound(err) {
			return err
		}
		was := orZero(current.Own)
		d.Wide = true
		d.Submit = "Save"
		// Refuse the form if someone else changes the declaration while the dialog is open.
		d.Revision += strconv.FormatInt(was.Generation, 10)
		d.Text = "Resources that the agent created are removed when they are no longer declared. " +
			"A hash keeps its secret unchanged."
		d.Command = command("machine", "config", "set", m.NodeID, "FILE")
		d.Done = "Declared " + m.Name
		source := d.textarea(field{
			Name:     "resources",
			Label:    "Own declaration, in YAML or JSON",
			Value:    formatDeclaration(was.Declaration),
			Required: true,
		})
		next, err := resource.ParseRemote("", []byte(source))
		if err != nil {
			d.reject(describeDocumentErrors(source, err))
		} else if changes := declarationDiff(was.Declaration, next); len(changes) > 0 {
			d.Preview = []component{changes}
		}
		next.Generation = current.Generation
		d.Run = func(ctx context.Context) error {
			return d.locateErrors("resources", errorOf(r.api.Declare(ctx, m.NodeID, next, d.confirmedModules(ctx)...)))
		}
		return nil
	},
}, {
	action:  action{ID: "node-resolve", Label: "Resolve conflict", Operation: api.OpResolveConflict},
	Blocker: requireLiveNode,
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		c := api.ConflictResolution{Ref: resource.Ref(r.query("ref"))}
		d.Text = string(c.Ref) + " existed before muster managed it, and differs from its declaration."
		c.Resolve = resource.Resolution(d.choose(field{
			Name:    "resolve",
			Label:   "Resolution",
			Options: []choice{{"keep", "Keep the machine's version"}, {"take", "Overwrite it with the declared version"}},
		}))
		d.Command = command("machine", "config", "resolve", m.NodeID, orPlaceholder(string(c.Ref), "RESOURCE"),
			string(c.Resolve))
		d.Done = "Sent the decision to " + m.Name
		d.Run = func(ctx context.Context) error { return errorOf(r.api.ResolveConflict(ctx, m.NodeID, c)) }
		return nil
	},
}, {
	action:  action{ID: "node-give-up", Label: "Give up", Operation: api.OpResolveConflict, Destructive: true},
	Blocker: requireLiveNode,
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		c := api.ConflictResolution{Ref: resource.Ref(r.query("ref")), Resolve: resource.ResolveForget, Stopped: true}
		d.Title = "Give up a resource of"
		d.Submit = "Give it up"
		d.Text = "The agent cannot remove or stop " + orPlaceholder(string(c.Ref), "this resource") +
			". If you give it up, " + explain.GiveUpWarning + "."
		d.Command = command("machine", "config", "resolve", m.NodeID, orPlaceholder(string(c.Ref), "RESOURCE"),
			string(c.Resolve))
		d.Done = "Sent the decision to " + m.Name
		d.Run = func(ctx context.Context) error { return errorOf(r.api.ResolveConflict(ctx, m.NodeID, c)) }
		return nil
	},
}}

// declarationDiff lists the differences between two declarations, with secrets shown as hashes.
func declarationDiff(before, after resource.Declaration) (lines diff) {
	for _, c := range explain.DeclarationChanges(before.Redacted(resource.AsHash), after.Redacted(resource.AsHash)) {
		lines = append(lines, diffMarker(c.Change)+" "+cmp.Or(string(c.Ref), "(declaration)"))
		for _, f := range c.Fields {
			for line := range strings.Lines(f.Is) {
				lines = append(lines, "-   "+f.Field+": "+strings.TrimSuffix(line, "\n"))
			}
			for line := range strings.Lines(f.Want) {
				lines = append(lines, "+   "+f.Field+": "+strings.TrimSuffix(line, "\n"))
			}
		}
	}
	return lines
}
