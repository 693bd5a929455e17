package api

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
)

// A Warning is a problem of an application, as its module's health.warnings command reports it.
// It comes from a node, and no decision depends on it.
type Warning struct {
	Level WarningLevel `json:"level"`
	Code  string       `json:"code"` // unique within a placement
	Text  string       `json:"text"`
	// Since is when the control plane first received the code for the placement. Agents omit it.
	Since time.Time `json:"since,omitzero"`
}

// WarningLevel is the first word of a line that a warnings command prints.
type WarningLevel string

const (
	LevelWarning WarningLevel = "warning"
	LevelError   WarningLevel = "error" // the application is failing its users, or data is at risk
)

// WarningUnchecked is the code that the agent reports if a warnings command fails.
const WarningUnchecked = "UNCHECKED"

// The limits on the warnings of one placement and of one node.
const (
	MaxPlacementWarnings = 16
	MaxNodeWarnings      = 256
)

// Valid reports whether w has a level, and a code of 1 to 64 letters, digits, dots, hyphens and underscores.
func (w Warning) Valid() bool {
	const allowed = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-"
	return (w.Level == LevelWarning || w.Level == LevelError) && w.Code != "" && len(w.Code) <= 64 && strings.Trim(w.Code, allowed) == ""
}

// Compare orders errors first, and then by code.
func (w Warning) Compare(o Warning) int {
	return cmp.Or(cmp.Compare(w.Level, o.Level), cmp.Compare(w.Code, o.Code))
}

// String formats a stored warning for messages.
func (w Warning) String() string { return w.format("") }

func (w Warning) format(source string) string {
	return fmt.Sprintf("%s %s%s since %s UTC: %s", w.Level, w.Code, source, w.Since.UTC().Format(time.DateTime), w.Text)
}

// BoundWarnings sorts the warnings in a node's health, and removes those that are invalid, repeated or
// beyond the limits.
func BoundWarnings(all []PlacementHealth) {
	room := MaxNodeWarnings
	for i := range all {
		var kept []Warning
		for _, w := range slices.SortedStableFunc(slices.Values(all[i].Warnings), Warning.Compare) {
			if w.Valid() && len(kept) < min(room, MaxPlacementWarnings) && FindWarning(kept, w.Code) == nil {
				kept = append(kept, w)
			}
		}
		all[i].Warnings, room = kept, room-len(kept)
	}
}

// FindWarning returns the warning with a code, or nil.
func FindWarning(all []Warning, code string) *Warning {
	if i := slices.IndexFunc(all, func(w Warning) bool { return w.Code == code }); i >= 0 {
		return &all[i]
	}
	return nil
}

// A ModuleWarning stands for the current warnings of a module's placements that have the same code.
// Its fields are those of the oldest with the highest level.
type ModuleWarning struct {
	Warning
	Module     string `json:"module"`
	Placement  string `json:"placement"`  // ID
	Name       string `json:"name"`       // of that placement
	Placements int    `json:"placements"` // how many report the code
}

// String formats the warning for messages.
func (w ModuleWarning) String() string {
	if w.Placements > 1 {
		return w.format(fmt.Sprintf(" from %s and %d more", w.Name, w.Placements-1))
	}
	return w.format(" from " + w.Name)
}
