package inventory

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// An ImportStep is the plan for one row of a table of machines that an operator imports. It holds the
// normalized row, the earlier imported machine that the row updates, and the result to show the operator.
type ImportStep struct {
	Row  api.ExpectedRow
	Old  *api.ExpectedMachine // nil for a new machine
	Line api.ImportedLine
}

// Refuse marks the row as rejected and records an error for the column.
func (s *ImportStep) Refuse(column, format string, args ...any) {
	s.Line.Outcome = api.ImportRefused
	s.Line.Errors = append(s.Line.Errors, api.FieldError{Field: column, Message: fmt.Sprintf(format, args...)})
}

func (s *ImportStep) isRefused() bool { return s.Line.Outcome == api.ImportRefused }

// PlanImport validates rows against each other and against earlier imports, and returns
// one step per row. The caller must check for conflicts with machines that are already
// registered.
func (s *Shared) PlanImport(before []api.ExpectedMachine, rows []api.ExpectedRow) []ImportStep {
	steps := make([]ImportStep, len(rows))
	for i, r := range rows {
		if r.Line == 0 {
			r.Line = i + 1
		}
		steps[i] = ImportStep{Row: r, Line: api.ImportedLine{Line: r.Line, Name: fmt.Sprintf("%.64s", ExpectedName(r))}}
		s.normalizeRow(&steps[i])
	}
	rejectDuplicates(steps)
	matchExisting(before, steps)
	rejectReservedHostnames(before, steps)
	for i := range steps {
		if st := &steps[i]; !st.isRefused() {
			st.recordChanges()
		}
	}
	return steps
}

// ExpectedName returns the display name of an imported machine: its hostname, serial
// number or first MAC address.
func ExpectedName(r api.ExpectedRow) string {
	switch {
	case r.Hostname != "":
		return r.Hostname
	case r.Serial != "":
		return r.Serial
	case len(r.MACs) > 0:
		return r.MACs[0]
	}
	return "?"
}

// spreadsheetArtifact matches serial numbers that a spreadsheet has converted to a
// number, a formula or an error value.
var spreadsheetArtifact = regexp.MustCompile(`^(=.*|[0-9](\.[0-9]+)?E\+[0-9]+|#(N/A|REF!|NAME\?|VALUE!|DIV/0!|NUM!|NULL!|#+))$`)

// normalizeRow converts a row to canonical form. It rejects the row if a value is
// invalid or nothing identifies the machine.
func (s *Shared) normalizeRow(st *ImportStep) {
	r := &st.Row
	if given := strings.Join(strings.Fields(r.Serial), " "); given != "" {
		r.Serial = s.Serial(given)
		switch {
		case spreadsheetArtifact.MatchString(given):
			st.Refuse("serial", "%.64q looks like a serial number altered by a spreadsheet; "+
				"format the column as text and save the table again", given)
		case r.Serial == "":
			st.Refuse("serial", "%.64q is a placeholder shared by many machines; "+
				"leave the serial number empty and list the MAC addresses", given)
		case len(given) > 64 || strings.ContainsFunc(given, func(c rune) bool { return c < ' ' || c > '~' }):
			st.Refuse("serial", "must be at most 64 printable ASCII characters")
		}
	} else {
		r.Serial = ""
	}
	s.normalizeMACs(st)
	if r.Serial == "" && len(r.MACs) == 0 && !st.isRefused() {
		st.Refuse("serial", "a serial number or MAC address is required to recognize the machine")
	}
	normalizeHostname(st)

	r.Pool, r.Layout = api.PoolKind(strings.ToLower(string(r.Pool))), strings.ToLower(r.Layout)
	if r.Pool != "" && !slices.Contains(api.PoolKinds, r.Pool) {
		st.Refuse("pool", "%.20q is not one of %s", r.Pool, api.JoinList(api.PoolKinds))
	}
	if r.Layout != "" && !slices.Contains(api.Layouts, r.Layout) {
		st.Refuse("layout", "%.20q is not one of %s", r.Layout, api.JoinList(api.Layouts))
	} else if r.Pool == api.Btrfs && strings.HasPrefix(r.Layout, "raidz") {
		st.Refuse("layout", "btrfs supports only single and mirror, not %s", r.Layout)
	}

	if prefix, err := netip.ParsePrefix(r.BMC); err == nil { // NetBox exports an address with its prefix length
		r.BMC = prefix.Addr().String()
	}
	if _, _, err := api.SplitBMCAddress(r.BMC); r.BMC != "" && err != nil {
		st.Refuse("bmc", "%v", err)
	}
	normalizeLabels(st)
}

// normalizeHostname reduces a qualified host name to its first label.
func normalizeHostname(st *ImportStep) {
	name := Hostname(st.Row.Hostname)
	labels := strings.Split(strings.TrimSuffix(name, "."), ".")
	_, err := netip.ParseAddr(name)
	isAddress := err == nil
	hasInvalidLabel := name != "" && slices.ContainsFunc(labels, func(l string) bool { return !api.ValidHostname(l) })
	if isAddress || hasInvalidLabel {
		st.Row.Hostname = name
		st.Refuse("hostname", "%.64q is not a host name: "+
			"use at most 63 letters, digits and dashes, optionally followed by a domain", name)
		return
	}
	st.Row.Hostname = labels[0]
	if labels[0] != name {
		st.Line.Notes = append(st.Line.Notes, "hostname "+labels[0])
	}
}

