package resource

import (
	"slices"
	"strings"
)

// SecretPrefix precedes a secret's name in templates. The control plane delivers
// secrets as ordinary values, so agents of every version can render them.
const SecretPrefix = "secret_"

// IsSecretName reports whether name is a valid secret name.
func IsSecretName(name string) bool { return secretName.matches(name) }

func isSecretValue(name string) bool {
	rest, is := strings.CutPrefix(name, SecretPrefix)
	return is && IsSecretName(rest)
}

// secretsIn returns the secrets that a template refers to, except names that values
// defines.
func secretsIn(template string, values map[string]string) (names []string) {
	_ = eachTag(template, func(string) {}, func(name string) error { // checkTemplate reports syntax errors
		if _, given := values[name]; !given && isSecretValue(name) {
			names = append(names, strings.TrimPrefix(name, SecretPrefix))
		}
		return nil
	})
	return names
}

// Secrets returns the sorted names of the secrets that d's secret files refer to.
func (d *Declaration) Secrets() (names []string) {
	for i := range d.Resources {
		if r := &d.Resources[i]; r.IsSecret() {
			names = append(names, secretsIn(r.File.Template, d.Values)...)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
