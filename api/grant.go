package api

import (
	"context"
	"strings"
	"time"
)

// GrantService manages the access of nodes to databases, message brokers and object stores
// (providers). A grant is one node's own credential, so revoking it at the provider locks
// out even a node that is unreachable.
type GrantService interface {
	// AddProvider stores a provider and the credential used to create per-node credentials
	// (grants) there, after checking that the credential has the necessary privileges.
	AddProvider(ctx context.Context, n AddProviderRequest) (Provider, error)
	// Providers returns the services at which nodes can be granted access,
	// without their credentials.
	Providers(ctx context.Context) ([]Provider, error)
	// SetProviderRoles replaces the roles that nodes may be granted at a provider. A live grant of
	// a role that is no longer listed stays until it is revoked.
	SetProviderRoles(ctx context.Context, name string, r ProviderRoles) (Provider, error)
	// RemoveProvider deletes a provider. It fails while nodes have unrevoked
	// credentials (grants) there.
	RemoveProvider(ctx context.Context, name string) error
	// GrantNode creates a credential for a node. It is delivered with the
	// node's declaration, for use in secret file templates.
	GrantNode(ctx context.Context, nodeID string, n CreateGrantRequest) (Grant, error)
	// NodeGrants returns a node's current and past credentials (grants), starting with
	// the two built-in ones: its agent key and its connection to the control plane.
	NodeGrants(ctx context.Context, nodeID string) ([]Grant, error)
	// RevokeGrant starts revoking a node's credential. The credential stops working once the
	// grant's state is GrantRevoked. A revocation does not wait for the disruption budget, so
	// the caller must accept the disruption by listing, in the final arguments, each module that
	// uses the credential on the node.
	RevokeGrant(ctx context.Context, nodeID, provider string, confirm ...string) (Grant, error)
}

// The operations of GrantService.
var (
	OpAddProvider = &Operation{
		Route: "POST /v1/providers", Actions: []Action{ActProviderManage},
		ID: "add-provider", Summary: "Add a grant provider and the credential used to create grants",
		Status: 201,
	}
	OpProviders = &Operation{
		Route: "GET /v1/providers", Actions: []Action{ActNodeRead},
		ID: "list-providers", Summary: "List grant providers",
		BareList: true,
	}
	OpSetProviderRoles = &Operation{
		Route: "PUT /v1/providers/{name}/roles", Actions: []Action{ActProviderManage},
		ID: "set-provider-roles", Summary: "Set the roles that nodes may be granted at a provider",
	}
	OpRemoveProvider = &Operation{
		Route: "DELETE /v1/providers/{name}", Actions: []Action{ActProviderManage}, DryRun: true,
		ID: "remove-provider", Summary: "Delete a provider that has no active grants",
	}
	OpGrantNode = &Operation{
		Route: "POST /v1/nodes/{id}/grants", Actions: []Action{ActNodeChange},
		ID: "grant-node", Summary: "Create a node's own credential at a provider",
		Status: 201,
	}
	OpNodeGrants = &Operation{
		Route: "GET /v1/nodes/{id}/grants", Actions: []Action{ActNodeRead},
		ID: "list-grants", Summary: "List a node's current and past grants",
		BareList: true,
	}
	OpRevokeGrant = &Operation{
		Route: "DELETE /v1/nodes/{id}/grants/{provider}", Actions: []Action{ActNodeChange}, DryRun: true,
		ID: "revoke-grant", Summary: "Revoke a node's grant at a provider",
		Params: Params{"confirm": confirmParam},
	}
)

// ProviderKind is the type of service at which a node can hold a credential (grant).
type ProviderKind string

const (
	ProviderPostgreSQL ProviderKind = "postgresql"
	ProviderRabbitMQ   ProviderKind = "rabbitmq"
	ProviderS3         ProviderKind = "s3" // a store that also implements the IAM API
	// ProviderAPIKey and ProviderLink are built in: they stand for the node's agent key
	// and its connection to the control plane. Their grants start and end with the
	// node's registration.
	ProviderAPIKey ProviderKind = "api_key"
	ProviderLink   ProviderKind = "link"
)

// URLForm returns the form of a provider's URL, or "" if no provider of this kind can be added.
func (k ProviderKind) URLForm() string {
	switch k {
	case ProviderPostgreSQL:
		return "postgres://USER:PASSWORD@HOST:PORT/DATABASE"
	case ProviderRabbitMQ:
		return "https://USER:PASSWORD@HOST:MANAGEMENT_PORT/VHOST"
	case ProviderS3:
		return "https://ACCESS_KEY:SECRET_KEY@HOST:PORT/BUCKET"
	}
	return ""
}

