// Package display holds the rules by which the CLI and the console show things to people: the words
// and severity of each state, and the formats of sizes and durations. It has no layout.
package display

import (
	"strings"

	"muster.internal/api"
)

// Clean makes untrusted text safe to show on one line. It replaces the characters with which text
// could control a terminal, or hide or reorder the text around it.
func Clean(s string) string {
	return strings.Map(func(r rune) rune {
		if api.IsControlOrFormat(r) {
			return '·'
		}
		return r
	}, s)
}
