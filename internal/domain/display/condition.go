package display

import (
	"strings"

	"muster.internal/api"
)

// Condition returns the label for a condition's severity. An acknowledged condition is shown without color.
func Condition(c api.Condition) Label {
	if c.Acknowledged != nil {
		return Label{string(c.Severity) + " (acknowledged)", Neutral}
	}
	return State(c.Severity)
}

// ConditionCheck returns the label for the result of one check of a machine's hardware: how many
// conditions it found, and what it could not check. allConditions lists the machine's conditions from
// all checks.
func ConditionCheck(check api.ConditionCheck, allConditions []api.Condition) Label {
	found := 0
	for _, c := range allConditions {
		if c.Source == check.Source {
			found++
		}
	}
	var parts []string
	severity := Neutral
	if found > 0 {
		parts = append(parts, api.Count(found, "condition"))
		severity = Warning
	}
	if check.Unchecked != "" {
		parts = append(parts, "unchecked: "+check.Unchecked)
	}
	if len(parts) == 0 {
		return Label{"ok", Good}
	}
	return Label{strings.Join(parts, "; "), severity}
}
