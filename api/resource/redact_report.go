package resource

import (
	"maps"
	"regexp"
	"slices"
	"strings"
)

// DifferenceFormat describes a field, its value and its declared value.
const DifferenceFormat = "%s is %s and should be %s"

// A hash after "@" identifies an image.
var (
	anyHash   = regexp.MustCompile(`(^|[^@])sha256:[0-9a-f]{64}`)
	stateHash = regexp.MustCompile(stateHashPattern(DifferenceFormat))
)

// stateHashPattern returns a pattern for the hashes in a difference that was written with format. Its
// group is the text before the hash. The pattern is derived, so that it follows any change of the wording.
func stateHashPattern(format string) string {
	between := strings.Split(regexp.QuoteMeta(format), "%s")
	beforeCurrent, beforeDeclared := between[1], between[2]
	return `((?:content|environment)` + beforeCurrent + `|` + beforeDeclared + `)sha256:[0-9a-f]{64}`
}

func hideHashes(text string) string { return anyHash.ReplaceAllString(text, "${1}"+Hidden) }

// HideStateHashes removes the hashes from the differences that an agent describes in a
// reason. Reasons are repeated in rollouts, explanations and the audit log.
func HideStateHashes(reason string) string {
	if !strings.Contains(reason, "sha256:") {
		return reason
	}
	return stateHash.ReplaceAllString(reason, "${1}"+Hidden)
}

// WithHiddenHashes returns a copy of r without the hashes of contents and environments.
func (r Report) WithHiddenHashes() Report {
	r.Reverts, r.Lines = slices.Clone(r.Reverts), slices.Clone(r.Lines)
	for i := range r.Reverts {
		r.Reverts[i].Reason = hideHashes(r.Reverts[i].Reason)
	}
	for i := range r.Lines {
		l := &r.Lines[i]
		l.Reason, l.Differences = hideHashes(l.Reason), slices.Clone(l.Differences)
		for k, d := range l.Differences {
			l.Differences[k] = Difference{d.Field, hideHashes(d.Is), hideHashes(d.Want)}
		}
	}
	return r
}

// WithHiddenHashes returns a copy of o without the hashes of contents and environments, or
// those derived from them.
func (o Owned) WithHiddenHashes() Owned {
	o.Applied, o.Found = maps.Clone(o.Applied), maps.Clone(o.Found)
	for _, state := range []State{o.Applied, o.Found} {
		for field, v := range state {
			state[field] = hideHashes(v)
		}
	}
	o.Drift, o.RestartDigest, o.ReloadDigest = "", "", ""
	return o
}
