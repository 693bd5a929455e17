package display

import (
	"slices"
	"strings"

	"muster.internal/api"
)

const closedWindowSuffix = "; only a rollback or a repair goes on before then"

// ClosedWindow returns the line of an impact preview that says that a reboot waits for a maintenance window.
func ClosedWindow(window api.WindowStatus) string {
	return "the maintenance window is " + window.String() + closedWindowSuffix
}

// WithoutClosedWindow returns the lines of blocked other than that of ClosedWindow. A preview knows
// only the stored windows, so that line is wrong for a change that replaces them.
func WithoutClosedWindow(blocked []string) []string {
	return slices.DeleteFunc(slices.Clone(blocked), func(line string) bool { return strings.HasSuffix(line, closedWindowSuffix) })
}
