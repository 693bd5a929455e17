package inventory

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
)

// An ImportStep is what becomes of one row of an import: the row in canonical
// spelling, the one that it changes, if it is there already, and what people are
// told of it.
type ImportStep struct {
	Row  api.ExpectedRow
	Old  *api.ExpectedMachine // nil: it is new
	Line api.ImportedLine
}

// Refuse says why a row is, by its column.
func (s *ImportStep) Refuse(column, format string, args ...any) {
	s.Line.Outcome = api.ImportRefused
	s.Line.Errors = append(s.Line.Errors, api.FieldError{Field: column, Message: fmt.Sprintf(format, args...)})
}

func (s *ImportStep) refused() bool { return s.Line.Outcome == api.ImportRefused }

// PlanImport says what an import comes to beside what was imported before. It
// looks at nothing else: which machines are known already is the store's to add.
func (s *Shared) PlanImport(before []api.ExpectedMachine, rows []api.ExpectedRow) []ImportStep {
	steps := make([]ImportStep, len(rows))
	for i, r := range rows {
		if r.Line == 0 {
			r.Line = i + 1
		}
		steps[i] = ImportStep{Row: r, Line: api.ImportedLine{Line: r.Line, Name: fmt.Sprintf("%.64s", ExpectedName(r))}}
		s.spell(&steps[i])
	}
	twice(steps)
	meetsBefore(before, steps)
	clashes(before, steps)
	for i := range steps {
		if st := &steps[i]; !st.refused() {
			st.compare()
		}
	}
	return steps
}

// ExpectedName is how people find an imported machine.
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

// Hostname is one as it is compared: names differ by more than case (RFC 4343).
func Hostname(name string) string { return strings.ToLower(strings.TrimSpace(name)) }

// spreadsheets is what stands where a spreadsheet took a serial number for a number
// or a formula.
var spreadsheets = regexp.MustCompile(`^(=.*|[0-9](\.[0-9]+)?E\+[0-9]+|#(N/A|REF!|NAME\?|VALUE!|DIV/0!|NUM!|NULL!|#+))$`)

// spell brings a row into canonical spelling, and refuses what says nothing of
// which machine this is, or cannot be.
func (s *Shared) spell(st *ImportStep) {
	r := &st.Row
	if given := strings.Join(strings.Fields(r.Serial), " "); given != "" {
		r.Serial = s.Serial(given)
		switch {
		case r.Serial == "":
			st.Refuse("serial", "%.64q is a placeholder that many machines have, and tells none from another: leave it empty and give its MAC addresses", given)
		case len(given) > 64 || strings.ContainsFunc(given, func(c rune) bool { return c < 0x20 || c > 0x7e }):
			st.Refuse("serial", "a serial number has at most 64 printable characters")
		case spreadsheets.MatchString(given):
			st.Refuse("serial", "%.64q is what a spreadsheet makes of a serial number, and not the number itself: have the column hold text, and save the table again", given)
		}
	} else {
		r.Serial = ""
	}
	s.spellMACs(st)
	if r.Serial == "" && len(r.MACs) == 0 && !st.refused() {
		st.Refuse("serial", "neither a serial number nor a MAC address: nothing would tell that this machine has come")
	}
	r.Hostname = Hostname(r.Hostname)
	if r.Hostname != "" && !api.ValidHostname(r.Hostname) {
		st.Refuse("hostname", "%.64q is not an RFC 1123 label: letters, digits and dashes, at most 63, no dots", r.Hostname)
	}
	r.Pool, r.Layout = api.PoolKind(strings.ToLower(string(r.Pool))), strings.ToLower(r.Layout)
	if r.Pool != "" && !slices.Contains(api.PoolKinds, r.Pool) {
		st.Refuse("pool", "%.20q is none of %s", r.Pool, api.JoinList(api.PoolKinds))
	}
	if r.Layout != "" && !slices.Contains(api.Layouts, r.Layout) {
		st.Refuse("layout", "%.20q is none of %s", r.Layout, api.JoinList(api.Layouts))
	} else if r.Pool == api.Btrfs && strings.HasPrefix(r.Layout, "raidz") {
		st.Refuse("layout", "btrfs is built as single or mirror only, not %s", r.Layout)
	}
	spellLabels(st)
}

func (s *Shared) spellMACs(st *ImportStep) {
	var macs []string
	for _, given := range st.Row.MACs {
		mac, err := api.ParseMAC(given)
		if err != nil {
			st.Refuse("macs", "%v", err)
			continue
		}
		if row, is := s.MAC(mac); is {
			st.Refuse("macs", "%s is on many machines (%s), and tells none from another: muster machine shared ls", mac, row.Value)
			continue
		}
		if !slices.Contains(macs, mac) {
			macs = append(macs, mac)
		}
	}
	slices.Sort(macs)
	if st.Row.MACs = macs; len(macs) > api.MaxExpectedMACs {
		st.Refuse("macs", "%d are the most", api.MaxExpectedMACs)
	}
}

