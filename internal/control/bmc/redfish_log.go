package bmc

import (
	"cmp"
	"errors"
	"fmt"
	"hash/crc32"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
)

// Each check reads the newest entries of a log. An event stays a condition after it has left them.
// Older entries, up to maxNewLogEntries, are read once, so that a flood cannot hide a critical event.
const (
	logWindow        = 100
	maxLogCursors    = 16
	maxLinkedEntries = 32 // of a log that takes a request for each
)

// The logs of hardware events, by the names that vendors give them. Supermicro's manager has a Log1 too,
// which records logins and settings.
var (
	managerLogs = []string{"sel", "eventlog"}
	systemLogs  = []string{"sel", "eventlog", "iml", "platformlog", "log1"}
)

type logPage struct {
	Members []logEntry
	Count   int `json:"Members@odata.count"`
}

type logEntry struct {
	link
	ID, Created, Message, Severity, SensorType, EntryCode string
	SensorNumber                                          *int
	Resolved                                              bool
	Oem                                                   struct{ Hpe struct{ Repaired bool } }
}

// number orders the entries of a log. Their times cannot, because a BMC's clock starts anew.
func (e logEntry) number() uint64 {
	digits, _, _ := strings.Cut(cmp.Or(e.ID, baseName(e.Path)), "_")
	n, _ := strconv.ParseUint(digits, 10, 64)
	return n
}

func (w *walk) checkLogs(h *healthCheck, ofSystem link) {
	services, err := w.logServices(ofSystem, systemLogs)
	manager, managerErr := w.manager()
	if managerErr == nil {
		var more []resource
		more, managerErr = w.logServices(manager.LogServices, managerLogs)
		services = append(services, more...)
	}
	var events []event
	failures := []error{err, managerErr}
	cursor, _ := url.ParseQuery(h.LogCursor) // has the newest entry that was read of each log
	if len(cursor) > maxLogCursors {         // the cursor is stored, and a BMC could name new logs for every check
		clear(cursor)
	}
	for _, service := range services {
		path := service.Entries.Path
		entries, count, err := w.newestEntries(path)
		if name := fmt.Sprintf("%08x", crc32.ChecksumIEEE([]byte(path))); err == nil && len(entries) > 0 {
			var older []event
			if older, err = w.olderEvents(h, path, entries, count, cursor.Get(name)); err == nil {
				cursor.Set(name, fmt.Sprint(entries[len(entries)-1].number()))
			}
			events = append(events, older...)
		}
		if errors.Is(err, errTooLarge) {
			err = errors.New("it is larger than 1 MiB; save it, and clear it in the BMC's console")
		}
		failures = append(failures, err)
		limit := service.MaxNumberOfRecords
		if service.OverWritePolicy != "WrapsWhenFull" && service.Overflow ||
			service.OverWritePolicy == "NeverOverWrites" && limit > 0 && count >= limit {
			h.addFullLog()
		}
		events = append(events, w.findEvents(entries)...)
	}
	h.addEvents(events)
	h.LogCursor = cursor.Encode()
	for _, err := range failures {
		if err != nil && !errors.Is(err, errNotOffered) {
			h.skip(keyLog, "the event log", err)
		}
	}
	if len(services) == 0 {
		h.skip(keyLog, "the event log", errNotOffered)
	}
}

// logServices returns the logs with one of the names. Lenovo's SEL has no entries in Redfish.
func (w *walk) logServices(collection link, names []string) ([]resource, error) {
	all, err := w.members(collection, func(path string) bool {
		return slices.Contains(names, strings.ToLower(baseName(path)))
	})
	return slices.DeleteFunc(all, func(p resource) bool { return p.Entries.Path == "" }), err
}

