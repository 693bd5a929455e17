package console

import (
	"encoding/json"
	"strings"

	"muster.internal/api"
)

func auditTone(e api.AuditEntry) tone {
	for _, word := range []string{"fail", "unhealthy", "expunge", "conflict", "halt", "disconnected", "lost", "missing", "reverted"} {
		if strings.Contains(e.Action, word) {
			return danger
		}
	}
	if strings.HasPrefix(e.Actor, "operator:") {
		return busy
	}
	return neutral
}

// auditSummary returns the short fields of an entry's detail as one line.
func auditSummary(e api.AuditEntry) string {
	const maxFields, maxValueBytes = 5, 160
	var detail map[string]json.RawMessage
	json.Unmarshal(e.Detail, &detail) // anything but an object has no summary
	var parts []string
	for _, name := range sortedKeys(detail) {
		v := string(detail[name])
		json.Unmarshal(detail[name], &v) // removes the quotes of a string
		isDigest := len(v) >= 32 && !strings.Contains(v, " ")
		if v != "" && v != "null" && v != "false" && !isDigest && len(v) <= maxValueBytes && len(parts) < maxFields {
			parts = append(parts, strings.ReplaceAll(name, "_", " ")+": "+v)
		}
	}
	return joinNonEmpty(parts...)
}
