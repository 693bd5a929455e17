package console

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"muster.internal/internal/domain/display"
)

// stateLabel turns awaiting_setup into "Awaiting setup".
func stateLabel[S ~string](state S) string {
	if state == "ok" {
		return "OK"
	}
	return sentenceCase(strings.ReplaceAll(string(state), "_", " "))
}

// sentenceCase capitalizes the first letter of s, unless the first word looks like a name, such as web-1.
func sentenceCase(s string) string {
	firstWord, _, _ := strings.Cut(s, " ")
	if s == "" || strings.ContainsAny(firstWord, "0123456789/") {
		return s
	}
	r, size := utf8.DecodeRuneInString(s)
	return string(unicode.ToUpper(r)) + s[size:]
}

// sentence capitalizes a message from the API and ends it with a period.
func sentence(s string) string {
	if s == "" || strings.HasSuffix(s, ".") {
		return sentenceCase(s)
	}
	return sentenceCase(s) + "."
}

// joinNonEmpty joins the parts that are not blank with " · ", for a subtitle or detail line.
func joinNonEmpty(parts ...string) string {
	return strings.Join(slices.DeleteFunc(parts, func(s string) bool { return strings.TrimSpace(s) == "" }), " · ")
}

// prefixed returns prefix+s, or "" if s is empty.
func prefixed(prefix, s string) string {
	if s == "" {
		return ""
	}
	return prefix + s
}

func formatMebibytes(n int64) string { return display.BinarySize(n << 20) }

func formatCPUMillis(n int64) string { return strconv.FormatFloat(float64(n)/1000, 'f', -1, 64) }

// formatSeconds returns a duration as it is typed into a field or command, or "" for zero.
func formatSeconds(seconds int) string {
	switch {
	case seconds == 0:
		return ""
	case seconds%3600 == 0:
		return strconv.Itoa(seconds/3600) + "h"
	case seconds%60 == 0:
		return strconv.Itoa(seconds/60) + "m"
	}
	return strconv.Itoa(seconds) + "s"
}

func relativeTime(t, now time.Time) string {
	switch d := now.Sub(t); {
	case d < -time.Second:
		return "in " + display.Duration(-d)
	case d < time.Minute: // counting seconds would change the text on every reload
		return "just now"
	default:
		return display.Duration(d) + " ago"
	}
}

// relativeTime formats t relative to the time of the request, or returns "never" if t is nil. It can
// be passed as an explain.TimeFormat.
func (r *request) relativeTime(t *time.Time) string {
	if t == nil {
		return "never"
	}
	return relativeTime(*t, r.now)
}

// actorName shortens a caller such as operator:alice to the operator's name.
func actorName(caller string) string { return strings.TrimPrefix(caller, "operator:") }

// shortIDSuffix matches the ID that api.NodeTitle appends for use on the command line.
var shortIDSuffix = regexp.MustCompile(` \([0-9a-f]{10}\)`)

func withoutShortIDs(s string) string { return shortIDSuffix.ReplaceAllString(s, "") }
