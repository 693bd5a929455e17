package resource

import (
	"slices"
	"strings"
)

// SecretPrefix and a secret's name are what a template calls it. The control plane
// delivers it as one more value, so hosts of every version can fill it in.
const SecretPrefix = "secret_"

// IsSecretName tells whether a secret can be called so.
func IsSecretName(name string) bool { return secretName.fits(name) }

func isSecretValue(name string) bool {
	rest, is := strings.CutPrefix(name, SecretPrefix)
	return is && IsSecretName(rest)
}

// secretsIn are the secrets that a template refers to; a name among the values is none.
func secretsIn(template string, values map[string]string) (names []string) {
	_ = eachTag(template, func(string) {}, func(name string) error { // mistakes are told elsewhere
		if _, given := values[name]; !given && isSecretValue(name) {
			names = append(names, strings.TrimPrefix(name, SecretPrefix))
		}
		return nil
	})
	return names
}

// Secrets are the names of those that its secret files refer to, in order.
func (d *Declaration) Secrets() (names []string) {
	for i := range d.Resources {
		if r := &d.Resources[i]; r.Hides() {
			names = append(names, secretsIn(r.File.Template, d.Values)...)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
