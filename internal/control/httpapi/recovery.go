package httpapi

import (
	"context"
	"encoding/base64"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

// A RecoveryGate detects that the database has lost recent changes, as after a restore from a backup.
// It then restricts access to the API (recovery mode) until an admin has reviewed the loss.
type RecoveryGate interface {
	// ObserveCheckpoint checks whether the database still contains a checkpoint that a client has sent.
	// A checkpoint is a position in the audit log that the control plane signed earlier. The client is
	// not authenticated, because the database may have lost the client's credential.
	ObserveCheckpoint(ctx context.Context, signed, source string) error
	// Admit returns an error if recovery mode bars an authorized caller from an operation.
	Admit(ctx context.Context, by api.Caller, actions []api.Action) error
}

// observeCheckpoint passes the signed audit log position in the request's header, if there is one, to
// the RecoveryGate, which uses it to detect that the database has lost changes.
func (a *API) observeCheckpoint(ctx huma.Context, source string) error {
	header := ctx.Header(api.CheckpointHeader)
	if header == "" || a.gate == nil {
		return nil
	}
	signed, err := base64.RawURLEncoding.DecodeString(header)
	if err != nil {
		return nil // a malformed checkpoint is ignored, like any other that this control plane did not sign
	}
	return a.gate.ObserveCheckpoint(ctx.Context(), string(signed), source)
}

// checkRecoveryMode returns an error if recovery mode bars the caller from an operation with these actions.
func (a *API) checkRecoveryMode(ctx huma.Context, by api.Caller, actions []api.Action) error {
	if a.gate == nil {
		return nil
	}
	return a.gate.Admit(ctx.Context(), by, actions)
}
