package console

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// stateLabel turns awaiting_setup into "Awaiting setup".
func stateLabel[S ~string](state S) string {
	if state == "ok" {
		return "OK"
	}
	return sentenceCase(strings.ReplaceAll(string(state), "_", " "))
}

func sentenceCase(s string) string {
	if first, _, _ := strings.Cut(s, " "); s == "" || strings.ContainsAny(first, "0123456789/") { // a name, such as web-1
		return s
	}
	r, size := utf8.DecodeRuneInString(s)
	return string(unicode.ToUpper(r)) + s[size:]
}

// sentence turns a message from the API into a sentence.
func sentence(s string) string {
	if s == "" || strings.HasSuffix(s, ".") {
		return sentenceCase(s)
	}
	return sentenceCase(s) + "."
}

// joinNonEmpty joins the parts of a subtitle or detail line.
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

// formatLabels returns sorted KEY=VALUE pairs.
func formatLabels(labels map[string]string) []string {
	var pairs []string
	for _, key := range sortedKeys(labels) {
		pairs = append(pairs, key+"="+labels[key])
	}
	return pairs
}

// formatDiskSize formats bytes in the decimal units that are printed on disks.
func formatDiskSize(bytes int64) string {
	return formatScaled(bytes, 1000, "B", "kB", "MB", "GB", "TB", "PB")
}

// formatBytes formats bytes in binary units, for memory and files.
func formatBytes(bytes int64) string {
	return formatScaled(bytes, 1024, "B", "KiB", "MiB", "GiB", "TiB", "PiB")
}

func formatMebibytes(n int64) string { return formatBytes(n << 20) }

func formatScaled(n int64, base float64, units ...string) string {
	v := float64(n)
	for ; v >= base-0.5 && len(units) > 1; units = units[1:] {
		v /= base
	}
	if v >= 99.5 {
		return fmt.Sprintf("%.0f %s", v, units[0])
	}
	return fmt.Sprintf("%.3g %s", v, units[0])
}

func formatCPUMillis(n int64) string { return strconv.FormatFloat(float64(n)/1000, 'f', -1, 64) }

// formatDuration returns d in its largest sensible unit.
func formatDuration(d time.Duration) string {
	switch {
	case d < time.Minute:
		return fmt.Sprintf("%d s", d/time.Second)
	case d < 2*time.Hour:
		return fmt.Sprintf("%d min", d/time.Minute)
	case d < 48*time.Hour:
		return fmt.Sprintf("%d h", d/time.Hour)
	}
	return fmt.Sprintf("%d days", d/(24*time.Hour))
}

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
		return "in " + formatDuration(-d)
	case d < time.Minute: // seconds would make the page flicker
		return "just now"
	default:
		return formatDuration(d) + " ago"
	}
}

// actorName shortens a caller such as operator:alice to the operator's name.
func actorName(caller string) string { return strings.TrimPrefix(caller, "operator:") }

func abbreviateDigest(digest string) string {
	digest = strings.TrimPrefix(digest, "sha256:")
	return digest[:min(len(digest), 12)]
}

// shortIDSuffix matches the ID that api.NodeTitle appends for use on the command line.
var shortIDSuffix = regexp.MustCompile(` \([0-9a-f]{8}-[0-9a-f]{4}\)`)

func withoutShortIDs(s string) string { return shortIDSuffix.ReplaceAllString(s, "") }
