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
	// AsHidden replaces a secret with Hidden, for read-only callers.
	AsHidden Redaction = iota
	// AsHash replaces a secret with its hash, so that two declarations can still be compared.
	// Anyone who sees the hash can use it to test guesses of the secret.
	AsHash
)

// Hidden is the text that AsHidden puts in place of a secret.
const Hidden = "(hidden)"

// HiddenAdvice is the error for input that contains Hidden.
const HiddenAdvice = Hidden + " is a placeholder from the output for a read-only caller; replace it with the real value"

// The field names from eachSecret that redact treats specially.
const (
	urlField      = "url"
	checksumField = "file.sha256"
)

// mapSecrets calls replace for each non-empty field of r that may hold a secret. It returns a copy
// of r with the results in those fields.
func (r Resource) mapSecrets(replace func(field, text string) string) Resource {
	r = r.Clone()
	r.spec().eachSecret(func(field string, text *string) {
		if *text != "" {
			*text = replace(field, *text)
		}
	})
	return r
}

// redact returns the placeholder for the text of a field. Redacting a placeholder returns it
// unchanged. A URL keeps its public part, and gets the placeholder as its fragment.
func (as Redaction) redact(field, text string) string {
	needsNoHash := text == "" || field == checksumField || isHashPlaceholder(field, text)
	switch {
	case as == AsHash && needsNoHash:
		return text
	case field == urlField:
		return PublicURL(text) + "#" + as.redact("", text)
	case as == AsHash:
		return Hash(text)
	}
	return Hidden
}

// isHashPlaceholder reports whether the text of a field looks like the result of redacting it with
// AsHash. It is always false for a file's checksum, which AsHash leaves unchanged.
func isHashPlaceholder(field, text string) bool {
	if field == urlField {
		_, text, _ = strings.Cut(text, "#") // a redacted URL has the hash as its fragment
	}
	return field != checksumField && isHash(text)
}

// Redacted returns a copy of d for display, without possible secrets. Unknown resources are
// reduced to their Ref. AsHash replaces only the values that the templates of secret files use.
// AsHidden replaces all values, because a module may use any value in a secret file.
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

// Redacted returns a copy of a module's resource with its possible secrets replaced as by AsHidden.
// A text that consists only of template variables stays. Redacted calls onSecret with the text of
// each possible secret, so that the caller can hide the values of the variables in that text.
func (r Resource) Redacted(onSecret func(text string)) Resource {
	return r.mapSecrets(func(field, text string) string {
		onSecret(text)
		if onlyVariables.MatchString(text) {
			return text
		}
		return AsHidden.redact(field, text)
	})
}

// StandIn is a text that, unlike Hidden, is valid in every field that may hold a secret, including a checksum and base64.
const StandIn = "0000000000000000000000000000000000000000000000000000000000000000"

// WithStandIns returns a copy of a redacted resource that passes validation, because it has StandIn in place of Hidden.
// It serves to check a change on behalf of a caller who may not see the secrets, and must never reach a node.
func (r Resource) WithStandIns() Resource {
	return r.mapSecrets(func(_, text string) string { return strings.ReplaceAll(text, Hidden, StandIn) })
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
		var secrets map[string]string // the original resource's secrets by field, loaded on first use
		d.Resources[i] = r.mapSecrets(func(field, text string) string {
			if secrets == nil {
				secrets = map[string]string{}
				if old := original.Find(r.Ref()); old != nil {
					old.mapSecrets(func(field, text string) string {
						secrets[field] = text
						return text
					})
				}
			}
			return restoreText(field, text, secrets[field])
		})
	}
	// Only values that a secret file still uses are restored. Any other value is not redacted in
	// later output, so restoring it would reveal the secret.
	for _, name := range d.secretValues() {
		d.Values[name] = restoreText("", d.Values[name], original.Values[name])
	}
	return d
}

// restoreText undoes the redaction of one field. If the argument text is what AsHash makes of the
// original text, restoreText returns the original. Otherwise it returns text unchanged.
func restoreText(field, text, original string) string {
	if text == AsHash.redact(field, original) {
		return original
	}
	return text
}

// secretValues returns the sorted names of the values that the templates of secret files use.
func (d *Declaration) secretValues() []string {
	names := map[string]bool{}
	for i := range d.Resources {
		r := &d.Resources[i]
		if !r.IsSecret() {
			continue
		}
		eachVariable(r.File.Template, func(name string) {
			if _, found := d.Values[name]; found {
				names[name] = true
			}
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
		var hashedField string // the first field that holds a hash in place of a secret
		r.mapSecrets(func(field, text string) string {
			if hashedField == "" && isHashPlaceholder(field, text) {
				hashedField = field
			}
			return text
		})
		if hashedField == urlField {
			hashedField = fmt.Sprintf("the end of %s.url", r.Kind())
		}
		if hashedField != "" {
			return d.errorIn(i, "", hashedField+" "+advice)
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
