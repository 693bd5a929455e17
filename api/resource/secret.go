package resource

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// SecretPrefix precedes a secret's name in templates. The control plane delivers
// secrets as ordinary values, so agents of every version can render them.
const SecretPrefix = "secret_"

// NodeSecretPrefix precedes a secret's name in templates, to ask for a value that is derived from the
// secret and differs on each node (see NodeSecret). The node does not receive the secret itself.
const NodeSecretPrefix = "node_secret_"

// NodeSecret derives a node's value from a secret. The result is the HMAC-SHA256 of the node's ID
// under the secret, in hexadecimal, so a server that has the secret can compute each node's value.
func NodeSecret(secret, nodeID string) string {
	mac := hmac.New(sha256.New, []byte(secret))
	mac.Write([]byte(nodeID))
	return hex.EncodeToString(mac.Sum(nil))
}

// IsSecretName reports whether name is a valid secret name.
func IsSecretName(name string) bool { return secretName.matches(name) }

// secretOf returns the name of the secret that a variable refers to, or "".
func secretOf(variable string) string {
	for _, prefix := range []string{SecretPrefix, NodeSecretPrefix} {
		if name, found := strings.CutPrefix(variable, prefix); found && IsSecretName(name) {
			return name
		}
	}
	return ""
}

func isSecretValue(name string) bool { return secretOf(name) != "" }

// secretsIn returns the variables of a template that refer to secrets. The argument values is the
// declaration's Values. A variable defined there is skipped, because that value takes the secret's place.
func secretsIn(template string, values map[string]string) (variables []string) {
	eachVariable(template, func(name string) {
		if _, given := values[name]; !given && isSecretValue(name) {
			variables = append(variables, name)
		}
	})
	return variables
}

// Secrets returns the sorted names of the secrets that d's secret files refer to.
func (d *Declaration) Secrets() []string { return d.secretsWithPrefix("") }

// SharedSecrets is like Secrets, but lists only the secrets whose actual text the node receives. It
// omits a secret that templates use only with NodeSecretPrefix.
func (d *Declaration) SharedSecrets() []string { return d.secretsWithPrefix(SecretPrefix) }

func (d *Declaration) secretsWithPrefix(prefix string) (names []string) {
	for i := range d.Resources {
		if r := &d.Resources[i]; r.IsSecret() {
			for _, variable := range secretsIn(r.File.Template, d.Values) {
				if strings.HasPrefix(variable, prefix) {
					names = append(names, secretOf(variable))
				}
			}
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
			for _, variable := range secretsIn(r.File.Template, d.Values) {
				name := secretOf(variable)
				use := SecretVersion{name, d.SecretVersions[r.Ref()][name]}
				if !slices.Contains(uses, use) {
					uses = append(uses, use)
				}
			}
		}
	}
	return uses
}

// A SecretContent is the value to deliver for a SecretVersion. Its Version is the actual version,
// also if the SecretVersion asked for the newest.
type SecretContent struct {
	Version int64
	Text    string
}

// WithSecrets returns d as a node receives it: with the given secrets among its values
// and without SecretVersions. If files use several versions of a secret, the highest version keeps
// the variable's name, and the templates that use other versions are rewritten to refer to
// NAME.vVERSION. The argument secrets should have an entry for each result of SecretUses; a variable
// whose entry is missing stays undefined.
func (d Declaration) WithSecrets(nodeID string, secrets map[SecretVersion]SecretContent) Declaration {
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
		for _, variable := range secretsIn(r.File.Template, d.Values) {
			name := secretOf(variable)
			v, found := secrets[SecretVersion{name, d.SecretVersions[r.Ref()][name]}]
			if !found {
				continue
			}
			if variable == NodeSecretPrefix+name {
				v.Text = NodeSecret(v.Text, nodeID)
			}
			if v.Version != highest[name] {
				renamed[variable] = fmt.Sprintf("%s.v%d", variable, v.Version)
				variable = renamed[variable]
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

// WithoutShadowing returns a copy of d whose values cannot be mistaken for the named secrets. A value
// such as secret_db is renamed to secret_db.own, also in d's templates. The copy can then be merged
// with a declaration that uses those secrets, and each template still gets its intended value.
func (d Declaration) WithoutShadowing(secrets []string) Declaration {
	renamed := map[string]string{}
	for _, name := range secrets {
		for _, variable := range []string{SecretPrefix + name, NodeSecretPrefix + name} {
			if _, shadows := d.Values[variable]; shadows {
				renamed[variable] = variable + ".own"
			}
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

// renameVariables returns template with its variables renamed as the map says, from old name to new.
// All other text, including literals, is unchanged. The template must be valid.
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