// newestEntries returns the end of a log, oldest first, and the length of the log. A BMC may list the
// newest or the oldest entry first, and may ignore or refuse $top and $skip.
func (w *walk) newestEntries(path string) (_ []logEntry, count int, err error) {
	var page logPage
	top := fmt.Sprintf("$top=%d", logWindow)
	// Some BMCs count only the page that they were asked for.
	if w.load(path+"?"+top, &page) != nil || len(page.Members) == logWindow && page.Count <= logWindow {
		page, top = logPage{}, ""
		if err := w.load(path, &page); err != nil {
			return nil, 0, err
		}
	}
	entries, count := page.Members, max(page.Count, len(page.Members))
	if n := len(entries); n > 0 && n < count && entries[0].number() <= entries[n-1].number() {
		var last logPage
		err = w.load(strings.TrimSuffix(fmt.Sprintf("%s?$skip=%d&%s", path, count-n, top), "&"), &last)
		if err == nil && (len(last.Members) == 0 || last.Members[0].number() == entries[0].number()) {
			err = errors.New("the BMC lists only its oldest entries; save it, and clear it in the BMC's console")
		}
		if err != nil {
			return nil, count, err
		}
		entries = last.Members
	}
	slices.SortStableFunc(entries, func(a, b logEntry) int { return cmp.Compare(a.number(), b.number()) })
	if len(entries) == 0 || entries[0].ID != "" || entries[0].Message != "" {
		return entries[max(0, len(entries)-logWindow):], count, nil
	}
	entries = entries[max(0, len(entries)-maxLinkedEntries):]
	for i := range entries {
		if err := w.load(entries[i].Path, &entries[i]); err != nil {
			return nil, count, err // without it, an older entry could pass for the newest
		}
	}
	return entries, count, nil
}

// olderEvents returns the critical events between the entry with the number last, if there is one, and the
// newest entries. If the BMC does not list them all, it adds a warning, and does not ask again.
func (w *walk) olderEvents(h *healthCheck, path string, newest []logEntry, count int, last string) ([]event, error) {
	var first uint64
	if n, err := strconv.ParseUint(last, 10, 64); err == nil && n <= newest[len(newest)-1].number() { // or it was cleared
		first = n + 1
	}
	before := newest[0].number()
	if count <= len(newest) || before <= first {
		return nil, nil
	}
	older, complete := w.entriesBetween(path, count, first, before)
	if w.failure != nil {
		return nil, w.failure
	}
	if !complete && last != "" {
		h.add(condition.Finding{
			Key: keyLog + "missed", Severity: api.SeverityWarning, OneTime: true, Occurrence: last,
			Message: "the BMC logged more events than muster could read", Remedy: "look for faults in the BMC's event log",
		})
	}
	return slices.DeleteFunc(w.findEvents(older), func(e event) bool { return !e.isCritical() }), nil
}

// entriesBetween returns the entries from one number and before another, oldest first, and whether those are all.
func (w *walk) entriesBetween(path string, count int, first, before uint64) (found []logEntry, complete bool) {
	seen := map[uint64]bool{}
	var page logPage
	if w.load(path, &page) != nil || len(page.Members) == 0 {
		return nil, false
	}
	size := len(page.Members)
	ascending := page.Members[0].number() <= page.Members[size-1].number()
	// Pages are read from the newest to the oldest. The first one is at hand.
	for read := 0; read < min(count, maxNewLogEntries) && !complete; read += size {
		skip, members := read, page.Members
		if ascending {
			skip = max(count-read-size, 0)
		}
		if skip > 0 {
			var next logPage
			if w.load(fmt.Sprintf("%s?$skip=%d", path, skip), &next) != nil {
				break
			}
			members = next.Members
		}
		for _, e := range members {
			n := e.number()
			if first <= n && n < before && !seen[n] {
				found = append(found, e)
			}
			seen[n], complete = true, complete || n <= first
		}
	}
	complete = complete || len(seen) >= count
	slices.SortFunc(found, func(a, b logEntry) int { return cmp.Compare(a.number(), b.number()) })
	// A log that only links its entries would take a request for each.
	return found, complete && !slices.ContainsFunc(found, func(e logEntry) bool { return e.ID == "" && e.Message == "" })
}

