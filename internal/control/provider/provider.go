// Package provider creates and revokes per-node credentials (grants) in external
// databases. It is stateless; grants are recorded in muster's own database.
//
// It must never put a password in a statement, error or log, because others can read a
// service's logs.
package provider

import (
	"context"
	"fmt"

	"muster.internal/api"
)

// A Role is one node's account in one external database.
type Role struct {
	Name, MemberOf, Password string
}

// A Provider creates and revokes roles. Both operations are idempotent, and several
// replicas may operate on the same role at once.
type Provider interface {
	// Create creates the role. It calls stillWanted after locking out concurrent
	// revocations, and changes nothing if that returns an error.
	Create(ctx context.Context, r Role, still func(context.Context) error) error
	// Revoke returns once the role has lost all access, including on existing
	// connections.
	Revoke(ctx context.Context, r Role) error
}

// New returns a provider of the given kind. The URL includes the provider's credential.
func New(kind api.ProviderKind, url string) (Provider, error) {
	if kind == api.ProviderPostgreSQL {
		return postgresql{url}, nil
	}
	return nil, fmt.Errorf("provider kind %q is not supported by this version", kind)
}
