package display

import (
	"strings"

	"muster.internal/api"
)

// Condition returns the severity of a condition, which loses its color once it is acknowledged.
func Condition(c api.Condition) Label {
	if c.Acknowledged != nil {
		return Label{string(c.Severity) + " (acknowledged)", Neutral}
	}
	return State(c.Severity)
}

// ConditionCheck returns the result of a check, given all conditions of its machine.
func ConditionCheck(check api.ConditionCheck, all []api.Condition) Label {
	found := 0
	for _, c := range all {
		if c.Source == check.Source {
			found++
		}
	}
	var parts []string
	severity := Neutral
	if found > 0 {
		parts, severity = append(parts, api.Count(found, "condition")), Warning
	}
	if check.Unchecked != "" {
		parts = append(parts, "unchecked: "+check.Unchecked)
	}
	if len(parts) == 0 {
		return Label{"ok", Good}
	}
	return Label{strings.Join(parts, "; "), severity}
}