// spellLabels makes a label of the rack, and looks at all of them.
func spellLabels(st *ImportStep) {
	r := &st.Row
	labels := maps.Clone(r.Labels)
	if rack := strings.TrimSpace(r.Rack); rack != "" {
		if other, is := labels[api.RackLabel]; is && other != rack {
			st.Refuse("rack", "it says %q, and the label %s=%s something else", rack, api.RackLabel, other)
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
		st.Refuse("labels", "it would have %d labels, %d are the most", len(labels), api.MaxLabels)
	}
	r.Rack, r.Labels = "", labels
}

// A word is one value that no two machines may have.
type word struct{ column, value string }

func (w word) String() string {
	switch w.column {
	case "serial":
		return "serial number " + w.value
	case "macs":
		return "MAC address " + w.value
	}
	return w.column + " " + w.value
}

// words are a row's, so that the same one is spelled the same.
func words(r api.ExpectedRow) (all []word) {
	if r.Serial != "" {
		all = append(all, word{"serial", strings.ToLower(r.Serial)})
	}
	for _, m := range r.MACs {
		all = append(all, word{"macs", m})
	}
	if r.Hostname != "" {
		all = append(all, word{"hostname", r.Hostname})
	}
	return all
}

// twice refuses rows of one table that say the same of two machines; either is
// named.
func twice(steps []ImportStep) {
	first := map[word]*ImportStep{}
	for i := range steps {
		st := &steps[i]
		for _, w := range words(st.Row) {
			other := first[w]
			if other == nil {
				first[w] = st
				continue
			}
			st.Refuse(w.column, "%s is that of line %d, too", w, other.Line.Line)
			other.Refuse(w.column, "%s is that of line %d, too", w, st.Line.Line)
		}
	}
}

// meetsBefore finds the rows that were imported before, by their serial numbers
// and MAC addresses.
func meetsBefore(before []api.ExpectedMachine, steps []ImportStep) {
	by := map[word]*api.ExpectedMachine{}
	for i := range before {
		for _, w := range words(before[i].ExpectedRow) {
			by[w] = &before[i]
		}
	}
	of := map[*api.ExpectedMachine]*ImportStep{}
	for i := range steps {
		st := &steps[i]
		for _, w := range words(st.Row) {
			old := by[w]
			if old == nil || w.column == "hostname" || old == st.Old {
				continue
			}
			if st.Old != nil {
				st.Refuse(w.column, "%s was imported for %s, and the rest of this line for %s: remove one of them first (muster machine rm-expected)",
					w, ExpectedName(old.ExpectedRow), ExpectedName(st.Old.ExpectedRow))
				continue
			}
			if other := of[old]; other != nil {
				st.Refuse(w.column, "%s was imported for %s, which line %d is, too", w, ExpectedName(old.ExpectedRow), other.Line.Line)
				other.Refuse("serial", "it was imported for %s, which line %d is, too", ExpectedName(old.ExpectedRow), st.Line.Line)
				continue
			}
			st.Old, of[old] = old, st
		}
	}
}

// clashes refuses hostnames that another imported machine keeps.
func clashes(before []api.ExpectedMachine, steps []ImportStep) {
	changed := map[string]bool{}
	for i := range steps {
		if o := steps[i].Old; o != nil {
			changed[o.ID] = true
		}
	}
	keeps := map[string]*api.ExpectedMachine{}
	for i := range before {
		if m := &before[i]; m.Hostname != "" && !changed[m.ID] {
			keeps[m.Hostname] = m
		}
	}
	for i := range steps {
		st := &steps[i]
		if m := keeps[st.Row.Hostname]; m != nil {
			st.Refuse("hostname", "hostname %s is reserved to the machine with %s, imported %s", m.Hostname, ExpectedEvidence(m.ExpectedRow), m.ImportedAt.UTC().Format("2006-01-02"))
		}
	}
}

// ExpectedEvidence is what an imported machine will be known by.
func ExpectedEvidence(r api.ExpectedRow) string {
	if r.Serial != "" {
		return "serial number " + r.Serial
	}
	return "MAC address " + r.MACs[0]
}

// compare says what a row changes. Of a machine that has come only the labels
// can be changed: the rest was used.
func (st *ImportStep) compare() {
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
		{Field: "labels", From: LabelText(was.Labels), To: LabelText(now.Labels)},
	} {
		if f.From == f.To || st.Old == nil {
			continue
		}
		st.Line.Changes = append(st.Line.Changes, f)
		if st.Old.ServerUUID != "" && f.Field != "labels" {
			st.Refuse(f.Field, "it was imported as %q, and the machine has come meanwhile, as %s: only its labels can be changed (or muster machine rm-expected %s first)",
				f.From, st.Old.ServerUUID, ExpectedName(was))
		} else if !st.refused() {
			st.Line.Outcome = api.ImportChanges
		}
	}
}

// LabelText writes labels as people do, sorted.
func LabelText(labels map[string]string) string {
	var all []string
	for _, k := range slices.Sorted(maps.Keys(labels)) {
		all = append(all, k+"="+labels[k])
	}
	return strings.Join(all, " ")
}

// Meets says whether a machine that came is the one that was expected: Same,
// Conflict when the evidence is in part another's, or New.
func Meets(x api.ExpectedRow, e Evidence) Verdict {
	serial := compareTexts(x.Serial, e.Serial)
	macs, mac := compareSets(x.MACs, e.MACs)
	switch {
	case serial == agrees && macs == differs:
		return Verdict{Conflict, ImportDiffers, fmt.Sprintf("serial number %s was imported with MAC address %s, and the machine has %s", x.Serial, strings.Join(x.MACs, ", "), strings.Join(e.MACs, ", "))}
	case serial == differs && macs == agrees:
		return Verdict{Conflict, ImportDiffers, fmt.Sprintf("MAC address %s was imported with serial number %s, and the machine has %s", mac, x.Serial, e.Serial)}
	case serial == agrees:
		return Verdict{Same, "", "serial number " + x.Serial}
	case macs == agrees:
		return Verdict{Same, "", "MAC address " + mac}
	}
	return Verdict{New, "", "neither serial number nor MAC address"}
}
