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
		return nil // like any other checkpoint that is not ours
	}
	return a.gate.ObserveCheckpoint(ctx.Context(), string(signed), source)
}

func (a *API) admit(ctx huma.Context, by api.Caller, actions []api.Action) error {
	if a.gate == nil {
		return nil
	}
	return a.gate.Admit(ctx.Context(), by, actions)
}

// registerRecoveryRoutes registers the routes of api.RecoveryService.
func (a *API) registerRecoveryRoutes() {
	handleJSON(a, op{method: get, path: "/v1/recovery", id: "get-recovery", summary: "Get the state of recovery mode, the lost changes and the held nodes", actions: anyOf(api.ActRecoveryRead)},
		func(ctx context.Context, s Session, _ *noInput) (api.Recovery, error) { return s.Recovery(ctx) })
	handleNoContent(a, op{method: post, path: "/v1/recovery/resume", id: "resume-from-recovery", dryRun: true, summary: "End recovery mode", actions: anyOf(api.ActRecover)},
		func(ctx context.Context, s Session, _ *noInput) error { return s.ResumeFromRecovery(ctx) })
	handleNoContent(a, op{method: post, path: "/v1/recovery/accept", id: "accept-rollback", dryRun: true, summary: "Give held nodes the database's declarations", actions: anyOf(api.ActRecover)},
		func(ctx context.Context, s Session, in *body[api.AcceptRollbackRequest]) error {
			return s.AcceptRollback(ctx, in.Body)
		})
}
