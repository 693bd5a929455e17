package resource

import (
	"maps"
	"regexp"
	"slices"
	"strings"
)

// Hidden replaces a possible secret for read-only callers. Unlike the hashes of Redacted, it
// cannot be used to test guesses.
const Hidden = "(hidden)"

// HiddenAdvice is the error for input that contains Hidden.
const HiddenAdvice = Hidden + " is a placeholder from the output for a read-only caller; replace it with the real value"

// WithHiddenSecrets returns a copy of r with Hidden in place of the content of a secret file, the
// values of a container's environment and the credentials in a URL. It calls onHide, unless
// that is nil, with each of those texts.
func (r Resource) WithHiddenSecrets(onHide func(text string)) Resource {
	hide := func(text string) string {
		if onHide != nil {
			onHide(text)
		}
		if onlyVariables.MatchString(text) {
			return text
		}
		return Hidden
	}
	if r.IsSecret() {
		f := *r.File
		f.Content, f.Template, f.ContentBase64 = hide(f.Content), hide(f.Template), hide(f.ContentBase64)
		if f.SHA256 != "" {
			f.SHA256 = hide(f.SHA256)
		}
		r.File = &f
	}
	if address, public := r.DownloadURL(), PublicURL(r.DownloadURL()); public != address {
		r = r.withURL(public + "#" + hide(address))
	}
	if r.Container != nil {
		c := *r.Container
		c.Environment = maps.Clone(c.Environment)
		for name, v := range c.Environment {
			c.Environment[name] = hide(v)
		}
		r.Container = &c
	}
	return r
}

// onlyVariables matches a template without literal text.
var onlyVariables = regexp.MustCompile(`^(\s|\{\{ *[a-z][\w.-]* *\}\})*$`)

// HasHiddenSecrets reports whether r came from WithHiddenSecrets.
func (r Resource) HasHiddenSecrets() (found bool) {
	r.WithHiddenSecrets(func(text string) { found = found || text == Hidden || strings.HasSuffix(text, "#"+Hidden) })
	return found
}

// WithHiddenSecrets returns a copy of d for read-only callers. It hides all values, because a
// module may use any of them in a secret.
func (d Declaration) WithHiddenSecrets() Declaration {
	d = d.Redacted() // copies, and reduces unknown resources
	for i := range d.Resources {
		d.Resources[i] = d.Resources[i].WithHiddenSecrets(nil)
	}
	for name := range d.Values {
		d.Values[name] = Hidden
	}
	return d
}

// A hash after "@" identifies an image.
var (
	anyHash   = regexp.MustCompile(`(^|[^@])sha256:[0-9a-f]{64}`)
	stateHash = regexp.MustCompile(`((?:content|environment) is |and should be )sha256:[0-9a-f]{64}`)
)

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
	r.RevertReason, r.Lines = hideHashes(r.RevertReason), slices.Clone(r.Lines)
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
