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

// Each health check reads the newest logWindow entries of a BMC's log. A fault stays reported after its
// entry is no longer among those. If more entries were logged since the previous check, up to
// maxNewLogEntries are read once, so that a flood of entries cannot hide a critical event.
const (
	logWindow        = 100
	maxLogCursors    = 16 // if a read position is stored for more logs of one BMC, all are forgotten
	maxLinkedEntries = 32 // replaces logWindow for a log that needs one request per entry
)

// The names that vendors give to the logs of hardware events, under Redfish's Manager (the BMC) and
// under its ComputerSystem (the machine). "log1" is not in managerLogs, because Supermicro's Manager
// records only logins and settings there.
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

// isOnlyLink reports whether the log's page has only the path of the entry, and not its content.
func (e logEntry) isOnlyLink() bool { return e.ID == "" && e.Message == "" }

// number returns the number in the entry's ID, by which the entries of a log are ordered. Their
// timestamps are useless for that, because a BMC's clock can be reset.
func (e logEntry) number() uint64 {
	// Anything from the first "_" on is ignored. An ID that is not a number yields 0.
	digits, _, _ := strings.Cut(cmp.Or(e.ID, baseName(e.Path)), "_")
	n, _ := strconv.ParseUint(digits, 10, 64)
	return n
}

