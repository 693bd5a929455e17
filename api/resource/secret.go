package resource

import (
	"fmt"
	"maps"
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

// A SecretVersion identifies one value of a secret. Version 0 means the newest.
type SecretVersion struct {
	Name    string
	Version int64
}

// SecretUses returns the distinct secret versions that d's secret files refer to.
func (d *Declaration) SecretUses() (uses []SecretVersion) {
	for i := range d.Resources {
		if r := &d.Resources[i]; r.IsSecret() {
			for _, name := range secretsIn(r.File.Template, d.Values) {
				if use := (SecretVersion{name, d.SecretVersions[r.Ref()][name]}); !slices.Contains(uses, use) {
					uses = append(uses, use)
				}
			}
		}
	}
	return uses
}

// A SecretContent is the value to deliver for a SecretVersion, and the version that it has.
type SecretContent struct {
	Version int64
	Text    string
}

// WithSecrets returns d as an agent receives it: with the given secrets among its values
// and without SecretVersions. If files use several versions of a secret, the highest
// keeps the secret's name, and the other files' templates are rewritten to refer to
// NAME.vVERSION. A use that secrets lacks is left alone.
func (d Declaration) WithSecrets(secrets map[SecretVersion]SecretContent) Declaration {
	out := d
	out.SecretVersions = nil
	if len(secrets) == 0 {
		return out
	}
	highest := map[string]int64{}
	for use, v := range secrets {
		highest[use.Name] = max(highest[use.Name], v.Version)
	}
	out.Resources, out.Values = slices.Clone(d.Resources), map[string]string{}
	maps.Copy(out.Values, d.Values)
	for i := range out.Resources {
		r := &out.Resources[i]
		if !r.IsSecret() {
			continue
		}
		renamed := map[string]string{}
		for _, name := range secretsIn(r.File.Template, d.Values) {
			v, found := secrets[SecretVersion{name, d.SecretVersions[r.Ref()][name]}]
			if !found {
				continue
			}
			variable := SecretPrefix + name
			if v.Version != highest[name] {
				variable = fmt.Sprintf("%s.v%d", variable, v.Version)
				renamed[SecretPrefix+name] = variable
			}
			out.Values[variable] = v.Text
		}
		if len(renamed) > 0 {
			f := *r.File
			f.Template = renameVariables(f.Template, renamed)
			r.File = &f
		}
	}
	return out
}

// WithoutShadowing returns d with each value that has the name of one of the given secrets
// renamed to NAME.own, also in its templates. d can then be merged with a declaration
// that uses those secrets, and each keeps its own value.
func (d Declaration) WithoutShadowing(secrets []string) Declaration {
	renamed := map[string]string{}
	for _, name := range secrets {
		if _, shadows := d.Values[SecretPrefix+name]; shadows {
			renamed[SecretPrefix+name] = SecretPrefix + name + ".own"
		}
	}
	if len(renamed) == 0 {
		return d
	}
	d.Resources, d.Values = slices.Clone(d.Resources), maps.Clone(d.Values)
	for from, to := range renamed {
		d.Values[to] = d.Values[from]
		delete(d.Values, from)
	}
	for i := range d.Resources {
		if r := &d.Resources[i]; r.File != nil {
			f := *r.File
			f.Template = renameVariables(f.Template, renamed)
			r.File = &f
		}
	}
	return d
}

// renameVariables returns a valid template with the variables in renamed replaced. All
// other text, including literals, is unchanged.
func renameVariables(template string, renamed map[string]string) string {
	var out strings.Builder
	for {
		before, after, opened := strings.Cut(template, "{{")
		inside, rest, closed := strings.Cut(after, "}}")
		if !opened || !closed {
			return out.String() + template
		}
		if name, found := renamed[strings.TrimSpace(inside)]; found {
			inside = " " + name + " "
		}
		out.WriteString(before + "{{" + inside + "}}")
		template = rest
	}
}
