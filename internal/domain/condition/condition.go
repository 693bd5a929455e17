// Package condition holds the rules for conditions, which are faults found in a machine's hardware: when
// one begins and ends, and how long an operator's acknowledgement of it lasts.
package condition

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// Limits on what is stored about one machine from one source of checks: the number of conditions, and the
// length in bytes of a key and of a text.
const (
	MaxPerSource = 64
	maxKey       = 96
	maxText      = 400
)

// A report that changes nothing is not stored, except to refresh a timestamp that has reached one of
// these ages.
const (
	observationStep = 5 * time.Minute  // for a condition's ObservedAt
	checkStep       = 55 * time.Minute // for a check's CheckedAt; short enough that each hourly report refreshes it
)

// A Report is the result of one check of a machine by one source.
type Report struct {
	Source api.ConditionSource
	// Findings has everything that is wrong now, and not only what is new.
	Findings []Finding
	// Unchecked maps a key prefix to the reason why the parts with that prefix could not be checked. The
	// prefix "" stands for the whole source. The stored conditions of these parts are kept.
	Unchecked map[string]string
	// Restated marks a report that was computed again from stored data, without a new observation. It does
	// not count as a check, and is ignored if the source has never reported on the machine.
	Restated bool
	// Deliberate marks a report that results from a person's action. A condition that the report no longer
	// lists ends at once, even if the condition has been flapping.
	Deliberate bool
}

// A Finding is a fault as one check reports it, before it is merged into the stored conditions. See
// api.Condition for the fields.
type Finding struct {
	// Key names the part and the kind of fault, and stays the same from check to check. Characters that a
	// shell would interpret become hyphens. If several findings have the same key, only the most
	// severe counts, and among equals the first.
	Key             string
	Severity        api.Severity // anything but critical is a warning
	OneTime         bool
	Message, Remedy string
	// Occurrence is an opaque value that changes when the fault happens again or grows, such as the ID of the
	// newest log entry or an error count. A change cancels an operator's acknowledgement. It is never shown.
	Occurrence string
}

// A Record is a stored condition. The rules in this package use Phase and ignore Condition.Held, which the
// store derives from Phase when it reads a record.
type Record struct {
	api.Condition
	Occurrence string
	// PlainMessage is Message as the source has worded it, without a note about flapping.
	PlainMessage string
	Damping
}

// Ended reports whether the condition is over: it has gone away, or is a one-time event that was
// acknowledged. The record is kept only to recognize the condition if its source reports it again.
func (r Record) Ended() bool { return r.Phase == Gone || (r.OneTime && r.Acknowledged != nil) }

// A State is what is stored about one source and one machine.
type State struct {
	Check   api.ConditionCheck
	Records []Record
}

// An Update is the difference that a report makes to a State.
type Update struct {
	Check     *api.ConditionCheck // nil if the stored check does not change
	Put, Drop []Record            // the records to store, and to delete
	Raised    []Record            // the records in Put that are new or worse
	Cleared   []Record            // the records in Put and Drop whose conditions end now
}

// Forget returns the update that drops all records.
func (s State) Forget() Update {
	return Update{Drop: s.Records, Cleared: slices.DeleteFunc(slices.Clone(s.Records), Record.Ended)}
}

// IsEmpty reports whether there is nothing to store.
func (u Update) IsEmpty() bool { return u.Check == nil && len(u.Put)+len(u.Drop) == 0 }

