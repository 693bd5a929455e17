package resource

import (
	"maps"
	"slices"
)

// HasLog reports whether r is a service, container or virtual machine with a valid name. Such a
// name is neither a pattern nor a path.
func (r Ref) HasLog() bool {
	return r.Kind() == KindService && unitName.matches(r.Key()) || r.Kind() == KindContainer && containerName.matches(r.Key()) ||
		r.Kind() == KindVM && vmName.matches(r.Key())
}

// SecretTexts returns the texts in a delivered declaration that must not be shown: the
// contents of secret files, and the values that they use. Of a grant, only the parts that
// have its password or secret key are secret.
func (d *Declaration) SecretTexts() (texts []string) {
	secret := d.secretValues()
	for _, name := range slices.Sorted(maps.Keys(d.Values)) {
		if _, part := splitGrantValue(name); slices.Contains(secretGrantParts, part) || part == "" && slices.Contains(secret, name) {
			texts = append(texts, d.Values[name])
		}
	}
	for i := range d.Resources {
		if r := &d.Resources[i]; r.IsSecret() && r.File.Content != "" {
			texts = append(texts, r.File.Content)
		}
	}
	return texts
}
