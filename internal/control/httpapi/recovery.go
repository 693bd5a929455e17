package httpapi

import (
	"context"
	"encoding/base64"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

// A RecoveryGate detects a database that went back in time, and restricts access until an
// admin has reviewed it.
type RecoveryGate interface {
	// ObserveCheckpoint checks a checkpoint that a client has sent. The client is not
	// authenticated, because the database may have lost its credential.
	ObserveCheckpoint(ctx context.Context, signed, source string) error
	// Admit returns an error if recovery mode bars an authorized caller from an operation.
	Admit(ctx context.Context, by api.Caller, actions []api.Action) error
}

// observeCheckpoint passes the request's checkpoint, if any, to the gate.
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
