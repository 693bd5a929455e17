package cli_test

import (
	"context"

	"muster.internal/api"
)

// The fake's master key is always known to a node that has left.

func (m *fakeFleet) MasterKey(context.Context) (api.MasterKeyStatus, error) {
	return api.MasterKeyStatus{Fingerprint: "0123456789abcdef", Holders: []api.KeyHolder{
		{NodeID: "n1", Node: "cp1", State: api.HolderReleased, ChangedAt: noon, ChangedBy: "operator:admin", Exposed: true}}}, m.checkAvailable()
}

func (m *fakeFleet) AllowKeyHolder(ctx context.Context, _ string) (api.MasterKeyStatus, error) {
	if api.IsDryRun(ctx) {
		return api.MasterKeyStatus{}, api.ErrDryRun
	}
	return m.MasterKey(ctx)
}

func (m *fakeFleet) DenyKeyHolder(ctx context.Context, _ string) (api.MasterKeyStatus, error) {
	return m.MasterKey(ctx)
}

func (m *fakeFleet) RotateMasterKey(context.Context) (api.MasterKeyStatus, error) {
	return api.MasterKeyStatus{Fingerprint: "fedcba9876543210", Holders: []api.KeyHolder{}}, m.checkAvailable()
}
