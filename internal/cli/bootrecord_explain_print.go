package cli

import (
	"cmp"
	"fmt"
	"io"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

const lineWidth = 78

// wrapText wraps text at lineWidth. The first line starts at column first, and later
// lines are prefixed with indent.
func wrapText(text string, first int, indent string) string {
	var b strings.Builder
	col := first
	for i, word := range strings.Fields(text) {
		n := len([]rune(word))
		switch {
		case i == 0:
		case col+1+n > lineWidth:
			b.WriteString("\n" + indent)
			col = len(indent)
		default:
			b.WriteByte(' ')
			col++
		}
		b.WriteString(word)
		col += n
	}
	return b.String()
}

func (a *app) verdictStyle(v api.ExplainVerdict) style {
	switch v {
	case api.BootRunning, api.BootBooted:
		return green
	case api.BootUnderway, api.BootInstall:
		return cyan
	case api.BootWaiting:
		return yellow
	}
	return red
}

func (a *app) printBootExplanation(w io.Writer, x api.BootExplanation) {
	head := strings.ReplaceAll(string(x.Verdict), "_", " ")
	if x.Cause != "" {
		head += ": " + strings.ReplaceAll(x.Cause, "_", " ")
	}
	fmt.Fprintf(w, "%s  %s\n", a.colorize(bold, x.MAC), a.colorize(a.verdictStyle(x.Verdict), sanitize(head)))
	fmt.Fprintf(w, "%s\n\n", wrapText(sanitize(x.Summary), 0, ""))
	a.printWrappedFields(w, a.explainFields(x)...)
	if len(x.Steps) > 0 {
		fmt.Fprintf(w, "\n%s\n", a.colorize(bold, "Recent requests"))
		a.printBootSteps(w, x.Steps)
	}
	if len(x.Others) > 0 {
		fmt.Fprintf(w, "\n%s\n", a.colorize(bold, "Requests for its files from other addresses"))
		a.printOtherRequests(w, x.Others)
	}
	if len(x.Advice) > 0 {
		fmt.Fprintf(w, "\n%s\n", a.colorize(bold, "Suggested actions"))
	}
	for i, v := range x.Advice {
		no := fmt.Sprintf("%2d. ", i+1)
		fmt.Fprintf(w, "%s%s\n", no, wrapText(sanitize(v.Text), len(no), "    "))
		if v.Command != "" {
			fmt.Fprintf(w, "      %s\n", a.colorize(cyan, sanitize(v.Command)))
		}
	}
}

// explainFields returns the name and value pairs of a boot explanation.
func (a *app) explainFields(x api.BootExplanation) []string {
	fs := []string{}
	add := func(name, value string) { fs = append(fs, name, value) }
	if x.Since != nil {
		since := a.relativeTime(x.Since)
		if x.LastRequest != nil {
			since += ", last seen " + a.relativeTime(x.LastRequest)
		}
		add("since", since)
	}
	if f := x.Firmware; f != nil {
		add("request", explain.DescribeRequest(f))
		add("uuid", f.UUID)
		by := ""
		if f.Giaddr != "" {
			by = "relay " + f.Giaddr
		}
		if f.Circuit != "" {
			by += " circuit " + f.Circuit
		}
		add("source", strings.TrimSpace(by))
	}
	add("record", formatRecordSummary(x.Record))
	add("note", x.Record.Note)
	if v := x.Now; v != nil {
		add("decision", explain.SummarizeVerdict(*v))
		add("rule", v.Rule)
		add("quirk", explain.DescribeQuirks(*v))
		if v.Image != nil {
			add("image", strings.TrimSpace(v.Image.Name+" "+v.Image.Digest[:min(19, len(v.Image.Digest))]))
		}
	}
	if m := x.Machine; m != nil {
		line := cmp.Or(m.Hostname, m.Serial, m.ServerUUID) + ", " + string(m.State) + ", last seen " + a.relativeTime(&m.LastSeen)
		add("machine", line)
	}
	for _, b := range x.Booters {
		add("booter", a.formatBooterSummary(b))
	}
	return fs
}

func formatRecordSummary(r api.BootRecord) string {
	if r.Synthesized {
		return "none: never reported by a booter"
	}
	s := string(r.State)
	if r.Mode == api.RescueMode {
		s += ", rescue"
	}
	if r.Address != "" {
		s += ", address " + r.Address
	} else {
		s += ", no address"
	}
	if r.Network != "" {
		s += ", network " + r.Network
	}
	if r.ServiceTag != "" {
		s += ", service tag " + r.ServiceTag
	}
	return s
}

func (a *app) formatBooterSummary(b api.ExplainedBooter) string {
	s := b.Booter + ", "
	switch {
	case b.LastSeen == nil:
		s += "has never reported"
	case b.Alive:
		s += "alive (" + a.relativeTime(b.LastSeen) + ")"
	default:
		s += "last seen " + a.relativeTime(b.LastSeen)
	}
	if b.Seen {
		s += ", received its requests"
	} else {
		s += ", received no request from it"
	}
	if b.Behind > 0 {
		s += fmt.Sprintf(", %s behind", api.Count(b.Behind, "change"))
	} else {
		s += ", up to date"
	}
	if !b.Staged {
		s += ", image not staged"
	}
	return s
}

// printWrappedFields is like printFields, but wraps long values.
func (a *app) printWrappedFields(w io.Writer, pairs ...string) {
	width := 0
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			width = max(width, len(pairs[i]))
		}
	}
	indent := strings.Repeat(" ", width+2)
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			fmt.Fprintf(w, "%s%s  %s\n", a.colorize(dim, pairs[i]), strings.Repeat(" ", width-len(pairs[i])), wrapText(sanitize(pairs[i+1]), width+2, indent))
		}
	}
}

