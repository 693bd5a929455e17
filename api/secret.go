package api

import (
	"context"
	"strings"
	"time"
	"unicode/utf8"

	"muster.internal/api/resource"
)

// SecretService manages values that secret file templates reference as {{ secret_NAME }}. A
// value is substituted only when a declaration is delivered to a node that references it, and
// appears in no other response.
type SecretService interface {
	// SetSecret stores a value and delivers it to the nodes that reference it. Setting the current
	// value again is a no-op.
	SetSecret(ctx context.Context, name string, v SecretValue) (Secret, error)
	// Secrets returns all secrets, without their values.
	Secrets(ctx context.Context) ([]Secret, error)
	// RemoveSecret deletes a secret. It fails while a node or a desired module references it.
	RemoveSecret(ctx context.Context, name string) error
}

// A Secret is what is shown of one.
type Secret struct {
	Name    string    `json:"name"`
	Version int64     `json:"version"` // counts its values
	SetAt   time.Time `json:"set_at"`
	SetBy   string    `json:"set_by"`
	// Nodes, by id, and wanted Modules refer to it.
	Nodes   []string `json:"nodes,omitempty"`
	Modules []string `json:"modules,omitempty"`
	// Unreached are those of Nodes that a new value does not reach for now: they are
	// held, or cannot be told what is planned for them.
	Unreached []string `json:"unreached,omitempty"`
}

// A SecretValue is text of at most MaxSecret bytes.
type SecretValue struct {
	Value string `json:"value"`
}

// MaxSecret has room for a key with its chain of certificates.
const MaxSecret = 64 << 10

// Validate tells why it cannot be kept under that name. It repeats neither: one may
// have been given for the other.
func (v SecretValue) Validate(name string) error {
	switch {
	case !resource.IsSecretName(name):
		return Invalid("name", "a secret's name has small letters, digits and underlines, at most 48, a letter first")
	case v.Value == "" || len(v.Value) > MaxSecret:
		return Invalid("value", "a secret has from 1 to %d bytes", MaxSecret)
	case !utf8.ValidString(v.Value) || strings.ContainsRune(v.Value, 0):
		return Invalid("value", "a secret is text in UTF-8: encode what is binary, as base64 or PEM")
	}
	return nil
}
