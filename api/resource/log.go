package resource

import (
	"maps"
	"slices"
)

// HasLog reports whether r is a service, container or virtual machine with a valid name. A valid
// name is safe to use when looking up logs, because it is neither a pattern nor a path.
func (r Ref) HasLog() bool {
	switch r.Kind() {
	case KindService:
		return unitName.matches(r.Key())
	case KindContainer:
		return containerName.matches(r.Key())
	case KindVM:
		return vmName.matches(r.Key())
	}
	return false
}

// SecretTexts returns the texts that must not be shown from d, a declaration as an agent receives
// it: the contents of secret files, and the entries of d.Values that those files use. Values named
// grant_PROVIDER_PART describe the node's account at a service such as a database. Of those, exactly
// the ones that contain the password or secret key are secret.
func (d *Declaration) SecretTexts() (texts []string) {
	usedInSecretFiles := d.secretValues()
	for _, name := range slices.Sorted(maps.Keys(d.Values)) {
		isSecret := slices.Contains(usedInSecretFiles, name)
		if _, part := splitGrantValue(name); part != "" {
			isSecret = slices.Contains(secretGrantParts, part)
		}
		if isSecret {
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