// checkLogs adds to h the faults in the event logs of the machine (Redfish's ComputerSystem) and of
// its BMC (Redfish's Manager), and records in h.LogCursor how far each log was read. ofSystem links
// to the ComputerSystem's collection of logs.
func (w *walk) checkLogs(h *healthCheck, ofSystem link) {
	services, failures := w.eventLogs(ofSystem)

	// The cursor maps a hash of each log's path to the number of the newest entry that was read. It is
	// stored, so its size is limited: a BMC could name new logs in every check.
	cursor, _ := url.ParseQuery(h.LogCursor)
	if len(cursor) > maxLogCursors {
		clear(cursor)
	}

	var events []event
	for _, service := range services {
		path := service.Entries.Path
		entries, count, err := w.newestEntries(path)
		if len(entries) > 0 {
			name := fmt.Sprintf("%08x", crc32.ChecksumIEEE([]byte(path)))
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
		hasOverflowed := service.OverWritePolicy != "WrapsWhenFull" && service.Overflow
		isAtLimit := service.OverWritePolicy == "NeverOverWrites" && limit > 0 && count >= limit
		if hasOverflowed || isAtLimit {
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

// eventLogs returns the logs of hardware events of the machine and of its BMC, and the errors of the two
// searches, which may be nil.
func (w *walk) eventLogs(ofSystem link) (services []resource, failures []error) {
	services, err := w.logServices(ofSystem, systemLogs)
	manager, managerErr := w.manager()
	if managerErr == nil {
		var more []resource
		more, managerErr = w.logServices(manager.LogServices, managerLogs)
		services = append(services, more...)
	}
	return services, []error{err, managerErr}
}

// logServices returns the logs in the collection that have one of the given names. It omits a log whose
// entries are not available over Redfish, such as Lenovo's SEL.
func (w *walk) logServices(collection link, names []string) ([]resource, error) {
	all, err := w.members(collection, func(path string) bool {
		return slices.Contains(names, strings.ToLower(baseName(path)))
	})
	return slices.DeleteFunc(all, func(p resource) bool { return p.Entries.Path == "" }), err
}

// newestEntries returns the last entries of the log at path, oldest first, and the length of the whole log.
// With an error, it returns no entries. A BMC may list the newest or the oldest entry first, and may ignore
// or refuse $top and $skip.
func (w *walk) newestEntries(path string) (_ []logEntry, count int, err error) {
	var page logPage
	top := fmt.Sprintf("$top=%d", logWindow)
	isRefused := w.load(path+"?"+top, &page) != nil
	// Some BMCs count only the entries of the requested page, so the log may be longer than its count.
	mayBeLonger := len(page.Members) == logWindow && page.Count <= logWindow
	if isRefused || mayBeLonger {
		page, top = logPage{}, ""
		if err := w.load(path, &page); err != nil {
			return nil, 0, err
		}
	}

	// If the log has several pages and starts with its oldest entry, the last page is needed.
	entries, count := page.Members, max(page.Count, len(page.Members))
	if n := len(entries); n > 0 && n < count && entries[0].number() <= entries[n-1].number() {
		var last logPage
		lastPath := strings.TrimSuffix(fmt.Sprintf("%s?$skip=%d&%s", path, count-n, top), "&")
		if err := w.load(lastPath, &last); err != nil {
			return nil, count, err
		}
		if len(last.Members) == 0 || last.Members[0].number() == entries[0].number() {
			return nil, count, errors.New("the BMC lists only its oldest entries; save it, and clear it in the BMC's console")
		}
		entries = last.Members
	}
	slices.SortStableFunc(entries, func(a, b logEntry) int { return cmp.Compare(a.number(), b.number()) })
	if len(entries) == 0 || !entries[0].isOnlyLink() {
		return entries[max(0, len(entries)-logWindow):], count, nil
	}

	// The log only links to its entries, so each one needs a request.
	entries = entries[max(0, len(entries)-maxLinkedEntries):]
	for i := range entries {
		if err := w.load(entries[i].Path, &entries[i]); err != nil {
			return nil, count, err // with an entry missing, an older entry could pass for the newest
		}
	}
	return entries, count, nil
}

// olderEvents returns the critical events that were logged since the previous health check, but before
// the entries in newestEntries. lastRead is the number of the last entry that the previous check read,
// or "" on the first check, and count is the length of the log. If some entries in that gap cannot be
// read, olderEvents adds a warning to h, except on the first check.
func (w *walk) olderEvents(h *healthCheck, path string, newestEntries []logEntry, count int, lastRead string) ([]event, error) {
	var first uint64
	// If the last entry read has a higher number than the newest entry, the log has been cleared, and
	// is read from its start.
	if n, err := strconv.ParseUint(lastRead, 10, 64); err == nil && n <= newestEntries[len(newestEntries)-1].number() {
		first = n + 1
	}
	before := newestEntries[0].number()
	if count <= len(newestEntries) || before <= first {
		return nil, nil
	}
	older, complete := w.entriesBetween(path, count, first, before)
	if w.failure != nil {
		return nil, w.failure
	}
	if !complete && lastRead != "" {
		h.add(condition.Finding{
			Key: keyLog + "missed", Severity: api.SeverityWarning, OneTime: true, Occurrence: lastRead,
			Message: "the BMC logged more events than muster could read", Remedy: "look for faults in the BMC's event log",
		})
	}
	return slices.DeleteFunc(w.findEvents(older), func(e event) bool { return !e.isCritical() }), nil
}

// entriesBetween returns the entries of the log at path whose numbers are in the range [first, before),
// oldest first. The argument count is the length of the log. The result complete is false if some
// entries in the range could not be read.
func (w *walk) entriesBetween(path string, count int, first, before uint64) (found []logEntry, complete bool) {
	seen := map[uint64]bool{}
	var page logPage
	if w.load(path, &page) != nil || len(page.Members) == 0 {
		return nil, false
	}
	size := len(page.Members)
	ascending := page.Members[0].number() <= page.Members[size-1].number()
	// Read the pages from the newest to the oldest. The page without $skip was already loaded above.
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
			seen[n] = true
			if n <= first {
				complete = true
			}
		}
	}
	complete = complete || len(seen) >= count
	slices.SortFunc(found, func(a, b logEntry) int { return cmp.Compare(a.number(), b.number()) })
	// Entries that are only links count as unread, because following them would take too many requests.
	return found, complete && !slices.ContainsFunc(found, logEntry.isOnlyLink)
}

var (
	// eventKinds finds the kind of part from the words in an entry's sensor type and text. The first match counts.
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
	// variable matches the readings, memory addresses and counts in a message, which differ between entries
	// about the same fault. Its first group matches bays, slots and PCI addresses, which look similar but
	// identify the part, so that eventKey can keep them.
	variable = regexp.MustCompile(`(\b(?:bay|slot) ?[=:]? ?\d{1,3}\b|\b(?:[0-9a-f]{4}:)?[0-9a-f]{2}:[01][0-9a-f]\.[0-7]\b)|` +
		`0x[0-9a-f]+|-?\d+\.\d+|[=:] ?-?\d{2,}|\b\d{3,}\b|\b\d+ ?(%|(c|degrees|rpm|times|seconds|minutes)\b)`)
	// timestamp matches a date with an optional time, or a time alone. A time alone must have two digits in
	// each part, because 1:2:3 may be a drive bay. The last group is the counter that NVIDIA's driver appends.
	timestamp = regexp.MustCompile(`\b(` + datePattern + `(,? at |,? |t)?(\d\d?:\d\d?(:\d\d?)?` + zonePattern + `)?|\d\d:\d\d:\d\d` + zonePattern + `)` +
		`( \d{4}\]\[\d+\])?`)
)

const (
	monthPattern = `(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*`
	datePattern  = `((mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?(\d{4}[-/.]\d\d?[-/.]\d\d?|\d\d?[-/.]\d\d?[-/.]\d{4}|\d\d/\d\d/\d\d|` +
		`\d\d?[ -]` + monthPattern + `[ -]\d{4}|` + monthPattern + ` \d\d?(,? \d{4})?)`
	zonePattern = `(\.\d+)?( ?[ap]m\b)?(z\b| ?[+-]\d\d:?\d\d| utc| gmt)?`
)

// eventKey returns a key that is equal for all entries about the same fault of the same part. It is a
// hash of the entry's text without timestamps and varying numbers.
func eventKey(sensorType, message string) string {
	words := strings.ToLower(strings.ReplaceAll(fmt.Sprintf("%.64s %.400s", sensorType, message), "_", " "))
	words = timestamp.ReplaceAllString(strings.Join(strings.Fields(words), " "), "")
	words = variable.ReplaceAllString(words, "$1")
	// Cut the text to its final length only now, because the removed parts differ in length.
	return fmt.Sprintf("%08x", crc32.ChecksumIEEE(fmt.Appendf(nil, "%.200s", words)))
}

// findEvents returns the faults that the log entries report about this machine. A "Deassert" entry says
// that a sensor is back to normal. It yields a copy of each of that sensor's earlier faults, with the
// field ends set.
func (w *walk) findEvents(entries []logEntry) (events []event) {
	asserted := map[int][]event{} // by sensor number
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
		events = append(events, found)
		const noSensor = 255
		if e.SensorNumber != nil && *e.SensorNumber != noSensor {
			asserted[*e.SensorNumber] = append(asserted[*e.SensorNumber], found)
		}
	}
	return events
}

// asEvent converts an entry to an event, and reports whether the entry is about an unresolved fault.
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
	// A date before 2000 comes from a clock that was never set, and is left out.
	if date, _, ok := strings.Cut(e.Created, "T"); ok && len(date) == len("2006-01-02") && date > "2000" {
		found.text += " on " + cleanText(date)
	}
	return found, severity != ""
}
