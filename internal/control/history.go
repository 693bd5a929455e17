package control

import (
	"context"

	"muster.internal/api"
)

func (s session) Moves(ctx context.Context, f api.MoveFilter) (_ []api.MoveRecord, err error) {
	if f.ServerUUID != "" {
		if f.ServerUUID, err = machineUUID(f.ServerUUID); err != nil {
			return nil, err
		}
	}
	return s.store.Moves(ctx, f)
}

func (s session) RegistrationHistory(ctx context.Context, serverUUID string) ([]api.Period, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return nil, err
	}
	return s.store.RegistrationHistory(ctx, uuid)
}
