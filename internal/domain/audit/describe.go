package audit

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
)

// CauseOf returns who asked for what e records, and why.
func CauseOf(e api.AuditEntry) (c api.Cause) {
	json.Unmarshal(e.Detail, &c) // all fields are optional
	if c.By = cmp.Or(c.By, e.Actor); !strings.HasPrefix(c.By, operatorPrefix) && !strings.HasPrefix(c.By, "key:") {
		c.By = ""
	}
	return c
}

// Attribute completes a phrase with its cause, as in "rebooted by ada: kernel update".
func Attribute(phrase string, c api.Cause) string {
	if c.By != "" {
		phrase += " by " + callerName(c.By)
	}
	if c.Reason != "" {
		phrase += ": " + c.Reason
	}
	return phrase
}

// callerName shortens an actor such as operator:ada to the operator's name.
func callerName(actor string) string { return strings.TrimPrefix(actor, operatorPrefix) }

// A detail is the decoded detail of an entry.
type detail map[string]any

func detailOf(e api.AuditEntry) (d detail) {
	decoder := json.NewDecoder(bytes.NewReader(e.Detail))
	decoder.UseNumber()
	decoder.Decode(&d) // anything but an object has no fields
	return d
}

func (d detail) text(name string) string { return formatValue(d[name]) }

// Summary returns an entry's reason and the first few short fields of its detail, as one line.
func Summary(e api.AuditEntry) string {
	const maxFields, maxValueBytes = 4, 200
	d := detailOf(e)
	var parts []string
	if reason := d.text("reason"); reason != "" && api.IsRefusalSubject(e.Subject) {
		count, _ := strconv.ParseInt(d.text("count"), 10, 64)
		source := strings.TrimSuffix(d.text("source")+" as "+d.text("claimed"), " as ")
		return fmt.Sprintf("%s from %s: %s", api.Times(count), source, reason)
	} else if reason != "" {
		parts = append(parts, reason)
	}
	if changes := moduleChanges(e); len(changes) > 0 {
		for _, c := range changes {
			parts = append(parts, Attribute(c.phrase(), c.Cause))
		}
		return strings.Join(parts, "; ")
	}
	if from, to := d.text("from"), d.text("to"); from != "" && to != "" && len(from+to) <= maxValueBytes {
		parts = append(parts, strings.ReplaceAll(from+" → "+to, "_", " "))
		delete(d, "from")
		delete(d, "to")
	}
	if image, ok := d["assigned_pi"].(map[string]any); ok { // the API's name for the image
		d["image"] = image["name"]
		delete(d, "assigned_pi")
	}
	for _, name := range slices.Sorted(maps.Keys(d)) {
		v := d.text(name)
		isDigest := len(v) >= 32 && !strings.ContainsAny(v, " =")
		isShown := name == "reason" || name == "requested_by" || name == "source" // every request has a source
		if v != "" && !isDigest && !isShown && len(v) <= maxValueBytes && len(parts) < maxFields {
			parts = append(parts, strings.ReplaceAll(name, "_", " ")+": "+v)
		}
	}
	return strings.Join(parts, "; ")
}

// formatValue returns a decoded JSON value without punctuation, or "" for false and null.
func formatValue(v any) string {
	var parts []string
	switch v := v.(type) {
	case []any:
		for _, item := range v {
			parts = append(parts, formatValue(item))
		}
	case map[string]any:
		for _, name := range slices.Sorted(maps.Keys(v)) {
			parts = append(parts, name+"="+formatValue(v[name]))
		}
	default:
		if v != nil && v != false {
			return fmt.Sprint(v)
		}
	}
	return strings.Join(parts, ", ")
}

// A ModuleChange is a module's new version on one node. The entry that publishes the node's
// declaration lists them under "module_changes".
type ModuleChange struct {
	Module string `json:"module"`
	From   int64  `json:"from,omitempty"` // 0 if the node did not have the module
	To     int64  `json:"to,omitempty"`   // 0 if it no longer has it
	api.Cause
}

func moduleChanges(e api.AuditEntry) []ModuleChange {
	var d struct {
		Changes []ModuleChange `json:"module_changes"`
	}
	if e.Action == "declare" {
		json.Unmarshal(e.Detail, &d) // the field is optional
	}
	return d.Changes
}

func (c ModuleChange) phrase() string {
	switch {
	case c.From == 0:
		return fmt.Sprintf("module %s version %d deployed", c.Module, c.To)
	case c.To == 0:
		return fmt.Sprintf("module %s removed", c.Module)
	}
	return fmt.Sprintf("module %s changed from version %d to %d", c.Module, c.From, c.To)
}

// SubjectName returns an entry's subject with its name in place of its ID, if it has one. A filter
// accepts either.
func SubjectName(e api.AuditEntry) string {
	if e.SubjectName == "" {
		return e.Subject
	}
	return typeOf(e) + "/" + e.SubjectName
}

// ActorName returns the name of an entry's actor and, if that is someone else, of who asked for the change.
func ActorName(e api.AuditEntry) string {
	name := cmp.Or(e.ActorName, callerName(e.Actor))
	if by := CauseOf(e).By; by != "" && by != e.Actor {
		return name + " for " + callerName(by)
	}
	return name
}
