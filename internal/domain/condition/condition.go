// Package condition holds the rules for the conditions of a machine's hardware: when one begins and
// ends, and how long an acknowledgement lasts.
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

// Limits on what one source stores about one machine.
const (
	MaxPerSource = 64
	maxKey       = 96
	maxText      = 400
)

// A report that changes nothing is stored only to renew times of these ages.
const (
	observationStep = 5 * time.Minute
	checkStep       = 55 * time.Minute // less than the interval of hourly reports
)

// A Report is the result of one check of a machine by one source.
type Report struct {
	Source api.ConditionSource
	// Findings has everything that is wrong now, and not only what is new.
	Findings []Finding
	// Unchecked says why parts could not be checked, by the prefix of their keys. The prefix "" stands for the
	// whole source. Conditions of these parts do not end.
	Unchecked map[string]string
	// Restated marks conclusions from earlier observations. They renew no times, and need an earlier report.
	Restated bool
	// Deliberate marks the result of a person's action. What it lacks ends at once, even if that keeps returning.
	Deliberate bool
}

// A Finding is a condition as its source sees it. See api.Condition for the fields.
type Finding struct {
	// Key names the part and the kind of fault, and stays the same from check to check. Characters that a
	// shell would interpret become hyphens. Of several findings with one key, the first of the most severe counts.
	Key             string
	Severity        api.Severity // anything but critical is a warning
	OneTime         bool
	Message, Remedy string
	// Occurrence changes when the fault happens again or grows, which withdraws an acknowledgement. It is never
	// shown. Examples are the ID of the newest log entry, and an error count.
	Occurrence string
}

// A Record is a stored condition.
type Record struct {
	api.Condition
	Occurrence string
	Damping
}

// Ended reports whether r is kept only so that it is recognized when its source reports it again.
func (r Record) Ended() bool { return r.Phase == Gone || r.OneTime && r.Acknowledged != nil }

// A State is what is stored about one source and one machine.
type State struct {
	Check   api.ConditionCheck
	Records []Record
}

// An Update is the difference that a report makes to a State.
type Update struct {
	Check     *api.ConditionCheck // nil if it stays
	Put, Drop []Record
	Raised    []Record // those of Put that are new or worse
	Cleared   []Record // those of Put and Drop that end now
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

	damped := IsPeriodic(r.Source) && !r.Deliberate // only a later report can end a hold
	unreported := map[string]Record{}
	for _, old := range s.Records {
		unreported[old.Key] = old
	}
	for _, f := range findings {
		old, found := unreported[f.Key]
		delete(unreported, f.Key)
		if held, stays := old.hold(now); stays && damped && rank(f.Severity) > rank(old.Severity) {
			u.put(old, held)
			continue
		}
		next, raised := observe(old, found, r.Source, f, now)
		if raised {
			u.Raised = append(u.Raised, next)
		}
		if r.Restated || old.Ended() || now.Sub(old.ObservedAt) < observationStep {
			old.ObservedAt = now // not worth a write by itself
		}
		u.put(old, next)
	}

	kept := 0
	for _, old := range slices.SortedFunc(maps.Values(unreported), byImportance) {
		next, keep := old, true
		if !r.skips(old.Key) {
			next, keep = miss(old, damped, now)
		}
		if keep = keep && kept < MaxPerSource; keep {
			kept++
			u.put(old, next)
		} else {
			u.Drop = append(u.Drop, old)
		}
		if !old.Ended() && (!keep || next.Ended()) {
			u.Cleared = append(u.Cleared, old)
		}
	}
	news := len(u.Raised)+len(u.Cleared) > 0 || unchecked != s.Check.Unchecked
	if !r.Restated && (news || now.Sub(s.Check.CheckedAt) >= checkStep) {
		u.Check = &api.ConditionCheck{Source: r.Source, CheckedAt: now, Unchecked: unchecked}
	}
	return u
}

