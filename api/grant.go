package api

import (
	"context"
	"fmt"
	"strings"
	"time"
)

// GrantService manages the access of nodes to external services. A grant is one node's own
// credential at a provider, so revoking it there locks out even a node that is unreachable.
type GrantService interface {
	// AddProvider stores a provider and the credential used to create grants there.
	AddProvider(ctx context.Context, n AddProviderRequest) (Provider, error)
	// Providers returns all providers, without their credentials.
	Providers(ctx context.Context) ([]Provider, error)
	// RemoveProvider deletes a provider. It fails while the provider has unrevoked grants.
	RemoveProvider(ctx context.Context, name string) error
	// GrantNode creates a credential for a node. It is delivered with the node's declaration, for
	// use in secret file templates.
	GrantNode(ctx context.Context, nodeID string, n CreateGrantRequest) (Grant, error)
	// NodeGrants returns a node's current and past grants, starting with its agent key and link.
	NodeGrants(ctx context.Context, nodeID string) ([]Grant, error)
	// RevokeGrant starts revoking a grant. The credential stops working once the grant's state is
	// GrantRevoked.
	RevokeGrant(ctx context.Context, nodeID, provider string) (Grant, error)
}

// ProviderKind is what a provider is.
type ProviderKind string

const (
	ProviderPostgreSQL ProviderKind = "postgresql"
	// A node's own: they are made and end with its registration.
	ProviderAPIKey ProviderKind = "api_key"
	ProviderLink   ProviderKind = "link"
)

// A Provider is where grants are made.
type Provider struct {
	Name    string       `json:"name"`
	Kind    ProviderKind `json:"kind"`
	Address string       `json:"address"` // host:port/database, without the credential
	AddedAt time.Time    `json:"added_at"`
	AddedBy string       `json:"added_by"`
}

// A AddProviderRequest has a URL with a credential that may make roles:
// postgres://user:password@host:port/database.
type AddProviderRequest struct {
	Name string       `json:"name"`
	Kind ProviderKind `json:"kind"`
	URL  string       `json:"url"`
}

// GrantState is how far a grant is.
type GrantState string

const (
	GrantPending  GrantState = "wanted" // not made at the provider yet
	GrantLive     GrantState = "live"
	GrantRevoking GrantState = "revoking" // to be ended at the provider
	GrantRevoked  GrantState = "revoked"  // ended there
)

// A Grant is what one node may use at one provider.
type Grant struct {
	NodeID   string       `json:"node_id"`
	Provider string       `json:"provider"`
	Kind     ProviderKind `json:"kind"`
	// Name is the role of the node, or the id of its key. MemberOf is the role
	// from which it has its rights.
	Name      string     `json:"name"`
	MemberOf  string     `json:"member_of,omitempty"`
	State     GrantState `json:"state"`
	CreatedAt time.Time  `json:"created_at"`
	CreatedBy string     `json:"created_by,omitempty"`
	ChangedAt time.Time  `json:"changed_at"`
	// Attempts failed in a row, the last with Error; AgainAt is when the next is due.
	Attempts int        `json:"attempts,omitempty"`
	Error    string     `json:"error,omitempty"`
	RetryAt  *time.Time `json:"retry_at,omitempty"`
}

// A CreateGrantRequest names the provider and the role there whose rights the node gets.
type CreateGrantRequest struct {
	Provider string `json:"provider"`
	MemberOf string `json:"member_of"`
}

func isProviderName(name string) bool {
	return name != "" && len(name) <= 31 && name[0] >= 'a' && name[0] <= 'z' && strings.Trim(name, lowercaseLetters+digits+"_") == ""
}

// Validate tells whether the name can be a provider's: templates use it.
func (n AddProviderRequest) Validate() error {
	switch {
	case !isProviderName(n.Name):
		return Invalid("name", "%.40q cannot be a provider's name: small letters, digits and underlines, at most 31, a letter first", n.Name)
	case n.Kind != ProviderPostgreSQL:
		return Invalid("kind", "%.40q is no kind of provider that grants are made at: postgresql", n.Kind)
	}
	return nil
}

// GrantValue is the name by which a template has a part of a grant: user,
// password, host, port or database.
func GrantValue(provider, part string) string { return fmt.Sprintf("grant_%s_%s", provider, part) }
