package audit

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// operatorPrefix is the prefix of the actor in an entry that records a person's action.
const operatorPrefix = "operator:"

func isByOperator(e api.AuditEntry) bool { return strings.HasPrefix(e.Actor, operatorPrefix) }

// A Query is an api.AuditFilter whose names and times have been resolved. The zero value matches
// every entry.
type Query struct {
	Subjects []string // an entry must have one of these subjects
	// Actor selects what this actor did, and what was done at the actor's request.
	Actor string
	// People selects what operators did. Together with Subjects, it also selects what was done at an
	// operator's request. It does not do so without Subjects, because the many entries of one requested
	// rollout would then crowd out all others.
	People       bool
	Kind, Text   string
	Since, Until time.Time // Until is exclusive
	Notable      bool      // only what History shows by default
}

// Matches reports whether q selects e.
func (q Query) Matches(e api.AuditEntry) bool {
	subjectType, action, _ := strings.Cut(q.Kind, ".") // q.Kind is TYPE or TYPE.ACTION
	switch {
	case len(q.Subjects) > 0 && !slices.Contains(q.Subjects, e.Subject),
		q.Actor != "" && !q.matchesActor(e),
		q.People && !q.matchesPeople(e),
		action != "" && action != e.Action,
		subjectType != "" && subjectType != typeOf(e),
		!q.Since.IsZero() && e.At.Before(q.Since),
		!q.Until.IsZero() && !e.At.Before(q.Until),
		q.Text != "" && !mentions(e, strings.ToLower(q.Text)):
		return false
	}
	return !q.Notable || len(historyRows(e, false)) > 0
}

// matchesActor reports whether q.Actor made or requested the change that e records.
func (q Query) matchesActor(e api.AuditEntry) bool {
	if e.Actor == q.Actor {
		return true
	}
	if !hasRequester(e, escape(q.Actor)+`"`) { // with the closing quote, the whole name must match
		return false
	}
	// The match may be the requester of the entry itself, or of a module change listed in its detail. The
	// database has no index of the latter, so they count only in a query that names its subjects.
	return len(q.Subjects) > 0 || CauseOf(e).By == q.Actor
}

// matchesPeople reports whether an operator made the change that e records or, in a query that names
// its subjects, requested it.
func (q Query) matchesPeople(e api.AuditEntry) bool {
	return isByOperator(e) || (len(q.Subjects) > 0 && hasRequester(e, operatorPrefix))
}

// hasRequester reports whether e's detail has a "requested_by" field whose encoded value begins with
// prefix. It searches the JSON text, so it also finds the requesters of a declaration's module changes.
func hasRequester(e api.AuditEntry, prefix string) bool {
	return bytes.Contains(e.Detail, []byte(`"requested_by":"`+prefix))
}

// typeOf returns the type of e's subject, such as "node" for the subject node/ID.
func typeOf(e api.AuditEntry) string {
	subjectType, _, _ := strings.Cut(e.Subject, "/")
	return subjectType
}

// mentions reports whether e's actor, action, subject or detail contains the given text, which must be in
// lower case. It also searches the words in which the action is shown to people, so that "drain" finds
// the action quiesce.
func mentions(e api.AuditEntry, text string) bool {
	return strings.Contains(strings.ToLower(e.Actor+"\n"+e.Action+"\n"+e.Subject+"\n"+phraseOf(e)), text) ||
		bytes.Contains(bytes.ToLower(e.Detail), []byte(escape(text)))
}

// escape returns s with JSON escapes, as it would appear inside a string of an entry's detail.
func escape(s string) string {
	quoted, _ := json.Marshal(s) // every string can be encoded
	return string(quoted[1 : len(quoted)-1])
}

// SetPeriod sets Since and Until from the fields of an api.AuditFilter. It returns a CodeInvalid
// problem for a period in which nothing can have happened.
func (q *Query) SetPeriod(since, until string, now time.Time) (err error) {
	if q.Since, _, err = parseTime("since", since, now); err != nil {
		return err
	}
	end, precision, err := parseTime("until", until, now)
	if err != nil {
		return err
	}
	q.Until = end.Add(precision) // an end such as 2026-11-30 includes that whole day
	switch {
	case q.Since.After(now):
		return api.Invalid("since", "%s is in the future; it is now %s UTC", since, now.UTC().Format(time.DateTime))
	case until != "" && !q.Since.Before(q.Until):
		return api.Invalid("until", "%s is not later than since, which is %s UTC", until, q.Since.UTC().Format(time.DateTime))
	}
	return nil
}

// parseTime parses a date, a time, or an age such as 12h. precision is the smallest unit that a date or
// time specifies, such as a day for 2026-11-30, and is 0 for an age. An empty text gives the zero time.
// field names the request field in errors.
func parseTime(field, text string, now time.Time) (t time.Time, precision time.Duration, _ error) {
	const day = 24 * time.Hour
	if text == "" {
		return t, 0, nil
	}
	for layout, precision := range map[string]time.Duration{
		time.DateOnly:               day,
		"2006-01-02 15:04":          time.Minute,
		time.DateTime:               time.Second,
		"2006-01-02 15:04:05Z07:00": time.Second,
	} {
		if t, err := time.Parse(layout, strings.Replace(text, "T", " ", 1)); err == nil {
			return t, precision, nil
		}
	}
	if age, err := api.ParseDuration(text); err == nil && age > 0 {
		return now.Add(-age), 0, nil
	}
	return t, 0, api.Invalid(field, "%.70q is neither an age, such as 12h or 7d, "+
		"nor a time in UTC, such as 2026-11-30 or 2026-11-30T14:00", text)
}
