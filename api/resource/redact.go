package resource

import (
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// A Redaction selects what replaces a possible secret.
type Redaction int

const (
	// AsHidden replaces it with Hidden, for read-only callers.
	AsHidden Redaction = iota
	// AsHash replaces it with its hash, so that two declarations can still be compared. A hash
	// also lets its reader test guesses.
	AsHash
)

// Hidden is the placeholder of AsHidden.
const Hidden = "(hidden)"

// HiddenAdvice is the error for input that contains Hidden.
const HiddenAdvice = Hidden + " is a placeholder from the output for a read-only caller; replace it with the real value"

// Fields of eachSecret that are redacted in their own way.
const (
	urlField      = "url"
	checksumField = "file.sha256"
)

// mapSecrets returns a copy of r in which replace has replaced each possible secret that is not empty.
func (r Resource) mapSecrets(replace func(field, text string) string) Resource {
	r = r.Clone()
	r.spec().eachSecret(func(field string, text *string) {
		if *text != "" {
			*text = replace(field, *text)
		}
	})
	return r
}

// redact returns the placeholder for the text of a field. Redacting that again changes nothing.
// A URL keeps its public part, and gets the placeholder as its fragment.
func (as Redaction) redact(field, text string) string {
	switch {
	case as == AsHash && (text == "" || field == checksumField || isHashPlaceholder(field, text)):
		return text
	case field == urlField:
		return PublicURL(text) + "#" + as.redact("", text)
	case as == AsHash:
		return Hash(text)
	}
	return Hidden
}

func isHashPlaceholder(field, text string) bool {
	if field == urlField {
		_, text, _ = strings.Cut(text, "#")
	}
	return field != checksumField && isHash(text)
}

// Redacted returns a copy of d for display, without possible secrets. Unknown resources are
// reduced to their name. AsHash covers the values that secret templates use. AsHidden covers all
// values, because a module may use any of them in a secret.
func (d Declaration) Redacted(as Redaction) Declaration {
	secret := d.secretValues()
	d.Resources, d.Values = slices.Clone(d.Resources), maps.Clone(d.Values)
	for name, text := range d.Values {
		if as == AsHidden || slices.Contains(secret, name) {
			d.Values[name] = as.redact("", text)
		}
	}
	for i, r := range d.Resources {
		if r.Unknown != nil { // any field could be a secret
			u := *r.Unknown
			u.Text, _ = json.Marshal(map[string]Ref{"unread": u.Ref})
			r.Unknown = &u
		}
		d.Resources[i] = r.mapSecrets(as.redact)
	}
	return d
}

// onlyVariables matches a template without literal text.
var onlyVariables = regexp.MustCompile(`^(\s|\{\{ *[a-z][\w.-]* *\}\})*$`)

// Redacted applies AsHidden to a copy of a module's resource, but keeps a text that consists only
// of variables. It calls onSecret with each possible secret, so that the caller can hide the
// values of its variables.
func (r Resource) Redacted(onSecret func(text string)) Resource {
	return r.mapSecrets(func(field, text string) string {
		if onSecret(text); onlyVariables.MatchString(text) {
			return text
		}
		return AsHidden.redact(field, text)
	})
}

// HasHiddenSecrets reports whether r was redacted with AsHidden.
func (r Resource) HasHiddenSecrets() (found bool) {
	r.mapSecrets(func(_, text string) string {
		found = found || text == Hidden || strings.HasSuffix(text, "#"+Hidden)
		return text
	})
	return found
}

// Unredacted returns a copy of d in which the hashes from original.Redacted(AsHash) are replaced
// by the text that they stand for. A hash is replaced only in the field that it came from.
func (d Declaration) Unredacted(original *Declaration) Declaration {
	d.Resources, d.Values = slices.Clone(d.Resources), maps.Clone(d.Values)
	for i, r := range d.Resources {
		var secrets map[string]string // of the original, by field
		d.Resources[i] = r.mapSecrets(func(field, text string) string {
			if secrets == nil {
				secrets = map[string]string{}
				if was := original.Find(r.Ref()); was != nil {
					was.mapSecrets(func(field, text string) string { secrets[field] = text; return text })
				}
			}
			return restoreText(field, text, secrets[field])
		})
	}
	for _, name := range d.secretValues() { // any other value would be shown from then on
		d.Values[name] = restoreText("", d.Values[name], original.Values[name])
	}
	return d
}

// restoreText returns was if text is its hash, and otherwise text.
func restoreText(field, text, was string) string {
	if text == AsHash.redact(field, was) {
		return was
	}
	return text
}

// secretValues returns the names of the values that secret templates use.
func (d *Declaration) secretValues() []string {
	names := map[string]bool{}
	for i := range d.Resources {
		r := &d.Resources[i]
		if !r.IsSecret() {
			continue
		}
		// Templates were validated when parsed. One that is already a hash uses no
		// values.
		_ = eachTag(r.File.Template, func(string) {}, func(name string) error {
			if _, is := d.Values[name]; is {
				names[name] = true
			}
			return nil
		})
	}
	return slices.Sorted(maps.Keys(names))
}

// CheckNotRedacted returns an error if d came from Redacted, because applying it would write
// placeholders as contents.
func (d *Declaration) CheckNotRedacted() error {
	const advice = "is a hash from redacted output; replace it with the real value"
	for i := range d.Resources {
		r := &d.Resources[i]
		if r.HasHiddenSecrets() {
			return d.errorIn(i, "", HiddenAdvice)
		}
		var hashed string
		r.mapSecrets(func(field, text string) string {
			if hashed == "" && isHashPlaceholder(field, text) {
				hashed = field
			}
			return text
		})
		if hashed == urlField {
			hashed = fmt.Sprintf("the end of %s.url", r.Kind())
		}
		if hashed != "" {
			return d.errorIn(i, "", hashed+" "+advice)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(d.Values)) {
		if d.Values[name] == Hidden {
			return fmt.Errorf("values: %s: %s", name, HiddenAdvice)
		}
	}
	for _, name := range d.secretValues() {
		if isHash(d.Values[name]) {
			return fmt.Errorf("values: %s %s", name, advice)
		}
	}
	return nil
}
