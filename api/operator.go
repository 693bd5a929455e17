package api

import (
	"context"
	"time"
)

// OperatorService manages operator accounts. Login needs no credentials. CurrentOperator, Logout
// and ChangePassword are open to every operator. The other methods require an admin operator, not
// an API key.
type OperatorService interface {
	// Login exchanges a name and password for a token.
	Login(ctx context.Context, l Login) (Token, error)
	// CurrentOperator returns the caller's account.
	CurrentOperator(ctx context.Context) (Operator, error)
	// Logout revokes the caller's token.
	Logout(ctx context.Context) error
	// Operators returns all operators.
	Operators(ctx context.Context) ([]Operator, error)
	// CreateOperator creates an operator.
	CreateOperator(ctx context.Context, n CreateOperatorRequest) (Operator, error)
	// ChangeOperator changes an operator's role, selector or password. A new password invalidates
	// the operator's tokens. The last admin cannot be demoted.
	ChangeOperator(ctx context.Context, name string, c OperatorChange) (Operator, error)
	// PreviewOperatorRemoval returns what RemoveOperator would return, and changes nothing.
	PreviewOperatorRemoval(ctx context.Context, name string, r RemoveOperatorRequest) (OperatorRemoval, error)
	// RemoveOperator deletes an operator, and immediately ends their sessions and the access that they
	// created. The last admin cannot be removed.
	RemoveOperator(ctx context.Context, name string, r RemoveOperatorRequest) (OperatorRemoval, error)
	// ChangePassword changes the caller's own password.
	ChangePassword(ctx context.Context, c PasswordChange) error
}

// The operations of OperatorService.
var (
	// OpLogin is safe to retry. If a response is lost, the token in it is simply never used.
	OpLogin = &Operation{
		Route: "POST /v1/login", Actions: []Action{ActLogin},
		ID: "login", Summary: "Exchange a password for a token",
		Retry: RetryAlways, Limits: Limits{Body: SmallBodyLimit, Stores: storesToken},
	}
	OpCurrentOperator = &Operation{
		Route: "GET /v1/session", Actions: []Action{ActSession},
		ID: "get-session", Summary: "Get the calling operator",
		Limited: LimitedUnaffected,
	}
	OpLogout = &Operation{
		Route: "DELETE /v1/session", Actions: []Action{ActSession},
		ID: "logout", Summary: "Revoke the caller's token",
		Limited: LimitedUnaffected,
	}
	OpOperators = &Operation{
		Route: "GET /v1/operators", Actions: []Action{ActOperatorManage},
		ID: "list-operators", Summary: "List operators",
	}
	OpCreateOperator = &Operation{
		Route: "POST /v1/operators", Actions: []Action{ActOperatorManage},
		ID: "create-operator", Summary: "Create an operator",
		Status: 201,
	}
	OpChangeOperator = &Operation{
		Route: "PATCH /v1/operators/{name}", Actions: []Action{ActOperatorManage},
		ID: "change-operator", Summary: "Change an operator's role, selector or password",
		Limits: Limits{Body: SmallBodyLimit},
	}
	OpPreviewOperatorRemoval = &Operation{
		Route: "GET /v1/operators/{name}/removal", Actions: []Action{ActOperatorManage},
		ID: "preview-operator-removal", Summary: "List the access that an operator created, and what removing them would revoke",
	}
	OpRemoveOperator = &Operation{
		Route: "DELETE /v1/operators/{name}", Actions: []Action{ActOperatorManage}, DryRun: true,
		ID: "remove-operator", Summary: "Delete an operator, and revoke their sessions and the access that they created",
	}
	OpChangePassword = &Operation{
		Route: "POST /v1/password", Actions: []Action{ActPasswordChange},
		ID: "change-password", Summary: "Change the caller's password and invalidate their tokens",
		Retry: RetryNever, Limits: Limits{Body: SmallBodyLimit},
		Limited: LimitedUnaffected,
	}
)

// The bounds of an operator's password.
const (
	MinPasswordBytes = 12
	MaxPasswordBytes = 72 // the most that bcrypt hashes
)

// A Login is a request to exchange an operator's password for a token.
type Login struct {
	Name     string `json:"name"`
	Password string `json:"password"`
	// Device is the Token.Device from an earlier login, if the client has saved it. With it, other
	// people's failed logins from the same address do not delay this login. An invalid value is
	// ignored.
	Device string `json:"device,omitempty"`
}

// A Token authenticates an operator until it expires.
type Token struct {
	Token     string    `json:"token"`
	Operator  string    `json:"operator"`
	Role      Role      `json:"role"`
	ExpiresAt time.Time `json:"expires_at"`
	// Device is a value that the client can save and send as Login.Device in later logins. It is
	// valid until the password changes, and does not authenticate the client.
	Device string `json:"device,omitempty"`
}

// An Operator is a person's account. It has a password unless IsSSOOperator(Name).
type Operator struct {
	Name      string     `json:"name"`
	Role      Role       `json:"role"`
	Selector  string     `json:"selector,omitempty"` // the nodes that the operator may access (a NodeLimit); empty for all
	CreatedAt time.Time  `json:"created_at"`
	LastLogin *time.Time `json:"last_login,omitempty"`
}

// Caller returns the identity with which the operator's requests are authorized.
func (o Operator) Caller() Caller {
	return Caller{Operator: o.Name, Role: o.Role, Selector: o.Selector}
}

// An OperatorChange updates an operator. Empty fields are left unchanged.
type OperatorChange struct {
	Role Role `json:"role,omitempty"`
	// Selector, if not nil, sets which nodes the operator may access, in the syntax of a NodeLimit.
	// An empty string gives access to all nodes.
	Selector *string `json:"selector,omitempty" maxLength:"1024"`
	Password string  `json:"password,omitempty"`
}

// A PasswordChange sets the caller's password. The old password is required as proof.
type PasswordChange struct {
	Old string `json:"old"`
	New string `json:"new"`
}

// A CreateOperatorRequest describes a new operator and the initial password.
type CreateOperatorRequest struct {
	Name     string `json:"name"`
	Role     Role   `json:"role"`
	Selector string `json:"selector,omitempty" maxLength:"1024"` // the accessible nodes (a NodeLimit); an admin cannot be limited
	Password string `json:"password"`
}

// A RemoveOperatorRequest holds the options for removing an operator.
type RemoveOperatorRequest struct {
	KeepKeys bool `query:"keep_keys" doc:"Leave the operator's API keys valid"`
}

// An OperatorRemoval lists the access that an operator created, by what their removal does to it.
// The keys of booters and agents belong to those machines. A booter's key is listed, and kept, if the operator rotated it.
type OperatorRemoval struct {
	Revoked []CreatedAccess `json:"revoked"`
	Kept    []CreatedAccess `json:"kept"` // an admin should review these
}

// A CreatedAccess is a way into the control plane that an operator created, or whose secret they know.
type CreatedAccess struct {
	Subject     string `json:"subject"` // as in the audit log, such as key/ID or webhook/NAME
	Description string `json:"description"`
}

func (a CreatedAccess) String() string { return a.Subject + ": " + a.Description }
