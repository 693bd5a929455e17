package control

import (
	"context"

	"muster.internal/api"
)

func (s session) SetRootPassword(ctx context.Context, serverUUID string, p api.RootPassword) (api.RootPasswordSet, error) {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return api.RootPasswordSet{}, err
	}
	return s.store.SetRootPassword(ctx, s.now(), s.by, uuid, p)
}

func (s session) ClearRootPassword(ctx context.Context, serverUUID string) error {
	uuid, err := machineUUID(serverUUID)
	if err != nil {
		return err
	}
	return s.store.ClearRootPassword(ctx, s.now(), s.by, uuid)
}

func (s session) TakeRootPassword(ctx context.Context, mac string, q api.BootSecretRequest) (api.BootSecret, error) {
	if err := checkBooter(q.Booter); err != nil {
		return api.BootSecret{}, err
	}
	if err := s.store.AuthorizeBooter(ctx, s.now(), s.by, q.Booter); err != nil {
		return api.BootSecret{}, err
	}
	return s.store.TakeRootPassword(ctx, s.now(), s.by, mac, q)
}
