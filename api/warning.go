package api

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
)

// A Warning is a problem in an application that a module runs. The command in the module's
// health.warnings field prints it on a node. It is only displayed: muster bases no decision on it.
type Warning struct {
	Level WarningLevel `json:"level"`
	Code  string       `json:"code"` // unique within a placement
	Text  string       `json:"text"`
	// Since is when the control plane first received a warning with this Code from the placement.
	// Agents leave it unset.
	Since time.Time `json:"since,omitzero"`
}

// WarningLevel is the severity of a Warning. A module's health.warnings command prints it as the
// first word of each line.
type WarningLevel string

const (
	LevelWarning WarningLevel = "warning"
	LevelError   WarningLevel = "error" // the application is failing its users, or data is at risk
)

// WarningUnchecked is the Warning.Code that the agent reports if a module's health.warnings command fails.
const WarningUnchecked = "UNCHECKED"

// The limits on the warnings of one placement and of one node.
const (
	MaxPlacementWarnings = 16
	MaxNodeWarnings      = 256
)

// Valid reports whether w has a known level, and a code of 1 to 64 letters, digits, dots, hyphens
// and underscores.
func (w Warning) Valid() bool {
	if w.Level != LevelWarning && w.Level != LevelError {
		return false
	}
	return w.Code != "" && len(w.Code) <= 64 && strings.Trim(w.Code, allLetters+digits+"._-") == ""
}

// Compare orders warnings for sorting: those of LevelError first, and then by code.
func (w Warning) Compare(o Warning) int {
	return cmp.Or(cmp.Compare(w.Level, o.Level), cmp.Compare(w.Code, o.Code))
}

// String formats the warning for messages. The control plane must have set w.Since.
func (w Warning) String() string { return w.format("") }

// format formats the warning for messages. The argument source is printed after w.Code. It is empty
// or a phrase with a leading space, such as " from db1".
func (w Warning) format(source string) string {
	return fmt.Sprintf("%s %s%s since %s UTC: %s", w.Level, w.Code, source, w.Since.UTC().Format(time.DateTime), w.Text)
}

// BoundWarnings sorts the warnings of each placement in a node's health report. It removes the
// warnings that are invalid, that repeat a code, or that exceed MaxPlacementWarnings or
// MaxNodeWarnings. It modifies the given slice in place.
func BoundWarnings(all []PlacementHealth) {
	remaining := MaxNodeWarnings
	for i := range all {
		var kept []Warning
		for _, w := range slices.SortedStableFunc(slices.Values(all[i].Warnings), Warning.Compare) {
			if w.Valid() && len(kept) < min(remaining, MaxPlacementWarnings) && FindWarning(kept, w.Code) == nil {
				kept = append(kept, w)
			}
		}
		all[i].Warnings = kept
		remaining -= len(kept)
	}
}

// FindWarning returns the first of the given warnings that has the given code, or nil.
func FindWarning(all []Warning, code string) *Warning {
	if i := slices.IndexFunc(all, func(w Warning) bool { return w.Code == code }); i >= 0 {
		return &all[i]
	}
	return nil
}

// A ModuleWarning combines the current warnings of a module's placements that have the same code.
// Warning, Placement and Name come from the oldest of the warnings with the highest level.
type ModuleWarning struct {
	Warning
	Module     string `json:"module"`
	Placement  string `json:"placement"`  // ID
	Name       string `json:"name"`       // the name of the placement whose ID is in Placement
	Placements int    `json:"placements"` // how many placements report the code
}

// String formats the warning for messages.
func (w ModuleWarning) String() string {
	if w.Placements > 1 {
		return w.format(fmt.Sprintf(" from %s and %d more", w.Name, w.Placements-1))
	}
	return w.format(" from " + w.Name)
}
