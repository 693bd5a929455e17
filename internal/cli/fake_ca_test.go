package cli_test

import (
	"context"

	"muster.internal/api"
)

// The fake's CA is always in a rotation that one node has missed.

func (m *fakeFleet) CAStatus(context.Context) (api.CAStatus, error) {
	return api.CAStatus{
		Generations: []api.CAGeneration{{Generation: 1, State: api.CAOld, Fingerprint: "aa", CreatedAt: noon}, {Generation: 2, State: api.CACurrent, Fingerprint: "bb", CreatedAt: noon}},
		Rotating:    true, Dependents: []api.CADependent{{Kind: "node", ID: "n1", Name: "web1"}}, DependentCounts: map[string]int{"node": 1},
	}, m.checkAvailable()
}

func (m *fakeFleet) RotateCA(ctx context.Context) (api.CAStatus, error) { return m.CAStatus(ctx) }

func (m *fakeFleet) RetireCA(ctx context.Context, r api.RetireCARequest) (api.CAStatus, error) {
	switch {
	case !r.Force:
		return api.CAStatus{}, api.Problemf(api.CodeConflict, "it is still needed by 1 node")
	case api.IsDryRun(ctx):
		return api.CAStatus{}, api.ErrDryRun
	}
	return api.CAStatus{Generations: []api.CAGeneration{{Generation: 1, State: api.CARetired, Fingerprint: "aa", CreatedAt: noon}}}, nil
}