// Apply returns the changes that a report makes at the time now.
func Apply(s State, r Report, now time.Time) (u Update) {
	if r.Restated && s.Check.CheckedAt.IsZero() {
		return u
	}

	// Clean and limit the findings, and collect the reasons why the check is incomplete.
	findings := normalize(r.Findings)
	var gaps []string
	for _, prefix := range slices.Sorted(maps.Keys(r.Unchecked)) {
		gaps = append(gaps, cmp.Or(r.Unchecked[prefix], "no reason was given"))
	}
	if extra := len(findings) - MaxPerSource; extra > 0 {
		gaps = append(gaps, api.Count(extra, "further condition")+" did not fit in the list")
		findings = findings[:MaxPerSource]
	}
	unchecked := cleanText(strings.Join(slices.Compact(gaps), "; "))

	// A condition that keeps disappearing and returning is held: it stays listed unchanged for a while after
	// a check finds it gone or milder. That is done only if the source reports periodically, because only a
	// later report can end the hold.
	damped := IsPeriodic(r.Source) && !r.Deliberate

	// Update the record of each finding.
	unreported := map[string]Record{}
	for _, old := range s.Records {
		unreported[old.Key] = old
	}
	for _, f := range findings {
		old, found := unreported[f.Key]
		delete(unreported, f.Key)
		isMilder := rank(f.Severity) > rank(old.Severity)
		if held, stays := old.hold(now); stays && damped && isMilder {
			u.put(old, held)
			continue
		}
		next, raised := observe(old, found, r.Source, f, now)
		if raised {
			u.Raised = append(u.Raised, next)
		}
		if r.Restated || old.Ended() || now.Sub(old.ObservedAt) < observationStep {
			old.ObservedAt = now // so that put does not write the record merely for a new ObservedAt
		}
		u.put(old, next)
	}

	// End, hold or drop the stored conditions that the report no longer lists.
	kept := 0
	for _, old := range slices.SortedFunc(maps.Values(unreported), byImportance) {
		next, keep := old, true
		if !r.skips(old.Key) {
			next, keep = observeAbsence(old, damped, now)
		}
		keep = keep && kept < MaxPerSource
		if keep {
			kept++
			u.put(old, next)
		} else {
			u.Drop = append(u.Drop, old)
		}
		if !old.Ended() && (!keep || next.Ended()) {
			u.Cleared = append(u.Cleared, old)
		}
	}

	hasChanged := len(u.Raised)+len(u.Cleared) > 0 || unchecked != s.Check.Unchecked
	if !r.Restated && (hasChanged || now.Sub(s.Check.CheckedAt) >= checkStep) {
		u.Check = &api.ConditionCheck{Source: r.Source, CheckedAt: now, Unchecked: unchecked}
	}
	return u
}

// put adds the next version of a record to the records to store, unless it equals the old version.
func (u *Update) put(old, next Record) {
	if next != old {
		u.Put = append(u.Put, next)
	}
}

// observeAbsence returns the new record for a condition that its source no longer finds, and whether to
// keep the record. If isDamped is true, a flapping condition stays listed for a while, and the record of
// an ended condition is kept so that its return can be recognized.
func observeAbsence(old Record, isDamped bool, now time.Time) (next Record, keep bool) {
	switch held, stays := old.hold(now); {
	case old.OneTime:
		return old, !old.Ended()
	case stays:
		return held, isDamped
	}
	old.Damping = old.enter(Gone, now)
	return old, isDamped && old.isRecent(now)
}