func (u *Update) put(old, next Record) {
	if next != old {
		u.Put = append(u.Put, next)
	}
}

// miss returns the record for a condition that its source no longer finds, and whether to keep it.
func miss(old Record, damped bool, now time.Time) (next Record, keep bool) {
	switch held, stays := old.hold(now); {
	case old.OneTime:
		return old, !old.Ended()
	case stays:
		return held, damped
	}
	old.Damping = old.enter(Gone, now)
	return old, damped && old.isRecent(now)
}

// observe returns the record for a finding, and whether it needs a person's attention anew.
func observe(old Record, found bool, source api.ConditionSource, f Finding, now time.Time) (next Record, raised bool) {
	next = Record{Occurrence: f.Occurrence, Condition: api.Condition{
		Source: source, Key: f.Key, Severity: f.Severity, OneTime: f.OneTime, Message: f.Message, Remedy: f.Remedy,
		Since: now, ObservedAt: now,
	}, Damping: Damping{Phase: Found, PhaseSince: now}}
	worse, again := rank(f.Severity) < rank(old.Severity), f.Occurrence != old.Occurrence
	milder := rank(f.Severity) > rank(old.Severity)
	switch {
	case !found:
		return next, true
	case f.OneTime:
		next.Damping = Damping{Phase: Found, PhaseSince: old.PhaseSince}
	case old.Phase != Gone && (milder || old.Phase == Eased && !worse):
		next.Damping = old.enter(Eased, now)
	default:
		if next.Damping = old.enter(Found, now); next.Returns >= firstHeldReturn && next.isRecent(now) {
			next.Message += intermittentNote
		}
	}
	switch {
	case old.Phase == Gone:
		if !worse && !again && !f.OneTime && now.Sub(old.PhaseSince) < acknowledgementGrace {
			next.Acknowledged = old.Acknowledged
		}
		return next, true
	case old.Ended() && (worse || again || !f.OneTime):
		return next, true
	case old.Ended():
		old.ObservedAt = now
		return old, false
	case old.OneTime && milder: // a milder event must not hide one that nobody has seen
		next.Severity, next.Message, next.Remedy = old.Severity, old.Message, old.Remedy
	}
	next.Since = old.Since
	if worse || again && old.Acknowledged != nil {
		return next, true
	}
	next.Acknowledged = old.Acknowledged
	return next, false
}

func (r Report) skips(key string) bool {
	for prefix := range r.Unchecked {
		if strings.HasPrefix(key, cleanKey(prefix)) {
			return true
		}
	}
	return false
}

func rank(s api.Severity) int {
	if s == api.SeverityCritical {
		return 0
	}
	return 1
}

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
	seen, unique := map[string]bool{}, all[:0]
	for _, f := range all {
		if f.Key = cmp.Or(cleanKey(f.Key), "unnamed"); seen[f.Key] {
			continue
		}
		if f.Severity != api.SeverityCritical {
			f.Severity = api.SeverityWarning
		}
		f.Message, f.Remedy, f.Occurrence = cleanText(f.Message), cleanText(f.Remedy), cleanText(f.Occurrence)
		seen[f.Key], unique = true, append(unique, f)
	}
	return unique
}

func cleanKey(key string) string {
	key = strings.Map(func(r rune) rune {
		if 'a' <= r && r <= 'z' || 'A' <= r && r <= 'Z' || '0' <= r && r <= '9' || strings.ContainsRune("/._:+", r) {
			return r
		}
		return '-'
	}, key)
	return inventory.Shorten(key, maxKey)
}

func cleanText(s string) string { return CleanText(s, maxText) }

// CleanText returns a machine's text on one line of at most limit bytes.
func CleanText(s string, limit int) string {
	if s = strings.TrimSpace(api.OneLine(s)); len(s) > limit {
		return strings.ToValidUTF8(s[:limit-3], "") + "..."
	}
	return s
}
