// Package provider creates and revokes per-node credentials (grants) in PostgreSQL, RabbitMQ
// and S3-compatible stores. It is stateless; grants are recorded in muster's own database.
//
// It must never put a password in a statement, error or log, because others can read a
// service's logs.
package provider

import (
	"context"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/egress"
)

// A Role is one node's account at one provider, such as a PostgreSQL server. MemberOf names the existing
// role or group from which the account gets its permissions.
type Role struct {
	Name, MemberOf string
	// Secret is what the node logs in with: a password, or ACCESS_KEY:SECRET_KEY for S3. It
	// is empty if muster does not have it.
	Secret string
}

// A Provider creates and revokes roles. Its operations are idempotent, and several
// replicas may operate on the same role at once.
type Provider interface {
	// Check returns an error that names what is missing, unless the provider's credential
	// can create and revoke accounts that are members of each of the named roles (see Role.MemberOf).
	Check(ctx context.Context, roles []string) error
	// Exists reports whether the provider has an account of that name.
	Exists(ctx context.Context, name string) (bool, error)
	// Create creates the role, or completes it after an earlier attempt, and returns its
	// secret. That is r.Secret unless the provider chooses secrets itself.
	//
	// stillWanted returns an error once the node's access has been revoked in muster's database, or a
	// later call of Create for the role has begun. Create calls it between creating the account and
	// giving it access, so that a delayed Create cannot restore the access of a revoked node.
	Create(ctx context.Context, r Role, stillWanted func(context.Context) error) (secret string, err error)
	// Revoke ends all of the role's access, including on existing connections. It returns nil only
	// after it has checked at the provider that the access has ended.
	Revoke(ctx context.Context, r Role) error
}

// A Location is a provider's parsed URL.
type Location interface {
	// Address returns the servers and the database, virtual host or bucket. It is safe to show.
	Address() string
	// Values returns the values with which a node's templates use the role. Each key is the last part of a
	// value's name, such as "password".
	Values(r Role) map[string]string

	open(*egress.Sender) Provider
}

// Parse parses the URL of a provider. Its errors do not quote the URL, which has a password.
func Parse(kind api.ProviderKind, url string) (Location, error) {
	switch kind {
	case api.ProviderPostgreSQL:
		return parsePostgreSQL(url)
	case api.ProviderRabbitMQ:
		return parseRabbitMQ(url)
	case api.ProviderS3:
		return parseS3(url)
	}
	return nil, fmt.Errorf("provider kind %q is not supported by this version", kind)
}

// New returns a provider of the given kind, which makes any HTTP requests through sender.
func New(kind api.ProviderKind, url string, sender *egress.Sender) (Provider, error) {
	l, err := Parse(kind, url)
	if err != nil {
		return nil, err
	}
	return l.open(sender), nil
}

func errURLForm(kind api.ProviderKind) error {
	return fmt.Errorf("must have the form %s; percent-encode special characters (%%40 for @, %%2F for /)", kind.URLForm())
}

const (
	pollAttempts = 30
	pollInterval = 100 * time.Millisecond
)

// poll calls done until that returns true or an error. After pollAttempts calls, poll gives up and returns
// the error that it was given.
func poll(ctx context.Context, timeout error, done func() (bool, error)) error {
	for range pollAttempts {
		ok, err := done()
		if err != nil {
			return err
		}
		if ok {
			return nil
		}
		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return timeout
}