var (
	// eventKinds tells the part from an entry's sensor type and text. The first match counts.
	eventKinds = []struct {
		kind  partKind
		words *regexp.Regexp
	}{
		{kindLeak, regexp.MustCompile(`\bleak`)},
		{kindTemperature, regexp.MustCompile(`temperature|thermal|overheat|\btemp\b`)},
		{kindFan, regexp.MustCompile(`\bfans?\d*\b`)},
		{kindPower, regexp.MustCompile(`power suppl|power unit|\bpsu|voltage`)},
		{kindIntrusion, regexp.MustCompile(`intrusion|chassis security`)},
		{kindDrive, regexp.MustCompile(`\bdrives?\b|\bdisk`)},
		{kindMemory, regexp.MustCompile(`memory|dimm|\becc\b`)},
		{kindProcessor, regexp.MustCompile(`processor|machine check|\bierr\b|caterr|\bcpu ?\d*\b`)},
		{kindBus, regexp.MustCompile(`\bpci|critical interrupt|\bbus\b`)},
	}
	// Entries without a severity are rated by their words.
	fatalWords = regexp.MustCompile(`uncorrectable|multi-bit|\bfatal|\bierr\b|caterr`)
	faultWords = regexp.MustCompile(`\becc\b|error|fail|fault|critical`)
	// routineWarning matches what Supermicro logs as a warning whenever a machine is plugged in or restarts.
	routineWarning = regexp.MustCompile(`link down|ac power on`)
	// variable matches readings, addresses and counts, but not the numbers of parts. Its first group matches
	// the places of parts that look like those: bays, slots and PCI addresses.
	variable = regexp.MustCompile(`(\b(?:bay|slot) ?[=:]? ?\d{1,3}\b|\b(?:[0-9a-f]{4}:)?[0-9a-f]{2}:[01][0-9a-f]\.[0-7]\b)|` +
		`0x[0-9a-f]+|-?\d+\.\d+|[=:] ?-?\d{2,}|\b\d{3,}\b|\b\d+ ?(%|(c|degrees|rpm|times|seconds|minutes)\b)`)
	// timestamp matches a date with its time, or a time alone. That needs two digits in each part, because 1:2:3 may be a bay.
	// NVIDIA's driver follows it with a counter in brackets.
	timestamp = regexp.MustCompile(`\b(` + datePattern + `(,? at |,? |t)?(\d\d?:\d\d?(:\d\d?)?` + zonePattern + `)?|\d\d:\d\d:\d\d` + zonePattern + `)` +
		`( \d{4}\]\[\d+\])?`)
)

const (
	monthPattern = `(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*`
	datePattern  = `((mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?(\d{4}[-/.]\d\d?[-/.]\d\d?|\d\d?[-/.]\d\d?[-/.]\d{4}|\d\d/\d\d/\d\d|` +
		`\d\d?[ -]` + monthPattern + `[ -]\d{4}|` + monthPattern + ` \d\d?(,? \d{4})?)`
	zonePattern = `(\.\d+)?( ?[ap]m\b)?(z\b| ?[+-]\d\d:?\d\d| utc| gmt)?`
)

// eventKey returns a key that is equal for the entries about one part and one fault.
func eventKey(sensorType, message string) string {
	// The text is cut to its final length last, because times differ in length.
	words := strings.ToLower(strings.ReplaceAll(fmt.Sprintf("%.64s %.400s", sensorType, message), "_", " "))
	words = timestamp.ReplaceAllString(strings.Join(strings.Fields(words), " "), "")
	return fmt.Sprintf("%08x", crc32.ChecksumIEEE(fmt.Appendf(nil, "%.200s", variable.ReplaceAllString(words, "$1"))))
}

func (w *walk) findEvents(entries []logEntry) (events []event) {
	asserted := map[int][]event{} // by sensor
	for _, e := range entries {
		if e.SensorNumber != nil && e.EntryCode == "Deassert" {
			for _, earlier := range asserted[*e.SensorNumber] {
				earlier.ends = true
				events = append(events, earlier)
			}
			delete(asserted, *e.SensorNumber)
			continue
		}
		found, ok := e.asEvent()
		if !ok || w.namesOtherHost(e.Message) {
			continue
		}
		const noSensor = 255
		if events = append(events, found); e.SensorNumber != nil && *e.SensorNumber != noSensor {
			asserted[*e.SensorNumber] = append(asserted[*e.SensorNumber], found)
		}
	}
	return events
}

func (e logEntry) asEvent() (_ event, isFault bool) {
	text := fmt.Sprintf("%.200s", strings.Join(strings.Fields(api.OneLine(e.Message)), " "))
	words := strings.ToLower(strings.ReplaceAll(fmt.Sprintf("%.100s %s", e.SensorType, text), "_", " "))
	severity := severityOf(e.Severity)
	switch {
	case e.Resolved || e.Oem.Hpe.Repaired, severity == api.SeverityWarning && routineWarning.MatchString(words):
		return event{}, false
	case e.Severity == "" && fatalWords.MatchString(words):
		severity = api.SeverityCritical
	case e.Severity == "" && faultWords.MatchString(words):
		severity = api.SeverityWarning
	}
	kind := kindOther
	for _, k := range eventKinds {
		if severity != "" && k.words.MatchString(words) {
			kind = k.kind
			break
		}
	}
	found := event{id: e.ID + " " + e.Created, kind: kind, severity: severity, text: strconv.Quote(text)}
	if severity != "" {
		found.key = eventKey(e.SensorType, e.Message)
	}
	if date, _, ok := strings.Cut(e.Created, "T"); ok && len(date) == len("2006-01-02") && date > "2000" {
		found.text += " on " + cleanText(date)
	}
	return found, severity != ""
}
