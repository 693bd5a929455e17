package inventory

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/strictjson"
)

// TableColumns lists the fields of a table of machines that an operator imports, in display order.
var TableColumns = []string{"serial", "macs", "rack", "labels", "hostname", "pool", "layout", "bmc"}

// Besides a field from TableColumns, a ColumnMap can assign a column to "-", which skips it, or to label:KEY.
const (
	skipColumn  = "-"
	labelPrefix = "label:"
)

// columnAliases maps the names that other inventories use to fields.
var columnAliases = map[string]string{
	"name": "hostname", "host name": "hostname", "fqdn": "hostname",
	"serial number": "serial", "service tag": "serial",
	"bmc address": "bmc", "bmc ip": "bmc", "oob ip": "bmc",
	"mac": "macs", "mac address": "macs", "mac addresses": "macs",
}

// A ColumnMap assigns the columns of a CSV table to fields. The zero value assigns them by
// their names.
type ColumnMap struct{ targets map[string]string } // by columnKey

// columnKey returns the form in which column names are compared.
func columnKey(name string) string {
	return strings.Join(strings.Fields(strings.ToLower(strings.ReplaceAll(name, "_", " "))), " ")
}

// ParseColumnMap parses entries of the form COLUMN=FIELD. FIELD is one of TableColumns,
// label:KEY, or - to skip the column.
func ParseColumnMap(entries []string) (ColumnMap, error) {
	m := ColumnMap{map[string]string{}}
	for _, entry := range entries {
		at := strings.LastIndexByte(entry, '=') // without "=", the column is empty, which is refused below
		column, target := columnKey(entry[:max(at, 0)]), strings.TrimSpace(entry[at+1:])
		label, isLabel := strings.CutPrefix(target, labelPrefix)
		isKnownTarget := isLabel || target == skipColumn || slices.Contains(TableColumns, target)
		switch {
		case column == "" || !isKnownTarget:
			return m, fmt.Errorf("%.70q is not COLUMN=FIELD, where FIELD is %s, label:KEY, or - to skip the column",
				entry, strings.Join(TableColumns, ", "))
		case isLabel && api.ValidateLabel(label, "x") != nil: // "x" is any valid value; only the name is checked
			return m, fmt.Errorf("%.70q is not a label name: use at most 63 lowercase letters, digits and . / - _", label)
		case m.targets[column] != "":
			return m, fmt.Errorf("column %.70q is mapped twice", column)
		}
		m.targets[column] = target
	}
	return m, nil
}

// assign returns the target of each column in header: a field, label:KEY, or "" or "-" if the column is
// skipped. hasValues tells which columns are not empty. Errors and notices are recorded in t.
func (m ColumnMap) assign(t *Table, header []string, hasValues []bool) []string {
	keys, targets := make([]string, len(header)), make([]string, len(header))
	for i, name := range header {
		keys[i] = columnKey(name)
	}
	for _, column := range slices.Sorted(maps.Keys(m.targets)) {
		if !slices.Contains(keys, column) {
			t.reject(1, column, "the column is mapped, but the header line does not have it")
		}
	}

	// Assign the columns in three passes, in order of precedence: the columns that m maps explicitly,
	// then those that are named like a field, then those that are named like an alias of a field.
	mapped := func(key string) string { return m.targets[key] }
	ownName := func(key string) string {
		if slices.Contains(TableColumns, key) {
			return key
		}
		return ""
	}
	alias := func(key string) string { return columnAliases[key] }
	for _, targetOf := range []func(string) string{mapped, ownName, alias} {
		takenInEarlierPass := slices.Clone(targets)
		for i, key := range keys {
			switch target := targetOf(key); {
			case target == "" || targets[i] != "":
			case !hasValues[i] && target != skipColumn: // an empty column must not take a field from another column
			case target == skipColumn || !slices.Contains(targets, target):
				targets[i] = target
			case target == "macs" && !slices.Contains(keys[:i], key): // each NIC may have its own column
				targets[i] = target
			case !slices.Contains(takenInEarlierPass, target):
				t.reject(1, header[i], "another column is also %s; map one of them to -", target)
				targets[i] = skipColumn
			}
		}
	}

	// Reject a remaining column if its name looks misspelled, and otherwise note that it was skipped.
	var unknown []string
	for i, key := range keys {
		if targets[i] != "" || !hasValues[i] {
			continue
		}
		if field := likelyField(key); field != "" && !slices.Contains(targets, field) {
			t.reject(1, header[i], "unknown column; did you mean %s? Correct it, or map it to a field or to -", field)
		} else if key == "" {
			unknown = append(unknown, fmt.Sprintf("number %d", i+1))
		} else {
			unknown = append(unknown, fmt.Sprintf("%.40q", strings.TrimSpace(header[i])))
		}
	}
	if len(unknown) > 0 {
		t.Notices = append(t.Notices, "skipped "+api.Count(len(unknown), "column")+" that muster does not use: "+strings.Join(unknown, ", "))
	}
	return targets
}

// likelyField returns the field of which a column's name is probably a misspelling, or "".
func likelyField(key string) string {
	for _, name := range slices.Concat(TableColumns, []string{"serial number", "mac address"}) {
		limit := 2
		if len(name) <= 4 { // otherwise "tags" would be "macs", and "face" would be "rack"
			limit = 1
		}
		if len(key) <= len(name)+limit && strictjson.EditDistance(key, name) <= limit {
			return cmp.Or(columnAliases[name], name)
		}
	}
	return ""
}

// isNetBoxExport reports whether a header is that of a list of NetBox devices.
func isNetBoxExport(header []string) bool {
	has := func(key string) bool {
		return slices.ContainsFunc(header, func(name string) bool { return columnKey(name) == key })
	}
	return has("name") && has("site") && slices.ContainsFunc([]string{"status", "role", "manufacturer"}, has)
}
