package bootcmd

import (
	"cmp"
	"fmt"
	"io"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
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

// colorizeLines colors each line of wrapped text.
func colorizeLines(a *cmdutil.App, style cmdutil.Style, text string) string {
	lines := strings.Split(text, "\n")
	for i, line := range lines {
		lines[i] = string(a.Colorize(style, line))
	}
	return strings.Join(lines, "\n")
}

// printBootExplanation writes the output of "muster boot explain" to w.
func printBootExplanation(a *cmdutil.App, w io.Writer, x api.BootExplanation) {
	head := strings.ReplaceAll(string(x.Verdict), "_", " ")
	if x.Cause != "" {
		head += ": " + strings.ReplaceAll(x.Cause, "_", " ")
	}
	fmt.Fprintf(w, "%s  %s\n", a.Colorize(cmdutil.Bold, x.MAC), a.Colorize(cmp.Or(cmdutil.StyleOf(display.SeverityOf(x.Verdict)), cmdutil.Red), head))
	fmt.Fprintf(w, "%s\n\n", wrapText(display.Clean(x.Summary), 0, ""))
	printWrappedFields(a, w, explainFields(a, x)...)
	if len(x.Steps) > 0 {
		fmt.Fprintf(w, "\n%s\n", a.Colorize(cmdutil.Bold, "Recent requests"))
		printBootSteps(a, w, x.Steps)
	}
	if len(x.Others) > 0 {
		fmt.Fprintf(w, "\n%s\n", a.Colorize(cmdutil.Bold, "Requests for its files from other addresses"))
		printOtherRequests(a, w, x.Others)
	}
	if len(x.Advice) > 0 {
		fmt.Fprintf(w, "\n%s\n", a.Colorize(cmdutil.Bold, "Suggested actions"))
	}
	for i, v := range x.Advice {
		no := fmt.Sprintf("%2d. ", i+1)
		fmt.Fprintf(w, "%s%s\n", no, wrapText(display.Clean(v.Text), len(no), "    "))
		if v.Command != "" {
			fmt.Fprintf(w, "      %s\n", a.Colorize(cmdutil.Cyan, v.Command))
		}
	}
}

// explainFields returns the name and value pairs of a boot explanation.
func explainFields(a *cmdutil.App, x api.BootExplanation) []string {
	fs := []string{}
	add := func(name, value string) { fs = append(fs, name, value) }
	if x.Since != nil {
		since := a.RelativeTime(x.Since)
		if x.LastRequest != nil {
			since += ", last seen " + a.RelativeTime(x.LastRequest)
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
			add("image", strings.TrimSpace(v.Image.Name+" "+display.ShortDigest(v.Image.Digest)))
		}
	}
	if m := x.Machine; m != nil {
		line := cmp.Or(m.Hostname, m.Serial, m.ServerUUID) + ", " + string(m.State) + ", last seen " + a.RelativeTime(&m.LastSeen)
		add("machine", line)
	}
	for _, b := range x.Booters {
		add("booter", formatBooterSummary(a, b))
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

func formatBooterSummary(a *cmdutil.App, b api.ExplainedBooter) string {
	s := b.Booter + ", "
	switch {
	case b.LastSeen == nil:
		s += "has never reported"
	case b.Alive:
		s += "alive (" + a.RelativeTime(b.LastSeen) + ")"
	default:
		s += "last seen " + a.RelativeTime(b.LastSeen)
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

// printWrappedFields is like PrintFields, but wraps long values.
func printWrappedFields(a *cmdutil.App, w io.Writer, pairs ...string) {
	width := 0
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			width = max(width, len(pairs[i]))
		}
	}
	indent := strings.Repeat(" ", width+2)
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			fmt.Fprintf(w, "%s%s  %s\n", a.Colorize(cmdutil.Dim, pairs[i]), strings.Repeat(" ", width-len(pairs[i])), wrapText(display.Clean(pairs[i+1]), width+2, indent))
		}
	}
}

// printBootSteps prints one row per boot request, wrapping long responses.
func printBootSteps(a *cmdutil.App, w io.Writer, steps []api.ExplainedStep) {
	printRequestTable(a, w, "BOOTER", cmdutil.Rows(steps, stepCells))
}

// printOtherRequests is like printBootSteps, but names each request's source.
func printOtherRequests(a *cmdutil.App, w io.Writer, steps []api.ExplainedStep) {
	printRequestTable(a, w, "FROM", cmdutil.Rows(steps, func(s api.ExplainedStep) []any {
		from, _, _ := strings.Cut(s.Source, ":")
		row := stepCells(s)
		row[1], row[3] = from, explain.OtherResult(s)
		return row
	}))
}

func printRequestTable(a *cmdutil.App, w io.Writer, secondColumn string, rows [][]any) {
	var b strings.Builder
	a.PrintTable(&b, []string{"AT (UTC)", secondColumn, "REQUEST", "RESPONSE"}, rows)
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

func stepCells(s api.ExplainedStep) []any {
	asked := s.Via + " " + s.Request
	if s.Count > 1 {
		asked += fmt.Sprintf(" ×%d", s.Count)
	}
	return []any{s.At.UTC().Format(time.TimeOnly), s.Booter, asked, explain.StepResult(s, display.Size)}
}

func printReplayChanges(a *cmdutil.App, w io.Writer, cs []explain.Change) {
	if len(cs) == 0 {
		fmt.Fprintln(a.Stderr, "nothing to replay: no request is stored")
		return
	}
	mac, changed := "", 0
	for _, c := range cs {
		if c.MAC != mac {
			mac = c.MAC
			fmt.Fprintln(w, a.Colorize(cmdutil.Bold, mac))
		}
		asked := c.At.UTC().Format(time.TimeOnly) + "  " + c.Via + " " + display.Clean(c.Asked)
		fmt.Fprintf(w, "  %s\n", wrapText(asked, 2, "            "))
		if !c.Changed && c.Then != nil {
			fmt.Fprintf(w, "            unchanged: %s\n", wrapText(display.Clean(c.Now), 23, "            "))
			continue
		}
		fmt.Fprintf(w, "            was:  %s\n", wrapText(display.Clean(c.Was), 18, "                  "))
		now := wrapText(display.Clean(c.Now), 18, "                  ")
		if c.Changed {
			changed++
			now = colorizeLines(a, cmdutil.Yellow, now)
		}
		fmt.Fprintf(w, "            now:  %s\n", now)
	}
	fmt.Fprintf(a.Stderr, "%d of %s would be answered differently now\n", changed, api.Count(len(cs), "request"))
}
