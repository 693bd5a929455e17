package bootcmd

import (
	"fmt"
	"io"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

func printCapture(a *cmdutil.App, w io.Writer, x explain.Wire) {
	if len(x.Attempts) == 0 {
		fmt.Fprintf(w, "no network boot traffic in %s: no DHCP, TFTP or HTTP\n", api.Count(x.Frames, "frame"))
	}
	for i, t := range x.Attempts {
		if i > 0 {
			fmt.Fprintln(w)
		}
		printBootAttempt(a, w, t)
	}
	if len(x.Servers) > 0 {
		fmt.Fprintf(w, "\n%s\n", a.Colorize(cmdutil.Bold, "DHCP servers"))
	}
	for _, s := range x.Servers {
		kind := "not muster"
		if s.Muster {
			kind = "a muster booter"
		}
		line := fmt.Sprintf("%s (frames from %s): %s, %s; last: %s", s.Address, s.MAC, kind, api.Count(s.Answers, "answer"), display.Clean(s.Gives))
		fmt.Fprintf(w, "  %s\n", wrapText(line, 2, "    "))
	}
	if len(x.Faults) > 0 {
		fmt.Fprintf(w, "\n%s\n", a.Colorize(cmdutil.Bold, "Unreadable frames"))
	}
	for _, l := range x.Faults {
		fmt.Fprintf(w, "  %s\n", wrapText(fmt.Sprintf("frame %d, %s: %s", l.Frame, l.Via, display.Clean(l.Text)), 2, "    "))
	}
	for _, s := range x.Warnings {
		fmt.Fprintln(w)
		fmt.Fprintln(w, colorizeLines(a, cmdutil.Yellow, wrapText("warning: "+display.Clean(s), 0, "  ")))
	}
}

func printBootAttempt(a *cmdutil.App, w io.Writer, t explain.Attempt) {
	head := string(a.Colorize(cmdutil.Bold, t.MAC))
	if t.Firmware != nil {
		head += "  " + display.Clean(t.Firmware.Stage) + ", " + display.Clean(t.Firmware.Name)
		if t.Firmware.UUID != "" {
			head += "\n                   UUID " + display.Clean(t.Firmware.UUID)
		}
	}
	fmt.Fprintln(w, head)
	for _, l := range t.Lines {
		who := "client"
		if l.Server != "" {
			who = l.Server
		}
		text := l.Via + " " + display.Clean(l.Text)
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
			fmt.Fprintln(w, indent+colorizeLines(a, answerStyle(*l.Verdict), wrapText("muster: "+display.Clean(v), len(start), indent+"  ")))
		}
	}
	if v := t.Verdict; v != nil && !v.Serve {
		fmt.Fprintln(w, "  "+wrapText("muster would not answer its last request: "+display.Clean(v.Message), 2, "  "))
	}
	if v := t.Admitted; v != nil && v.Serve {
		fmt.Fprintln(w, "  "+wrapText("once the boot policy admits it, muster "+display.Clean(describeIfAdmitted(*v)), 2, "  "))
	} else if v != nil {
		fmt.Fprintln(w, "  "+wrapText("even if the boot policy admitted it, muster would not answer its first request: "+display.Clean(v.Message), 2, "  "))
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

func answerStyle(v api.BootVerdict) cmdutil.Style {
	if v.Serve {
		return cmdutil.Green
	}
	return cmdutil.Yellow
}
