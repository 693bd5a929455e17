package api

import (
	"maps"
	"strconv"
	"strings"
	"time"

	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// An InputChange records that a rollout gives a placement another value for one input of its templates.
// It stays after the rollout has ended, for as long as the change can be undone or remains undone.
type InputChange struct {
	Rollout string `json:"rollout_id"`
	// Name is a key of BlueprintPlacement.Inputs, such as "values.workers" or "peers". For a secret it is
	// the template variable, such as "secret_password", and the values are the secret's version numbers.
	Name string `json:"name"`
	// From is the last value with which the placement was known to work, or a later one that took access away.
	// To is the desired value.
	From string `json:"from,omitempty"`
	To   string `json:"to,omitempty"`
	// Undone is set once the change was rolled back. The placement then gets From, although To is still
	// desired, until an operator changes the value or resumes the rollback.
	Undone bool `json:"undone,omitempty"`
	// AppliedAt is when the rollout last changed the placement, or zero.
	AppliedAt time.Time `json:"applied_at,omitzero"`
}

// Target returns the value that the placement should have.
func (c InputChange) Target() string {
	if c.Undone {
		return c.From
	}
	return c.To
}

// Input returns the value that the placement uses for the named input; see InputChange.Name. The result
// found is false if the placement has no value of its own, and so follows the current value.
func (p *BlueprintPlacement) Input(name string) (value string, found bool) {
	if secret, isSecret := strings.CutPrefix(name, resource.SecretPrefix); isSecret {
		version, found := p.Secrets[secret]
		return strconv.FormatInt(version, 10), found
	}
	value, found = p.Inputs[name]
	return value, found
}

// SetInput gives the placement a value for the named input. It replaces Inputs or Secrets with a copy,
// because blueprints share those maps.
func (p *BlueprintPlacement) SetInput(name, value string) {
	if secret, isSecret := strings.CutPrefix(name, resource.SecretPrefix); isSecret {
		p.Secrets = maps.Collect(maps.All(p.Secrets))
		p.Secrets[secret] = SecretVersionOf(value)
		return
	}
	p.Inputs = maps.Collect(maps.All(p.Inputs))
	p.Inputs[name] = value
}

// SecretVersionOf returns the version of a secret that the value of an input names, or 0 if it names none.
func SecretVersionOf(value string) int64 {
	version, _ := strconv.ParseInt(value, 10, 64)
	return version
}

// IsSecretInput reports whether the named input is a secret.
func IsSecretInput(name string) bool { return strings.HasPrefix(name, resource.SecretPrefix) }

// IsListInput reports whether the named input is a list of members. The names of all other template
// variables have a dot.
func IsListInput(name string) bool { return !strings.Contains(name, ".") && !IsSecretInput(name) }

// DescribeInputs names inputs for people, as in "value workers and label rack".
func DescribeInputs(names []string) string {
	nouns := map[string]string{resource.SecretPrefix: "secret ", module.ValuePrefix: "value ", module.LabelPrefix: "label "}
	words := make([]string, len(names))
	for i, name := range names {
		words[i] = name
		if IsListInput(name) {
			words[i] = "list " + name
		}
		for prefix, noun := range nouns {
			if rest, found := strings.CutPrefix(name, prefix); found {
				words[i] = noun + rest
			}
		}
	}
	return ListSome(words)
}
