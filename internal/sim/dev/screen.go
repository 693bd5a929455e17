package dev

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"

	"muster.internal/internal/domain/display"
)

// A Screen prints one line per event. On a terminal it also keeps a status area below
// the lines, with one row per machine.
type Screen struct {
	W        io.Writer
	Terminal bool // W supports cursor movement
	Color    bool
	Rows     int    // maximum machine rows; with more machines only the totals are shown
	Columns  int    // terminal width; 0 means 80
	Footer   string // hints shown on the last lines

	mu           sync.Mutex
	state        map[string]Event // the latest event, by machine name
	order        []string         // the machine names, sorted
	statusHeight int              // height of the status area, which the next event erases
}

// stageColors holds the ANSI color code of each stage.
var stageColors = map[Stage]string{
	StageOff: "2", StageFirmware: "36", StageEnroll: "33", StageSetup: "35",
	StageNode: "32", StageRescue: "31", StageErase: "31", StageControl: "34",
}

func (s *Screen) colorize(code, text string) string {
	if !s.Color || code == "" {
		return text
	}
	return "\x1b[" + code + "m" + text + "\x1b[0m"
}

func (s *Screen) stageColumn(stage Stage) string {
	return s.colorize(stageColors[stage], fmt.Sprintf("%-8s", stage))
}

// Print shows one event.
func (s *Screen) Print(e Event) {
	const dim = "2"
	at := s.colorize(dim, e.At.Local().Format("15:04:05"))
	name := display.Clean(cmp.Or(e.Machine, "muster"))
	s.update(e, fmt.Sprintf("%s  %-6s  %s  %s\n", at, name, s.stageColumn(e.Stage), display.Clean(e.Text)))
}

// Track shows an event only in the status area.
func (s *Screen) Track(e Event) { s.update(e, "") }

// update erases the status area, prints the given text, and draws the status area again with the new event.
func (s *Screen) update(e Event, line string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var b strings.Builder
	if s.statusHeight > 0 {
		fmt.Fprintf(&b, "\x1b[%dA\x1b[J", s.statusHeight) // move the cursor up, and erase everything below it
	}
	b.WriteString(line)
	s.recordState(e)
	if s.Terminal {
		s.drawStatus(&b)
	}
	io.WriteString(s.W, b.String())
}

func (s *Screen) recordState(e Event) {
	if e.Machine == "" || e.Stage == StageControl {
		return
	}
	if s.state == nil {
		s.state = map[string]Event{}
	}
	if _, known := s.state[e.Machine]; !known {
		s.order = append(s.order, e.Machine)
		slices.Sort(s.order)
	}
	s.state[e.Machine] = e
}

// drawStatus appends the status area to b.
func (s *Screen) drawStatus(b *strings.Builder) {
	rows := []string{"", s.stageCounts()}
	const textColumn = 20 // the width of the machine's name and stage, which precede the text
	columns := cmp.Or(s.Columns, 80)
	if len(s.order) <= s.Rows {
		for _, name := range s.order {
			e := s.state[name]
			text := display.Truncate(display.Clean(e.Text), columns-textColumn)
			rows = append(rows, fmt.Sprintf("  %-6s  %s  %s", display.Clean(name), s.stageColumn(e.Stage), text))
		}
	}
	if s.Footer != "" {
		rows = append(rows, "")
		for line := range strings.SplitSeq(s.Footer, "\n") {
			rows = append(rows, display.Truncate(line, columns-1))
		}
	}
	for _, r := range rows {
		b.WriteString(r + "\n")
	}
	s.statusHeight = len(rows)
}

// stageCounts formats the number of machines in each stage.
func (s *Screen) stageCounts() string {
	n := map[Stage]int{}
	for _, e := range s.state {
		n[e.Stage]++
	}
	parts := []string{fmt.Sprintf("%d machines", len(s.order))}
	if len(s.order) == 1 {
		parts[0] = "1 machine"
	}
	for _, st := range []Stage{StageOff, StageFirmware, StageEnroll, StageSetup, StageNode, StageRescue, StageErase} {
		if n[st] > 0 {
			parts = append(parts, s.colorize(stageColors[st], fmt.Sprintf("%d %s", n[st], st)))
		}
	}
	return strings.Join(parts, ", ")
}
