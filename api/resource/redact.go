package resource

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
)

// Redacted returns a copy of d for display, with hashes in place of possible secrets so
// that two declarations can still be compared. It covers the content and template of
// secret files, the values those templates use, credentials in URLs, and container
// environments. Unknown resources are reduced to their name.
func (d Declaration) Redacted() Declaration {
	secret := d.secretValues()
	d.Resources, d.Values = slices.Clone(d.Resources), maps.Clone(d.Values)
	for _, name := range secret {
		d.Values[name] = redactText(d.Values[name])
	}
	for i := range d.Resources {
		r := &d.Resources[i]
		if r.Unknown != nil { // any field could be a secret
			u := *r.Unknown
			u.Text, _ = json.Marshal(map[string]Ref{"unread": u.Ref})
			r.Unknown = &u
		}
		if r.IsSecret() {
			f := *r.File
			f.Content, f.Template = redactText(f.Content), redactText(f.Template)
			f.ContentBase64 = redactText(f.ContentBase64)
			r.File = &f
		}
		*r = r.WithRedactedURL()
		if r.Container != nil && len(r.Container.Environment) > 0 {
			c := *r.Container
			c.Environment = maps.Clone(c.Environment)
			for name, v := range c.Environment {
				c.Environment[name] = redactText(v)
			}
			r.Container = &c
		}
	}
	return d
}

// Unredacted returns a copy of d in which the hashes from original.Redacted are replaced
// by the text that they stand for. A hash is replaced only in the field that it came from.
func (d Declaration) Unredacted(original *Declaration) Declaration {
	restore := func(text, was string) string {
		if isHash(text) && text == Hash(was) {
			return was
		}
		return text
	}
	d.Resources, d.Values = slices.Clone(d.Resources), maps.Clone(d.Values)
	for i := range d.Resources {
		r := &d.Resources[i]
		if isRedactedURL(r.DownloadURL()) {
			if was := original.Find(r.Ref()); was != nil {
				if shown := was.WithRedactedURL(); shown.DownloadURL() == r.DownloadURL() {
					*r = r.withURL(was.DownloadURL())
				}
			}
		}
		if !r.IsSecret() && r.Container == nil {
			continue
		}
		switch was := original.Find(r.Ref()); {
		case was == nil:
		case r.IsSecret() && was.IsSecret():
			f := *r.File
			f.Content, f.Template = restore(f.Content, was.File.Content), restore(f.Template, was.File.Template)
			f.ContentBase64 = restore(f.ContentBase64, was.File.ContentBase64)
			r.File = &f
		case r.Container != nil && was.Container != nil:
			c := *r.Container
			c.Environment = maps.Clone(c.Environment)
			for name, text := range c.Environment {
				c.Environment[name] = restore(text, was.Container.Environment[name])
			}
			r.Container = &c
		}
	}
	for _, name := range d.secretValues() { // any other value would be shown from then on
		d.Values[name] = restore(d.Values[name], original.Values[name])
	}
	return d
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

// redactText returns the hash of text, or text itself if it is empty or already a hash.
func redactText(text string) string {
	if text == "" || isHash(text) {
		return text
	}
	return Hash(text)
}

// CheckNotRedacted returns an error if d came from Redacted or WithHiddenSecrets, because
// applying it would write placeholders as contents.
func (d *Declaration) CheckNotRedacted() error {
	const advice = "is a hash from redacted output; replace it with the real value"
	for i := range d.Resources {
		r := &d.Resources[i]
		if r.HasHiddenSecrets() {
			return fmt.Errorf("%s: %s", d.describePosition(i), HiddenAdvice)
		}
		if r.IsSecret() && (isHash(r.File.Content) || isHash(r.File.Template) || isHash(r.File.ContentBase64)) {
			return fmt.Errorf("%s: file.content %s", d.describePosition(i), advice)
		}
		if isRedactedURL(r.DownloadURL()) {
			return fmt.Errorf("%s: the end of %s.url %s", d.describePosition(i), r.Kind(), advice)
		}
		if r.Container == nil {
			continue
		}
		for _, name := range slices.Sorted(maps.Keys(r.Container.Environment)) {
			if isHash(r.Container.Environment[name]) {
				return fmt.Errorf("%s: container.environment: %s %s", d.describePosition(i), name, advice)
			}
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
