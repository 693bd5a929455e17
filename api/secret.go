package api

import (
	"context"
	"strings"
	"time"
	"unicode/utf8"

	"muster.internal/api/resource"
)

// SecretService manages secret values. The template of a file that is marked as secret references
// one as {{ secret_NAME }}. The value is substituted only when a declaration with such a reference
// is delivered to its node, and appears in no other response.
type SecretService interface {
	// SetSecret stores a value and delivers it to the nodes that reference it. If the change
	// restarts a module's placements, it reaches them through a rollout; otherwise it is delivered
	// at once. Setting the current value again changes nothing.
	SetSecret(ctx context.Context, name string, v SecretValue) (Secret, error)
	// Secrets returns one page of secrets, ordered by name, without their values.
	Secrets(ctx context.Context, f SecretFilter) (Page[Secret], error)
	// RemoveSecret deletes a secret. It fails while a node or a desired module references it.
	RemoveSecret(ctx context.Context, name string) error
}

// The operations of SecretService.
var (
	// OpSetSecret needs only the permission to declare, because a declaration can already put any
	// secret on a node. Its body limit allows for JSON escaping, which can turn one byte of the
	// value into six.
	OpSetSecret = &Operation{
		Route: "PUT /v1/secrets/{name}", Actions: []Action{ActDeclare}, DryRun: true,
		ID: "set-secret", Summary: "Set a secret and deliver it to the nodes that reference it",
		Limits:  Limits{Body: 8 * MaxSecret},
		Timeout: LongTimeout,
	}
	OpSecrets = &Operation{
		Route: "GET /v1/secrets", Actions: []Action{ActNodeRead},
		ID: "list-secrets", Summary: "List secrets and their references, without values",
	}
	OpRemoveSecret = &Operation{
		Route: "DELETE /v1/secrets/{name}", Actions: []Action{ActDeclare}, DryRun: true,
		ID: "remove-secret", Summary: "Delete an unreferenced secret",
	}
)

// A Secret describes a secret without revealing its value.
type Secret struct {
	Name    string    `json:"name"`
	Version int64     `json:"version"` // incremented with each new value
	SetAt   time.Time `json:"set_at"`
	SetBy   string    `json:"set_by"`
	// Nodes (by ID) and Modules list the nodes and desired modules that reference the
	// secret.
	Nodes   []string `json:"nodes,omitempty"`
	Modules []string `json:"modules,omitempty"`
	// Unreached lists the Nodes that cannot receive a new value at present, because
	// their registration is not approved or their declaration cannot be published.
	Unreached []string `json:"unreached,omitempty"`
	// MoreNodes is set in a list of secrets if more than MaxListedNodes nodes reference this secret.
	// Nodes and Unreached then cover only that many.
	MoreNodes bool `json:"more_nodes,omitempty"`
	// Exposed is set while a machine that is no longer trusted knows a value of the secret that is
	// still in use.
	Exposed *SecretExposure `json:"exposed,omitempty"`
}

// A SecretExposure names the nodes that know a value of a secret although they are no longer
// trusted, because they were expunged or taken over by other hardware.
type SecretExposure struct {
	Nodes []string `json:"nodes"`
	// Changed is set if the secret has been changed since, but some placement still uses an earlier
	// value that those nodes know.
	Changed bool `json:"changed,omitempty"`
}

// String says which untrusted nodes know the secret and what to do about it, as a phrase that
// follows the secret's name.
func (e SecretExposure) String() string {
	who := JoinNames(e.Nodes) + ", which muster no longer trusts"
	if e.Changed {
		return "was changed, but placements still use a value that is known to " + who + "; complete their rollout"
	}
	return "is known to " + who + "; change it as its module's guide describes, and wherever else it is accepted"
}

// MaxListedNodes is the most nodes that each Secret in a list names. To get all nodes of a secret,
// set SecretFilter.Name.
const MaxListedNodes = 100

// A SecretValue is text of at most MaxSecret bytes.
type SecretValue struct {
	Value string `json:"value"`
}

// MaxSecret is the maximum size of a secret in bytes, enough for a key and its
// certificate chain.
const MaxSecret = 64 << 10

// Validate returns a CodeInvalid problem if the name or the value is invalid. The message quotes
// neither of them, because the caller may have swapped the two and would then expose the secret.
func (v SecretValue) Validate(name string) error {
	if err := ValidateSecretName(name); err != nil {
		return err
	}
	switch {
	case v.Value == "" || len(v.Value) > MaxSecret:
		return Invalid("value", "a secret must be 1 to %d bytes long", MaxSecret)
	case !utf8.ValidString(v.Value) || strings.ContainsRune(v.Value, 0):
		return Invalid("value", "a secret must be UTF-8 text; encode binary data as base64 or PEM")
	}
	return nil
}

// A SecretFilter selects secrets.
type SecretFilter struct {
	Paging
	Name   string `query:"name" maxLength:"256" doc:"Name of one secret, which is then returned with all its nodes"`
	Search string `query:"search" maxLength:"256" doc:"Text in the name, ignoring case"`
}

// ValidateSecretName returns a CodeInvalid problem unless a secret can have the name.
func ValidateSecretName(name string) error {
	if !resource.IsSecretName(name) {
		return Invalid("name", "a secret name must be at most 48 lowercase letters, digits and underscores, starting with a letter")
	}
	return nil
}