// observe returns the new record for the finding f. If hasOld is true, the argument old is the stored record
// with the same key. The result raised says that the condition needs a person's attention again: it is new,
// has returned, has become worse, or has recurred after it was acknowledged.
func observe(old Record, hasOld bool, source api.ConditionSource, f Finding, now time.Time) (next Record, raised bool) {
	next = Record{
		Condition: api.Condition{
			Source: source, Key: f.Key, Severity: f.Severity, OneTime: f.OneTime, Message: f.Message, Remedy: f.Remedy,
			Since: now, ObservedAt: now,
		},
		Occurrence:   f.Occurrence,
		PlainMessage: f.Message,
		Damping:      Damping{Phase: Found, PhaseSince: now},
	}
	if !hasOld {
		return next, true
	}
	worse := rank(f.Severity) < rank(old.Severity)
	milder := rank(f.Severity) > rank(old.Severity)
	recurred := f.Occurrence != old.Occurrence

	// Set the phase, and note whether the condition is flapping. Eased is the phase of a warning that was
	// critical before.
	isEased := milder || (old.Phase == Eased && !worse)
	switch {
	case f.OneTime:
		next.Damping = Damping{Phase: Found, PhaseSince: old.PhaseSince}
	case old.Phase != Gone && isEased:
		next.Damping = old.enter(Eased, now)
	default:
		next.Damping = old.enter(Found, now)
		if next.Returns >= firstHeldReturn && next.isRecent(now) {
			next.Message += intermittentNote
		}
	}

	// Decide whether to raise the condition again, and whether its acknowledgement still applies.
	isSameFault := !worse && !recurred
	switch {
	case old.Phase == Gone:
		if isSameFault && !f.OneTime && now.Sub(old.PhaseSince) < acknowledgementGrace {
			next.Acknowledged = old.Acknowledged
		}
		return next, true
	case old.Ended() && isSameFault && f.OneTime: // the source repeats an event that was acknowledged
		old.ObservedAt = now
		return old, false
	case old.Ended():
		return next, true
	case old.OneTime && milder: // a milder event must not hide a worse event that nobody has acknowledged
		next.Severity, next.Message, next.Remedy = old.Severity, old.Message, old.Remedy
		next.PlainMessage = old.PlainMessage
	}
	next.Since = old.Since
	if worse || (recurred && old.Acknowledged != nil) {
		return next, true
	}
	next.Acknowledged = old.Acknowledged
	return next, false
}

// skips reports whether key belongs to a part that the report could not check.
func (r Report) skips(key string) bool {
	for prefix := range r.Unchecked {
		if strings.HasPrefix(key, cleanKey(prefix)) {
			return true
		}
	}
	return false
}

// rank orders severities. A lower rank is more severe.
func rank(s api.Severity) int {
	if s == api.SeverityCritical {
		return 0
	}
	return 1
}

// byImportance orders records for keeping: critical conditions, then warnings, then conditions that have
// gone away, each with the newest first.
func byImportance(a, b Record) int {
	weight := func(r Record) int {
		if r.Phase == Gone {
			return 2
		}
		return rank(r.Severity)
	}
	return cmp.Or(weight(a)-weight(b), b.Since.Compare(a.Since), cmp.Compare(a.Key, b.Key))
}

// normalize returns findings that are safe to store and show, one for each key, the critical ones first.
func normalize(findings []Finding) []Finding {
	all := slices.Clone(findings)
	slices.SortStableFunc(all, func(a, b Finding) int { return rank(a.Severity) - rank(b.Severity) })
	seen := map[string]bool{}
	unique := all[:0]
	for _, f := range all {
		f.Key = cmp.Or(cleanKey(f.Key), "unnamed")
		if seen[f.Key] {
			continue
		}
		if f.Severity != api.SeverityCritical {
			f.Severity = api.SeverityWarning
		}
		f.Message = cleanText(f.Message)
		f.Remedy = cleanText(f.Remedy)
		f.Occurrence = cleanText(f.Occurrence)
		seen[f.Key] = true
		unique = append(unique, f)
	}
	return unique
}

// cleanKey shortens key and replaces unsafe characters with hyphens, so that operators can type it in a shell.
func cleanKey(key string) string {
	key = strings.Map(func(r rune) rune {
		switch {
		case 'a' <= r && r <= 'z', 'A' <= r && r <= 'Z', '0' <= r && r <= '9', strings.ContainsRune("/._:+", r):
			return r
		}
		return '-'
	}, key)
	return inventory.Shorten(key, maxKey)
}

func cleanText(s string) string { return CleanText(s, maxText) }

// CleanText turns untrusted text from a machine into one line of at most limit bytes.
func CleanText(s string, limit int) string {
	s = strings.TrimSpace(api.OneLine(s))
	if len(s) > limit {
		return strings.ToValidUTF8(s[:limit-3], "") + "..."
	}
	return s
}
