// Package display holds the rules by which the CLI and the console show things to people: the words
// and severity of each state, and the formats of sizes and durations. It has no layout.
package display

import (
	"maps"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
)

// Clean makes untrusted text safe to show on one line. It replaces the characters with which text
// could control a terminal, or hide or reorder the text around it.
func Clean(s string) string { return api.Mask(s, '·', "") }

// formulaStart matches where a spreadsheet could begin a formula. In many locales a semicolon
// starts a new cell, and in some locales the full-width signs begin a formula too.
var formulaStart = regexp.MustCompile(`(^|;)([\pZ"]*[-+=@－＋＝＠])`)

// SpreadsheetText returns s on one line, with an apostrophe before anything that looks like a formula.
func SpreadsheetText(s string) string {
	s = api.OneLine(s)
	if !strings.ContainsAny(s, "-+=@－＋＝＠") {
		return s
	}
	return formulaStart.ReplaceAllString(s, "$1'$2")
}

// ASCII returns at most limit bytes of b, with mask in place of each byte that is not printable ASCII.
// It is for bytes from firmware and packets, which have no known encoding.
func ASCII(b []byte, limit int, mask byte) string {
	out := slices.Clone(b[:min(limit, len(b))])
	for i, c := range out {
		if c < ' ' || c > '~' {
			out[i] = mask
		}
	}
	return string(out)
}

// Truncate shortens s to at most limit characters. A shortened text ends in an ellipsis.
func Truncate(s string, limit int) string {
	if limit <= 0 {
		return ""
	}
	if r := []rune(s); len(r) > limit {
		return string(r[:limit-1]) + "…"
	}
	return s
}

// LabelPairs returns labels as KEY=VALUE pairs, sorted by key.
func LabelPairs(labels map[string]string) (pairs []string) {
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		pairs = append(pairs, key+"="+labels[key])
	}
	return pairs
}

// PlacementTitle returns a placement's name for a place that does not show its node, such as "web-2" or
// "accounts on web1". The argument node is the node's display name; without it, the stored name is returned.
func PlacementTitle(storedName, module, nodeID, node string) string {
	name := api.PlacementName(storedName, module, nodeID)
	if name == storedName || node == "" {
		return storedName
	}
	return name + " on " + node
}

// ImageName returns an image's name, followed by "(replaced)" if the name now belongs to another image.
func ImageName(i api.Image) string {
	if i.Replaced {
		return i.Name + " (replaced)"
	}
	return i.Name
}

// ImageArgument returns the argument that selects an image in a command: its name, or its short digest
// if the name now belongs to another image.
func ImageArgument(i api.Image) string {
	if i.Replaced {
		return ShortDigest(i.Digest)
	}
	return i.Name
}

// ShortDigest returns the first 16 hexadecimal digits of a SHA-256 digest. An operator who has reviewed
// the planned setups of machines confirms them by giving such a short digest. There must therefore be
// enough digits that a hostile machine cannot produce a different plan with the same short digest.
func ShortDigest(digest string) string {
	digest = strings.TrimPrefix(digest, "sha256:")
	return digest[:min(len(digest), 16)]
}
