package console

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// A logView is a box that the browser's script fills with log lines. Stream is the URL of the
// server-sent events that carry them.
type logView struct{ Stream string }

func (logView) template() string { return "log" }

// logCard returns a card that follows a log. params are the names and values of the URL parameters
// with which serveLogStream selects the log.
func logCard(r *request, title string, params ...string) card {
	if !r.may(api.ActLogRead) {
		return newCard(title, empty{
			Title: "Your role cannot read logs",
			Text:  "Logs may contain secrets, so they require the admin role.",
		})
	}
	return card{
		Title: title,
		Note:  "times are UTC; reading is recorded in the audit log",
		Body:  []component{logView{withQuery("/logs/stream", params...)}},
	}
}

func machineLogsTab(r *request, p *page, m api.MachineDetail) error {
	if reason := orZero(m.Node).Link.LogBlocker(); reason != "" {
		p.add(newCard("", empty{Title: "Logs are not available", Text: sentence(reason)}))
		return nil
	}
	p.add(r.filters(
		field{Name: "unit", Label: "Unit", Placeholder: "Unit, such as ssh.service"},
		field{Name: "container", Label: "Container", Placeholder: "Container"},
		field{
			Name:        "tail",
			Label:       "Past lines",
			Placeholder: "Last 100 lines",
			Options:     []choice{{"1000", "Last 1,000 lines"}, {"5000", "Last 5,000 lines"}},
		},
	))
	unit, container := r.query("unit"), r.query("container")
	title := cmp.Or(unit, container, "Journal")
	p.add(logCard(r, title, "node", m.NodeID, "unit", unit, "container", container, "tail", r.query("tail")))
	return nil
}

func placementLogsTab(r *request, p *page, d api.PlacementDetail) error {
	p.add(logCard(r, "Services and containers", "placement", d.ID))
	return nil
}

// A logEvent is one line of a logView. The last event of a stream has End set.
type logEvent struct {
	Text string           `json:"text"`
	Tone display.Severity `json:"tone"`
	End  bool             `json:"end,omitempty"`
}

// serveLogStream follows the log of a node, a module or a placement as server-sent events.
func serveLogStream(r *request) {
	r.w.Header().Set("Content-Type", "text/event-stream")
	r.w.Header().Set("X-Accel-Buffering", "no")
	ctl := http.NewResponseController(r.w)
	send := func(events ...logEvent) error {
		limitWrite(r.w)
		fmt.Fprint(r.w, ":\n\n") // an empty comment, which keeps an idle connection open
		for _, e := range events {
			data, _ := json.Marshal(e) // cannot fail: e is plain data
			fmt.Fprintf(r.w, "data: %s\n\n", data)
		}
		return ctl.Flush()
	}
	tail, _ := strconv.Atoi(r.query("tail")) // 0 selects the default
	q := api.LogQuery{Unit: r.query("unit"), Container: r.query("container"), Tail: tail, Follow: true}
	sendBatch := func(b api.LogBatch) error { return send(logEvents(b)...) }
	var err error
	switch {
	case r.query("module") != "":
		err = followModuleLogs(r, r.query("module"), q, send)
	case r.query("placement") != "":
		err = r.api.PlacementLogs(r.ctx, r.query("placement"), q, sendBatch)
	default:
		err = r.api.NodeLogs(r.ctx, r.query("node"), q, sendBatch)
	}
	end := logEvent{Text: "The log has ended.", End: true}
	if err != nil && r.ctx.Err() == nil {
		end.Text = clean(sentence(r.console.toProblem(err).Error()))
	}
	send(end)
}

func logEvents(b api.LogBatch) (events []logEvent) {
	if b.Dropped > 0 {
		events = append(events, logEvent{Text: "[" + api.Count(b.Dropped, "line") + " dropped]", Tone: display.Warning})
	}
	for _, l := range b.Lines {
		e := logEvent{
			Text: clean(l.Time.UTC().Format("Jan 02 15:04:05") + " " + l.Source + ": " + l.Message),
			Tone: display.LogPriority(l.Priority),
		}
		if l.Truncated {
			e.Text += " [truncated]"
		}
		events = append(events, e)
	}
	return events
}