// A Provider is an external service in which muster creates per-node credentials
// (grants).
type Provider struct {
	Name    string       `json:"name"`
	Kind    ProviderKind `json:"kind"`
	Address string       `json:"address"`         // the servers and the database, virtual host or bucket
	Roles   []string     `json:"roles,omitempty"` // the roles that nodes may be granted
	AddedAt time.Time    `json:"added_at"`
	AddedBy string       `json:"added_by"`
}

// An AddProviderRequest describes a new provider. URL has the form that Kind.URLForm
// returns, and its user must be allowed to create accounts.
type AddProviderRequest struct {
	Name  string       `json:"name"`
	Kind  ProviderKind `json:"kind"`
	URL   string       `json:"url"`
	Roles []string     `json:"roles,omitempty"` // see ProviderRoles
	// Replace changes the URL of an existing provider, for example after its password or its
	// servers have changed. The provider keeps its grants. It also keeps its roles if Roles is
	// empty.
	Replace bool `json:"replace,omitempty"`
}

// ProviderRoles lists the existing roles that nodes may be granted: PostgreSQL roles, RabbitMQ
// users whose permissions are copied, or IAM groups. A grant of any other role is refused, because
// the provider's credential can often grant far more than is intended.
type ProviderRoles struct {
	Roles []string `json:"roles"`
}

const maxProviderRoles = 256

// Validate returns a CodeInvalid problem if there are too many roles, or if a role's name is
// invalid.
func (r ProviderRoles) Validate() error {
	if len(r.Roles) > maxProviderRoles {
		return Invalid("roles", "a provider may offer at most %d roles", maxProviderRoles)
	}
	for _, role := range r.Roles {
		if role == "" || len(role) > 63 || !Printable(role) {
			return Invalid("roles", "invalid role name %.64q: use 1 to 63 bytes of printable text", role)
		}
	}
	return nil
}

// GrantState is the lifecycle state of a node's credential.
type GrantState string

const (
	GrantPending  GrantState = "wanted" // not yet created at the provider
	GrantLive     GrantState = "live"
	GrantRevoking GrantState = "revoking" // not yet revoked at the provider
	GrantRevoked  GrantState = "revoked"  // revoked at the provider
)

// A Grant is one node's credential at one provider, such as a PostgreSQL login role.
type Grant struct {
	NodeID   string       `json:"node_id"`
	Provider string       `json:"provider"`
	Kind     ProviderKind `json:"kind"`
	// Name is the node's own role at the provider, or the ID of its key. MemberOf is the role whose
	// privileges the node inherits.
	Name      string     `json:"name"`
	MemberOf  string     `json:"member_of,omitempty"`
	State     GrantState `json:"state"`
	CreatedAt time.Time  `json:"created_at"`
	CreatedBy string     `json:"created_by,omitempty"`
	ChangedAt time.Time  `json:"changed_at"`
	// Attempts counts the consecutive failures to create or revoke the credential. Error describes
	// the last failure, and RetryAt is the time of the next attempt.
	Attempts int        `json:"attempts,omitempty"`
	Error    string     `json:"error,omitempty"`
	RetryAt  *time.Time `json:"retry_at,omitempty"`
}

// RevocationGrace is how long a revocation may take before it counts as overdue, provided that no
// attempt has failed.
const RevocationGrace = 30 * time.Second

// A CreateGrantRequest names the provider and the role whose privileges the
// node inherits.
type CreateGrantRequest struct {
	Provider string `json:"provider"`
	MemberOf string `json:"member_of"`
}

func isProviderName(name string) bool {
	if name == "" || len(name) > 31 {
		return false
	}
	startsWithLetter := name[0] >= 'a' && name[0] <= 'z'
	return startsWithLetter && strings.Trim(name, lowercaseLetters+digits+"_") == ""
}

// Validate returns a CodeInvalid problem if the provider's kind, roles or name are invalid. The
// name is restricted because it becomes part of the names of template variables; see GrantValue.
func (n AddProviderRequest) Validate() error {
	switch {
	case !isProviderName(n.Name):
		return Invalid("name", "invalid provider name %.40q: "+
			"use at most 31 lowercase letters, digits and underscores, starting with a letter", n.Name)
	case n.Kind.URLForm() == "":
		return Invalid("kind", "unsupported provider kind %.40q: must be postgresql, rabbitmq or s3", n.Kind)
	}
	return ProviderRoles{n.Roles}.Validate()
}

// GrantValue returns the name of the template variable for one part of a node's credential at a
// provider, as in "grant_db_password".
func GrantValue(provider, part string) string { return "grant_" + provider + "_" + part }
