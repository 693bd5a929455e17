package control

import (
	"context"

	"muster.internal/api"
)

func (s session) Machines(ctx context.Context, f api.MachineFilter) (api.Page[api.Machine], error) {
	return s.store.Machines(ctx, f)
}

func (s session) Machine(ctx context.Context, id string) (api.Machine, error) {
	return s.store.Machine(ctx, id)
}

func (s session) TransitionMachine(ctx context.Context, id string, e api.Event) (api.Machine, error) {
	return s.store.TransitionMachine(ctx, s.now(), s.by, id, e)
}

func (s session) SharedIdentities(ctx context.Context, f api.SharedIdentityFilter) (api.Page[api.SharedIdentity], error) {
	return s.store.SharedIdentities(ctx, f)
}

func (s session) AddSharedIdentity(ctx context.Context, a api.SharedIdentity) (api.SharedIdentity, error) {
	return s.store.AddSharedIdentity(ctx, s.now(), s.by, a)
}

func (s session) RemoveSharedIdentity(ctx context.Context, kind api.SharedKind, value string) error {
	return s.store.RemoveSharedIdentity(ctx, s.now(), s.by, kind, value)
}

func (s session) NoteMachine(ctx context.Context, machineID string, n api.Note) (api.Machine, error) {
	return s.store.NoteMachine(ctx, s.now(), s.by, machineID, n)
}