// labelValue turns a name such as "Rack 12 (north)" into the label value "Rack-12-north". It
// keeps non-ASCII letters, which validation then rejects, because dropping them could make two different
// names equal.
func labelValue(name string) string {
	words := strings.FieldsFunc(name, func(r rune) bool { return unicode.IsSpace(r) || strings.ContainsRune(`#()[],;'"&`, r) })
	words = slices.DeleteFunc(words, func(word string) bool { return word == "-" })
	return cmp.Or(strings.Join(words, "-"), name)
}

// normalizeMACs sorts a row's MAC addresses in canonical form, without duplicates. It rejects the row if
// an address is invalid or shared by many machines, or if there are too many.
func (s *Shared) normalizeMACs(st *ImportStep) {
	var macs []string
	for _, given := range st.Row.MACs {
		mac, err := api.ParseMAC(given)
		if err != nil {
			st.Refuse("macs", "%v", err)
			continue
		}
		if row, isShared := s.MAC(mac); isShared {
			st.Refuse("macs", "%s is shared by many machines (matches %s) and cannot identify one; "+
				"see \"muster machine identity shared ls\"", mac, row.Value)
			continue
		}
		if !slices.Contains(macs, mac) {
			macs = append(macs, mac)
		}
	}
	slices.Sort(macs)
	st.Row.MACs = macs
	if len(macs) > api.MaxExpectedMACs {
		st.Refuse("macs", "at most %d MAC addresses are allowed", api.MaxExpectedMACs)
	}
}

// normalizeLabels converts the rack column to a label and validates all labels.
func normalizeLabels(st *ImportStep) {
	r := &st.Row
	labels := maps.Clone(r.Labels)
	if name := strings.TrimSpace(r.Rack); name != "" {
		rack := labelValue(name)
		if rack != name {
			st.Line.Notes = append(st.Line.Notes, fmt.Sprintf("label %s=%.70s", api.RackLabel, rack))
		}
		if other, ok := labels[api.RackLabel]; ok && other != rack {
			st.Refuse("rack", "%q conflicts with the label %s=%s", rack, api.RackLabel, other)
		}
		if labels == nil {
			labels = map[string]string{}
		}
		labels[api.RackLabel] = rack
	}
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		if err := api.ValidateLabel(key, labels[key]); err != nil {
			column := "labels"
			if key == api.RackLabel && r.Rack != "" {
				column = "rack"
			}
			st.Refuse(column, "%s", err.(*api.Problem).Errors[0].Message)
		}
	}
	if len(labels) > api.MaxLabels {
		st.Refuse("labels", "%d labels exceed the limit of %d", len(labels), api.MaxLabels)
	}
	r.Rack, r.Labels = "", labels
}

// An identifier is a value that must be unique among machines.
type identifier struct{ column, value string }

func (id identifier) String() string {
	switch id.column {
	case "serial":
		return "serial number " + id.value
	case "macs":
		return "MAC address " + id.value
	}
	return id.column + " " + id.value
}

// rowIdentifiers returns a row's identifiers, normalized for comparison.
func rowIdentifiers(r api.ExpectedRow) (all []identifier) {
	if r.Serial != "" {
		all = append(all, identifier{"serial", strings.ToLower(r.Serial)})
	}
	for _, m := range r.MACs {
		all = append(all, identifier{"macs", m})
	}
	if r.Hostname != "" {
		all = append(all, identifier{"hostname", r.Hostname})
	}
	return all
}

// rejectDuplicates rejects rows of one table that share an identifier. Each error names
// the other line.
func rejectDuplicates(steps []ImportStep) {
	first := map[identifier]*ImportStep{}
	for i := range steps {
		st := &steps[i]
		for _, id := range rowIdentifiers(st.Row) {
			other := first[id]
			if other == nil {
				first[id] = st
				continue
			}
			st.Refuse(id.column, "%s is also on line %d", id, other.Line.Line)
			other.Refuse(id.column, "%s is also on line %d", id, st.Line.Line)
		}
	}
}