// printBootSteps prints one row per boot request, wrapping long responses.
func (a *app) printBootSteps(w io.Writer, steps []api.ExplainedStep) {
	rows := make([][]string, len(steps))
	for i, s := range steps {
		rows[i] = a.stepCells(s)
	}
	printRequestTable(w, "BOOTER", rows)
}

// printOtherRequests is like printBootSteps, but names each request's source.
func (a *app) printOtherRequests(w io.Writer, steps []api.ExplainedStep) {
	rows := make([][]string, len(steps))
	for i, s := range steps {
		from, _, _ := strings.Cut(s.Source, ":")
		rows[i] = a.stepCells(s)
		rows[i][1], rows[i][3] = sanitize(from), sanitize(explain.OtherResult(s))
	}
	printRequestTable(w, "FROM", rows)
}

func printRequestTable(w io.Writer, secondColumn string, rows [][]string) {
	var b strings.Builder
	printTable(&b, []string{"AT (UTC)", secondColumn, "REQUEST", "RESPONSE"}, rows)
	lines := strings.Split(strings.TrimRight(b.String(), "\n"), "\n")
	at := strings.Index(lines[0], "RESPONSE")
	for _, l := range lines {
		r := []rune(l)
		if len(r) <= lineWidth || at < 0 || at > len(r) {
			fmt.Fprintln(w, l)
			continue
		}
		rest := string(r[at:])
		fmt.Fprintln(w, string(r[:at])+wrapText(rest, at, strings.Repeat(" ", at)))
	}
}

func (a *app) stepCells(s api.ExplainedStep) []string {
	asked := s.Via + " " + sanitize(s.Request)
	if s.Count > 1 {
		asked += fmt.Sprintf(" ×%d", s.Count)
	}
	return []string{s.At.UTC().Format(time.TimeOnly), sanitize(s.Booter), asked, sanitize(explain.StepResult(s, formatSize))}
}

func (a *app) printReplayChanges(w io.Writer, cs []explain.Change) {
	if len(cs) == 0 {
		fmt.Fprintln(a.stderr, "nothing to replay: no request is stored")
		return
	}
	mac, changed := "", 0
	for _, c := range cs {
		if c.MAC != mac {
			mac = c.MAC
			fmt.Fprintln(w, a.colorize(bold, mac))
		}
		asked := c.At.UTC().Format(time.TimeOnly) + "  " + c.Via + " " + sanitize(c.Asked)
		fmt.Fprintf(w, "  %s\n", wrapText(asked, 2, "            "))
		if !c.Changed && c.Then != nil {
			fmt.Fprintf(w, "            unchanged: %s\n", wrapText(sanitize(c.Now), 23, "            "))
			continue
		}
		fmt.Fprintf(w, "            was:  %s\n", wrapText(sanitize(c.Was), 18, "                  "))
		now := wrapText(sanitize(c.Now), 18, "                  ")
		if c.Changed {
			changed++
			now = a.colorize(yellow, now)
		}
		fmt.Fprintf(w, "            now:  %s\n", now)
	}
	fmt.Fprintf(a.stderr, "%d of %s would be answered differently now\n", changed, api.Count(len(cs), "request"))
}
