package audit

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// operatorPrefix begins the actors that are people.
const operatorPrefix = "operator:"

// A Query is an api.AuditFilter whose names and times have been resolved. The zero value matches
// every entry.
type Query struct {
	Subjects []string // any of them
	// Actor also matches what was done at the actor's request. People does so only with Subjects, because
	// one rollout would bury everything else that people did.
	Actor        string
	People       bool
	Kind, Text   string
	Since, Until time.Time // Until is exclusive
	Notable      bool      // only what History shows by default
}

// Matches reports whether q selects e.
func (q Query) Matches(e api.AuditEntry) bool {
	subjectType, action, _ := strings.Cut(q.Kind, ".")
	hasSubjects := len(q.Subjects) > 0
	// This also finds the causes of a declaration's modules, for which there is no index.
	requested := func(by string) bool { return bytes.Contains(e.Detail, []byte(`"requested_by":"`+by)) }
	switch {
	case hasSubjects && !slices.Contains(q.Subjects, e.Subject),
		q.Actor != "" && q.Actor != e.Actor && !(requested(escape(q.Actor)+`"`) && (hasSubjects || CauseOf(e).By == q.Actor)),
		q.People && !strings.HasPrefix(e.Actor, operatorPrefix) && !(hasSubjects && requested(operatorPrefix)),
		action != "" && action != e.Action,
		subjectType != "" && subjectType != typeOf(e),
		!q.Since.IsZero() && e.At.Before(q.Since),
		!q.Until.IsZero() && !e.At.Before(q.Until),
		q.Text != "" && !mentions(e, strings.ToLower(q.Text)):
		return false
	}
	return !q.Notable || len(sentences(e, false)) > 0
}

func typeOf(e api.AuditEntry) string {
	subjectType, _, _ := strings.Cut(e.Subject, "/")
	return subjectType
}

// mentions also searches the action's phrase, so that "drain" finds quiesce.
func mentions(e api.AuditEntry, text string) bool {
	return strings.Contains(strings.ToLower(e.Actor+"\n"+e.Action+"\n"+e.Subject+"\n"+phraseOf(e)), text) ||
		bytes.Contains(bytes.ToLower(e.Detail), []byte(escape(text)))
}

// escape returns s as it is written inside a string of an entry's detail.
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
	q.Until = end.Add(precision)
	switch {
	case err != nil:
		return err
	case q.Since.After(now):
		return api.Invalid("since", "%s is in the future; it is now %s UTC", since, now.UTC().Format(time.DateTime))
	case until != "" && !q.Since.Before(q.Until):
		return api.Invalid("until", "%s is not later than since, which is %s UTC", until, q.Since.UTC().Format(time.DateTime))
	}
	return nil
}

// parseTime returns a time and the length of its last unit. An empty text is the zero time.
func parseTime(field, text string, now time.Time) (t time.Time, precision time.Duration, _ error) {
	const day = 24 * time.Hour
	if text == "" {
		return t, 0, nil
	}
	for layout, precision := range map[string]time.Duration{
		time.DateOnly: day, "2006-01-02 15:04": time.Minute, time.DateTime: time.Second, "2006-01-02 15:04:05Z07:00": time.Second,
	} {
		if t, err := time.Parse(layout, strings.Replace(text, "T", " ", 1)); err == nil {
			return t, precision, nil
		}
	}
	age, err := api.ParseDuration(text)
	if err != nil || age <= 0 {
		return t, 0, api.Invalid(field, "%.70q is neither an age, such as 12h or 7d, nor a time in UTC, such as 2026-11-30 or 2026-11-30T14:00", text)
	}
	return now.Add(-age), 0, nil
}
