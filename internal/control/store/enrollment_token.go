package store

import (
	"fmt"
	"time"

	"muster.internal/api"
)

// EnrollmentToken is the row of an enrollment token.
type EnrollmentToken struct {
	api.EnrollmentToken
	SecretHash, NonceHash []byte
	AgentKeyID            string
}

// IsRetry reports whether this is a timely retry by the machine that redeemed the
// token. The key in the lost response is then replaced.
func (e *EnrollmentToken) IsRetry(m *Machine, nonce string, now time.Time) bool {
	return e.State == api.TokenUsed && e.UsedBy == m.UUID && ConstantTimeEqual(e.NonceHash, HashSecret(nonce)) &&
		now.Before(e.UsedAt.Add(api.EnrollmentRetryWindow)) && m.StoredState == api.Approved && m.Registration.BoundKeyID == e.AgentKeyID
}

// SpentError returns the error for a revoked, expired or used token, with the next step.
func (e *EnrollmentToken) SpentError(m *Machine) error {
	p := api.Problemf(api.CodeConflict, "enrollment token %s was revoked; ask an operator to issue another", e.ID)
	switch e.State {
	case api.TokenExpired:
		p.Detail = fmt.Sprintf("enrollment token %s expired at %s; ask an operator to issue another", e.ID, e.ExpiresAt.Format(time.RFC3339))
	case api.TokenUsed:
		p.Detail = fmt.Sprintf("enrollment token %s was already used by machine %s; tokens are single-use, so ask an operator to issue another", e.ID, e.UsedBy)
		if e.UsedBy == m.UUID && m.Node.ID != "" {
			p.Detail = fmt.Sprintf("enrollment token %s was already used by this machine; if the response was lost, ask an operator to issue another for its node (muster token issue --as %s)", e.ID, m.Node.ID)
		}
	}
	p.State = string(e.State)
	return p
}
