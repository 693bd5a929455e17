package resource

import (
	"maps"
	"regexp"
	"slices"
	"strings"
)

// DifferenceFormat is the format in which an agent describes a Difference in the Reason texts of its
// reports. The arguments are the field, the actual value and the declared value.
const DifferenceFormat = "%s is %s and should be %s"

var (
	// anyHash matches a hash, except after "@", where it is the digest of a container image.
	anyHash = regexp.MustCompile(`(^|[^@])sha256:[0-9a-f]{64}`)
	// stateHash matches the hashes in a text that was written with DifferenceFormat.
	stateHash = regexp.MustCompile(stateHashPattern(DifferenceFormat))
)

// stateHashPattern returns a regular expression that matches each hash in a text such as "content is
// sha256:... and should be sha256:...". Its capture group is the words before the hash. Those words
// are taken from the given format, so that the expression still matches if the format is reworded.
func stateHashPattern(format string) string {
	between := strings.Split(regexp.QuoteMeta(format), "%s")
	beforeCurrent, beforeDeclared := between[1], between[2]
	return `((?:content|environment)` + beforeCurrent + `|` + beforeDeclared + `)sha256:[0-9a-f]{64}`
}

func hideHashes(text string) string { return anyHash.ReplaceAllString(text, "${1}"+Hidden) }

// HideStateHashes replaces the hashes of file contents and of environment variables with Hidden in a
// message from an agent's report. Anyone who sees such a hash can test guesses of a secret against
// it, and these messages are copied to rollouts, explanations and the audit log.
func HideStateHashes(reason string) string {
	if !strings.Contains(reason, "sha256:") {
		return reason
	}
	return stateHash.ReplaceAllString(reason, "${1}"+Hidden)
}

// WithHiddenHashes returns a copy of r in which the hashes of file contents and of environment
// variables, against which guesses of a secret could be tested, are replaced with Hidden.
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

// WithHiddenHashes returns a copy of o in which the hashes of file contents and of environment
// variables are replaced with Hidden. It also clears the digests that are derived from those hashes.
func (o Owned) WithHiddenHashes() Owned {
	o.Applied, o.Found, o.Unmanaged = maps.Clone(o.Applied), maps.Clone(o.Found), maps.Clone(o.Unmanaged)
	for _, state := range []State{o.Applied, o.Found, o.Unmanaged} {
		for field, v := range state {
			state[field] = hideHashes(v)
		}
	}
	o.RestartDigest, o.ReloadDigest = "", ""
	return o
}
