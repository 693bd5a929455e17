package console

import (
	"cmp"
	"context"
	"fmt"
	"sync"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/sys/safego"
)

// This file has the parts of a module's page that concern all of its placements: restarting them,
// explaining them, and following their logs.

var moduleRestartActions = []*action{{
	ID:        "module-restart",
	Label:     "Restart",
	Operation: api.OpRestartModule,
	Reason:    true,
	DryRun:    true,
	Build: func(r *request, d *dialog) error {
		d.Text = "Its running placements restart in turn, within the disruption budget. " +
			"If one does not become healthy again, the rest wait."
		return buildModuleRestart(r, d, api.RestartRequest{}, "Requested")
	},
}, {
	ID:        "module-restart-cancel",
	Label:     "Cancel restart",
	Operation: api.OpRestartModule,
	Build: func(r *request, d *dialog) error {
		d.Text = "The placements whose restart has not begun keep running."
		return buildModuleRestart(r, d, api.RestartRequest{Cancel: true}, "Canceled")
	},
}}

// buildModuleRestart fills in the dialog d, which requests or cancels the restart of all placements of the
// module named in the URL. doneVerb, "Requested" or "Canceled", begins d.Done, the message that is shown
// after the dialog's action has succeeded.
func buildModuleRestart(r *request, d *dialog, restart api.RestartRequest, doneVerb string) error {
	v, err := findModule(r, r.query("name"))
	if err != nil {
		return err
	}
	d.Subject = v.Name
	d.Done = doneVerb + " the restart of " + v.Name
	d.Command = command("module", "restart", v.Name, toggle("cancel", restart.Cancel))
	d.Run = func(ctx context.Context) error {
		result, err := r.api.RestartModule(ctx, v.Name, restart)
		// If some placements were left out, say so in the message, with the first as an example.
		if len(result.Skipped) > 0 {
			first := result.Skipped[0]
			d.Done = fmt.Sprintf("%s the restart of %s, except for %s, such as %s: %s",
				doneVerb, v.Name, api.Count(len(result.Skipped), "placement"), first.Name, first.Reason)
		}
		return err
	}
	return nil
}

func moduleExplanationTab(r *request, p *page, v api.ModuleVersion) error {
	// The page does not reload by itself, because each Explain call runs the planner on the whole fleet.
	p.Static = true
	x, err := r.api.Explain(r.ctx, api.SubjectModule, v.Name)
	if err != nil {
		return err
	}
	p.add(newCard("", explanationItems(x)))
	return nil
}

func moduleLogsTab(r *request, p *page, v api.ModuleVersion) error {
	p.add(logCard(r, "All placements", "module", v.Name))
	return nil
}

// followModuleLogs sends the log lines of a module's placements until all their logs have ended. If one
// placement's log fails, the error is sent as a line, and the other logs continue.
func followModuleLogs(r *request, module string, q api.LogQuery, send func(...logEvent) error) error {
	all, err := api.All(r.ctx, r.api.Placements, api.PlacementFilter{Module: module})
	switch {
	case err != nil:
		return err
	case len(all) == 0:
		return api.Problemf(api.CodeNotFound, "module %s has no placement", module)
	case len(all) > api.MaxLogStreams:
		return api.Problemf(api.CodeConflict, "module %s has %d placements, and at most %d logs can be open at once; "+
			"open the logs of one placement",
			module, len(all), api.MaxLogStreams)
	}
	var readers sync.WaitGroup
	var writing sync.Mutex
	for _, p := range all {
		sendNamed := func(events ...logEvent) error {
			for i := range events {
				events[i].Text = clean(cmp.Or(placementTitle(p), p.ID)) + "  " + events[i].Text
			}
			writing.Lock()
			defer writing.Unlock()
			return send(events...)
		}
		safego.Go(&readers, func() {
			err := r.api.PlacementLogs(r.ctx, p.ID, q, func(b api.LogBatch) error { return sendNamed(logEvents(b)...) })
			if err != nil && r.ctx.Err() == nil {
				sendNamed(logEvent{Text: clean(sentence(r.console.toProblem(err).Error())), Tone: display.Warning})
			}
		})
	}
	readers.Wait()
	return nil
}