// matchExisting sets ImportStep.Old for each row that has the serial number or a MAC address of a
// machine that was imported earlier. It rejects a row that matches two such machines, and rows that
// match the same one.
func matchExisting(before []api.ExpectedMachine, steps []ImportStep) {
	byIdentifier := map[identifier]*api.ExpectedMachine{}
	for i := range before {
		for _, id := range rowIdentifiers(before[i].ExpectedRow) {
			byIdentifier[id] = &before[i]
		}
	}
	matchedBy := map[*api.ExpectedMachine]*ImportStep{}
	for i := range steps {
		st := &steps[i]
		for _, id := range rowIdentifiers(st.Row) {
			old := byIdentifier[id]
			if old == nil || id.column == "hostname" || old == st.Old {
				continue
			}
			if st.Old != nil {
				st.Refuse(id.column, "%s was imported for %s, but the rest of this line matches %s; "+
					"remove one of them first with \"muster machine forget --imported\"",
					id, ExpectedName(old.ExpectedRow), ExpectedName(st.Old.ExpectedRow))
				continue
			}
			if other := matchedBy[old]; other != nil {
				st.Refuse(id.column, "%s was imported for %s, which line %d also matches",
					id, ExpectedName(old.ExpectedRow), other.Line.Line)
				other.Refuse("serial", "this line matches the imported machine %s, which line %d also matches",
					ExpectedName(old.ExpectedRow), st.Line.Line)
				continue
			}
			st.Old = old
			matchedBy[old] = st
		}
	}
}

// rejectReservedHostnames rejects rows whose hostname belongs to an imported machine
// that this import does not update.
func rejectReservedHostnames(before []api.ExpectedMachine, steps []ImportStep) {
	changed := map[string]bool{}
	for i := range steps {
		if o := steps[i].Old; o != nil {
			changed[o.ID] = true
		}
	}
	reserved := map[string]*api.ExpectedMachine{}
	for i := range before {
		if m := &before[i]; m.Hostname != "" && !changed[m.ID] {
			reserved[m.Hostname] = m
		}
	}
	for i := range steps {
		st := &steps[i]
		if m := reserved[st.Row.Hostname]; m != nil {
			st.Refuse("hostname", "hostname %s is reserved for the machine with %s, imported %s",
				m.Hostname, ExpectedEvidence(m.ExpectedRow), m.ImportedAt.UTC().Format("2006-01-02"))
		}
	}
}

// ExpectedEvidence describes the serial number or MAC address that identifies an
// imported machine. The row must have at least one of them.
func ExpectedEvidence(r api.ExpectedRow) string {
	if r.Serial != "" {
		return "serial number " + r.Serial
	}
	return "MAC address " + r.MACs[0]
}

// recordChanges sets the row's outcome and changed fields. Once an imported row has been matched to a
// real machine, only its labels and BMC can change, because the other values have already been used.
func (st *ImportStep) recordChanges() {
	st.Line.Outcome = api.ImportAdds
	was := api.ExpectedRow{}
	if st.Old != nil {
		was = st.Old.ExpectedRow
		st.Line.Outcome, st.Line.ServerUUID = api.ImportSame, st.Old.ServerUUID
		if strings.EqualFold(was.Serial, st.Row.Serial) {
			st.Row.Serial = was.Serial
		}
	}
	now := st.Row
	for _, f := range []api.FieldChange{
		{Field: "serial", From: was.Serial, To: now.Serial},
		{Field: "macs", From: strings.Join(was.MACs, " "), To: strings.Join(now.MACs, " ")},
		{Field: "hostname", From: was.Hostname, To: now.Hostname},
		{Field: "pool", From: string(was.Pool), To: string(now.Pool)},
		{Field: "layout", From: was.Layout, To: now.Layout},
		{Field: "bmc", From: was.BMC, To: now.BMC},
		{Field: "labels", From: LabelText(was.Labels), To: LabelText(now.Labels)},
	} {
		if f.From == f.To || st.Old == nil {
			continue
		}
		st.Line.Changes = append(st.Line.Changes, f)
		if st.Old.ServerUUID != "" && f.Field != "labels" && f.Field != "bmc" {
			st.Refuse(f.Field, "imported as %q and already matched to machine %s, so only labels can be changed; "+
				"to change more, run \"muster machine forget --imported %s\" first",
				f.From, st.Old.ServerUUID, ExpectedName(was))
		} else if !st.isRefused() {
			st.Line.Outcome = api.ImportChanges
		}
	}
}

// LabelText formats labels as sorted, space-separated key=value pairs.
func LabelText(labels map[string]string) string { return strings.Join(display.LabelPairs(labels), " ") }

// MatchExpected compares a machine's serial number and MAC addresses with an imported
// row. The outcome is Same for a match, Conflict for a partial match, and New
// otherwise.
func MatchExpected(x api.ExpectedRow, e Evidence) Verdict {
	serial := compareTexts(x.Serial, e.Serial)
	macs, mac := compareSets(x.MACs, e.MACs)
	switch {
	case serial == agrees && macs == differs:
		reason := fmt.Sprintf("serial number %s was imported with MAC address %s, but the machine has %s",
			x.Serial, strings.Join(x.MACs, ", "), strings.Join(e.MACs, ", "))
		return Verdict{Conflict, ImportDiffers, reason}
	case serial == differs && macs == agrees:
		reason := fmt.Sprintf("MAC address %s was imported with serial number %s, but the machine has %s",
			mac, x.Serial, e.Serial)
		return Verdict{Conflict, ImportDiffers, reason}
	case serial == agrees:
		return Verdict{Same, "", "serial number " + x.Serial}
	case macs == agrees:
		return Verdict{Same, "", "MAC address " + mac}
	}
	return Verdict{New, "", "neither the serial number nor a MAC address matches"}
}
