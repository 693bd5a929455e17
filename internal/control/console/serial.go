package console

import (
	"encoding/json"
	"net/http"
	"strconv"

	"muster.internal/api"
)

// A terminalView is the box in which terminal.js shows a serial console, either of a machine or of a
// placement's virtual machine. A session opens only when the operator clicks a button, so merely
// loading the page changes nothing.
type terminalView struct{ Machine, Placement, CSRF string }

func (terminalView) template() string { return "terminal" }

func machineConsoleTab(r *request, p *page, m api.MachineDetail) error {
	if !r.may(api.ActSerialConsole) {
		p.add(newCard("", empty{
			Title: "Your role cannot use the serial console",
			Text:  "It controls the firmware and the boot loader, so it requires the admin role.",
		}))
		return nil
	}
	var power api.MachinePower
	if id := m.PowerID(); id != "" {
		var err error
		if power, err = r.api.MachinePower(r.ctx, id); err != nil {
			return err
		}
	}
	if power.BMC == nil {
		p.add(newCard("", empty{
			Title: "No serial console",
			Text:  "It comes from the machine's BMC. Confirm a BMC first.",
		}))
		return nil
	}
	p.addTerminal(terminalView{Machine: power.ID, CSRF: r.csrf})
	return nil
}

func guestConsoleTab(r *request, p *page, d api.PlacementDetail) error {
	switch {
	case d.Guest == nil:
		p.add(newCard("", empty{Title: "No serial console", Text: "Only a virtual machine has one."}))
	case !r.may(api.ActSerialConsole):
		p.add(newCard("", empty{
			Title: "Your role cannot use the serial console",
			Text:  "It controls the guest's boot loader, so it requires the admin role.",
		}))
	default:
		p.addTerminal(terminalView{Placement: d.ID, CSRF: r.csrf})
	}
	return nil
}

func (p *page) addTerminal(v terminalView) {
	p.InlineStyles = true
	p.add(card{
		Title: "Serial console",
		Note:  "connecting is recorded in the audit log; Ctrl-] disconnects",
		Body:  []component{v},
	})
}

// A terminalEvent is one line of the response of serveSerialStream. If the session fails, the last
// line has the error message in End.
type terminalEvent struct {
	api.SerialOutput
	End string `json:"end,omitempty"`
}

// serveSerialStream opens a serial console and streams it as lines of JSON.
func serveSerialStream(r *request) {
	r.w.Header().Set("Content-Type", "application/x-ndjson")
	r.w.Header().Set("X-Accel-Buffering", "no")
	ctl := http.NewResponseController(r.w)
	send := func(e terminalEvent) error {
		limitWrite(r.w)
		json.NewEncoder(r.w).Encode(e) // if the write fails, Flush returns the error
		return ctl.Flush()
	}
	request := api.SerialConsoleRequest{TakeOver: r.PostForm.Get("take_over") == "true"}
	output := func(out api.SerialOutput) error { return send(terminalEvent{SerialOutput: out}) }
	var err error
	if id := r.PostForm.Get("placement"); id != "" {
		err = r.api.OpenGuestConsole(r.ctx, id, request, output)
	} else {
		err = r.api.OpenSerialConsole(r.ctx, r.PostForm.Get("machine"), request, output)
	}
	if err != nil && r.ctx.Err() == nil {
		send(terminalEvent{End: clean(sentence(r.console.toProblem(err).Error()))})
	}
}

// serveSerialInput sends what the operator has typed to an open serial console session.
func serveSerialInput(r *request) {
	offset, _ := strconv.ParseInt(r.PostForm.Get("offset"), 10, 64)
	input := api.SerialInput{Offset: offset, Data: []byte(r.PostForm.Get("data"))}
	if err := r.api.SendSerialInput(r.ctx, r.PostForm.Get("session"), input); err != nil {
		problem := r.console.toProblem(err)
		http.Error(r.w, clean(sentence(problem.Error())), problem.Status)
		return
	}
	r.w.WriteHeader(http.StatusNoContent)
}
