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

// CauseOf returns who requested the change that e records, and why. By is empty unless the requester
// is an operator or an API key.
func CauseOf(e api.AuditEntry) (c api.Cause) {
	json.Unmarshal(e.Detail, &c) // all fields are optional
	c.By = cmp.Or(c.By, e.Actor)
	if !strings.HasPrefix(c.By, operatorPrefix) && !strings.HasPrefix(c.By, "key:") {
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

// A detail is the JSON object in the Detail field of an audit entry, decoded.
type detail map[string]any

func detailOf(e api.AuditEntry) (d detail) {
	decoder := json.NewDecoder(bytes.NewReader(e.Detail))
	decoder.UseNumber()
	decoder.Decode(&d) // d stays nil if the detail is not a JSON object
	return d
}

func (d detail) text(name string) string { return formatValue(d[name]) }

// Summary returns an entry's reason and the first few short fields of its detail, as one line.
func Summary(e api.AuditEntry) string {
	const maxFields, maxValueBytes = 4, 200
	d := detailOf(e)
	var parts []string
	reason := d.text("reason")
	if reason != "" && api.IsRefusalSubject(e.Subject) {
		count, _ := strconv.ParseInt(d.text("count"), 10, 64)
		// This gives "SOURCE as CLAIMED", or only "SOURCE" if the request claimed no identity.
		source := strings.TrimSuffix(d.text("source")+" as "+d.text("claimed"), " as ")
		return fmt.Sprintf("%s from %s: %s", api.Times(count), source, reason)
	}
	if reason != "" {
		parts = append(parts, reason)
	}
	if changes := moduleChanges(e); len(changes) > 0 {
		for _, c := range changes {
			parts = append(parts, Attribute(c.phrase(), c.Cause))
		}
		return strings.Join(parts, "; ")
	}

	from, to := d.text("from"), d.text("to")
	if from != "" && to != "" && len(from+to) <= maxValueBytes {
		parts = append(parts, strings.ReplaceAll(from+" → "+to, "_", " "))
		delete(d, "from")
		delete(d, "to")
	}
	if image, ok := d["assigned_pi"].(map[string]any); ok { // assigned_pi is the API's name for the boot image
		d["image"] = image["name"]
		delete(d, "assigned_pi")
	}
	for _, name := range slices.Sorted(maps.Keys(d)) {
		// The reason and the requester are shown separately, and every request has a source.
		if name == "reason" || name == "requested_by" || name == "source" {
			continue
		}
		v := d.text(name)
		isDigest := len(v) >= 32 && !strings.ContainsAny(v, " =")
		fits := len(v) <= maxValueBytes && len(parts) < maxFields
		if v != "" && !isDigest && fits {
			parts = append(parts, strings.ReplaceAll(name, "_", " ")+": "+v)
		}
	}
	return strings.Join(parts, "; ")
}

// formatValue formats a decoded JSON value without quotes and brackets. It returns "" for false and null.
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

// A ModuleChange records that a module's version changed on one node. The audit entry that publishes
// the node's declaration lists these changes under "module_changes".
type ModuleChange struct {
	Module string `json:"module"`
	From   int64  `json:"from,omitempty"` // 0 if the node did not have the module
	To     int64  `json:"to,omitempty"`   // 0 if the node no longer has the module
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

// SubjectName returns an entry's subject as TYPE/NAME, or as TYPE/ID if the subject has no name.
// Filters on the audit log accept both forms.
func SubjectName(e api.AuditEntry) string {
	if e.SubjectName == "" {
		return e.Subject
	}
	return typeOf(e) + "/" + e.SubjectName
}

// ActorName returns the name of an entry's actor. If someone else requested the change, the result is
// "ACTOR for REQUESTER".
func ActorName(e api.AuditEntry) string {
	name := cmp.Or(e.ActorName, callerName(e.Actor))
	if by := CauseOf(e).By; by != "" && by != e.Actor {
		return name + " for " + callerName(by)
	}
	return name
}
