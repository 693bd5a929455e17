package control

import (
	"context"

	"muster.internal/api"
)

func (s session) Registrations(ctx context.Context, f api.RegistrationFilter) (api.Page[api.Registration], error) {
	return s.store.Registrations(ctx, f)
}

func (s session) Registration(ctx context.Context, serverUUID string) (api.Registration, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return api.Registration{}, err
	}
	return s.store.Registration(ctx, uuid)
}

func (s session) TransitionRegistration(ctx context.Context, serverUUID string, e api.Event) (api.Registration, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return api.Registration{}, err
	}
	return s.store.TransitionRegistration(ctx, s.now(), s.by, uuid, e)
}

func (s session) DeleteRegistration(ctx context.Context, serverUUID string) error {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return err
	}
	return s.store.DeleteRegistration(ctx, s.now(), s.by, uuid)
}

func (s session) ApproveCode(ctx context.Context, code string) (api.Registration, error) {
	return s.approveClaimCode(ctx, "", code)
}

func (s session) ApproveMachine(ctx context.Context, serverUUID, code string) (api.Registration, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return api.Registration{}, err
	}
	return s.approveClaimCode(ctx, uuid, code)
}

// approveClaimCode approves a machine by claim code. Wrong codes are limited per source
// and in total, because a code has only 30 bits and lasts an hour. An operator who has
// approved from the same source before is exempt from the total limit.
func (s session) approveClaimCode(ctx context.Context, serverUUID, code string) (api.Registration, error) {
	now := s.now()
	refund, err := s.codeLimiter.Reserve(now, s.by.Source, s.approverSources.Contains(s.by.String(), s.by.Source))
	if err != nil {
		return api.Registration{}, err
	}
	r, err := s.store.ApproveByClaimCode(ctx, now, s.by, serverUUID, code)
	if !api.IsCode(err, api.CodeNotFound) {
		refund()
	}
	if err == nil {
		s.approverSources.Add(s.by.String(), s.by.Source)
	}
	return r, err
}

func (s session) RegistrationHistory(ctx context.Context, serverUUID string) ([]api.Period, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return nil, err
	}
	return s.store.RegistrationHistory(ctx, uuid)
}
