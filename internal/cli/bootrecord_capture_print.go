package cli

import (
	"fmt"
	"io"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

func (a *app) printCapture(w io.Writer, x explain.Wire) {
	if len(x.Attempts) == 0 {
		fmt.Fprintf(w, "no network boot traffic in %s: no DHCP, TFTP or HTTP\n", api.Count(x.Frames, "frame"))
	}
	for i, t := range x.Attempts {
		if i > 0 {
			fmt.Fprintln(w)
		}
		a.printBootAttempt(w, t)
	}
	if len(x.Servers) > 0 {
		fmt.Fprintf(w, "\n%s\n", a.colorize(bold, "DHCP servers"))
	}
	for _, s := range x.Servers {
		kind := "not muster"
		if s.Muster {
			kind = "a muster booter"
		}
		line := fmt.Sprintf("%s (frames from %s): %s, %s; last: %s", s.Address, s.MAC, kind, api.Count(s.Answers, "answer"), sanitize(s.Gives))
		fmt.Fprintf(w, "  %s\n", wrapText(line, 2, "    "))
	}
	if len(x.Faults) > 0 {
		fmt.Fprintf(w, "\n%s\n", a.colorize(bold, "Unreadable frames"))
	}
	for _, l := range x.Faults {
		fmt.Fprintf(w, "  %s\n", wrapText(fmt.Sprintf("frame %d, %s: %s", l.Frame, l.Via, sanitize(l.Text)), 2, "    "))
	}
	for _, s := range x.Warnings {
		fmt.Fprintln(w)
		fmt.Fprintln(w, a.colorize(yellow, wrapText("warning: "+sanitize(s), 0, "  ")))
	}
}

func (a *app) printBootAttempt(w io.Writer, t explain.Attempt) {
	head := a.colorize(bold, t.MAC)
	if t.Firmware != nil {
		head += "  " + sanitize(t.Firmware.Stage) + ", " + sanitize(t.Firmware.Name)
		if t.Firmware.UUID != "" {
			head += "\n                   UUID " + sanitize(t.Firmware.UUID)
		}
	}
	fmt.Fprintln(w, head)
	for _, l := range t.Lines {
		who := "client"
		if l.Server != "" {
			who = l.Server
		}
		text := l.Via + " " + sanitize(l.Text)
		if l.Times > 1 {
			text += fmt.Sprintf(" ×%d", l.Times)
		}
		if len(l.VLANs) > 0 {
			text += fmt.Sprintf(" (VLAN %s)", strings.Trim(fmt.Sprint(l.VLANs), "[]"))
		}
		start := fmt.Sprintf("%5d  %s  %-10s  ", l.Frame, l.At.Format(time.TimeOnly+".000"), who)
		indent := strings.Repeat(" ", len(start))
		fmt.Fprintln(w, start+wrapText(text, len(start), indent))
		if l.Verdict != nil {
			v := explain.SummarizeVerdict(*l.Verdict)
			if l.Verdict.Quirk != "" {
				v += ", quirk " + l.Verdict.Quirk
			}
			fmt.Fprintln(w, indent+a.colorize(a.answerStyle(*l.Verdict), wrapText("muster: "+sanitize(v), len(start), indent+"  ")))
		}
	}
	if v := t.Verdict; v != nil && !v.Serve {
		fmt.Fprintln(w, "  "+wrapText("muster would not answer its last request: "+sanitize(v.Message), 2, "  "))
	}
	if v := t.Admitted; v != nil && v.Serve {
		fmt.Fprintln(w, "  "+wrapText("once the boot policy admits it, muster "+sanitize(describeIfAdmitted(*v)), 2, "  "))
	} else if v != nil {
		fmt.Fprintln(w, "  "+wrapText("even if the boot policy admitted it, muster would not answer its first request: "+sanitize(v.Message), 2, "  "))
	}
}

// describeIfAdmitted describes the response that a machine would get if the boot policy
// admitted it, omitting the made-up address.
func describeIfAdmitted(v api.BootVerdict) string {
	v.Address = ""
	if v.Image != nil && v.Image.Name == "any" {
		v.Image = nil
	}
	return explain.SummarizeVerdict(v) + " to its first request"
}

func (a *app) answerStyle(v api.BootVerdict) style {
	if v.Serve {
		return green
	}
	return yellow
}
