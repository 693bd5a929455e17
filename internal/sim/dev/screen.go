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
	state        map[string]Event
	order        []string
	statusHeight int // height of the status area, which the next event erases
}

var stageColors = map[Stage]string{
	StageOff: "2", StageFirmware: "36", StageEnroll: "33", StageSetup: "35", StageNode: "32", StageRescue: "31", StageErase: "31", StageControl: "34",
}

func (s *Screen) colorize(code, text string) string {
	if !s.Color || code == "" {
		return text
	}
	return "\x1b[" + code + "m" + text + "\x1b[0m"
}

// Print shows one event.
func (s *Screen) Print(h Event) {
	s.update(h, fmt.Sprintf("%s  %-6s  %s  %s\n", s.colorize("2", h.At.Local().Format("15:04:05")), display.Clean(cmp.Or(h.Machine, "muster")),
		s.colorize(stageColors[h.Stage], fmt.Sprintf("%-8s", h.Stage)), display.Clean(h.Text)))
}

// Track shows an event only in the status area.
func (s *Screen) Track(h Event) { s.update(h, "") }

func (s *Screen) update(h Event, line string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var b strings.Builder
	if s.statusHeight > 0 {
		fmt.Fprintf(&b, "\x1b[%dA\x1b[J", s.statusHeight)
	}
	b.WriteString(line)
	s.recordState(h)
	if s.Terminal {
		s.drawStatus(&b)
	}
	io.WriteString(s.W, b.String())
}

func (s *Screen) recordState(h Event) {
	if h.Machine == "" || h.Stage == StageControl {
		return
	}
	if s.state == nil {
		s.state = map[string]Event{}
	}
	if _, known := s.state[h.Machine]; !known {
		s.order = append(s.order, h.Machine)
		slices.Sort(s.order)
	}
	s.state[h.Machine] = h
}

// drawStatus appends the status area to b.
func (s *Screen) drawStatus(b *strings.Builder) {
	rows := []string{"", s.stageCounts()}
	width := s.Columns - 20 // 20 columns precede the text
	if s.Columns == 0 {
		width = 60
	}
	if len(s.order) <= s.Rows {
		for _, name := range s.order {
			h := s.state[name]
			rows = append(rows, fmt.Sprintf("  %-6s  %s  %s", display.Clean(name), s.colorize(stageColors[h.Stage], fmt.Sprintf("%-8s", h.Stage)), display.Truncate(display.Clean(h.Text), width)))
		}
	}
	if s.Footer != "" {
		rows = append(rows, "")
		for line := range strings.SplitSeq(s.Footer, "\n") {
			rows = append(rows, display.Truncate(line, width+19))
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
	for _, h := range s.state {
		n[h.Stage]++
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
