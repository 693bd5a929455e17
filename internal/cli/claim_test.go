package cli_test

import (
	"context"
	"slices"
	"time"

	"muster.internal/api"
)

const claimWeb1 = "019add0c-7b00-7000-8000-0000000000c1"

func (m *fakeFleet) Claims(_ context.Context, f api.ClaimFilter) (api.Page[api.Claim], error) {
	var all []api.Claim
	for _, c := range m.claims {
		if (f.Ended || c.Live()) && (f.Holder == "" || f.Holder == c.Holder) {
			all = append(all, c)
		}
	}
	return api.Page[api.Claim]{Items: all}, m.checkAvailable()
}

func (m *fakeFleet) claim(id string) (*api.Claim, error) {
	i := slices.IndexFunc(m.claims, func(c api.Claim) bool { return c.ID == id })
	if i < 0 {
		return nil, api.Problemf(api.CodeNotFound, "there is no workload claim %q", id)
	}
	return &m.claims[i], m.checkAvailable()
}

// Claim answers a long poll immediately, with a changed state.
func (m *fakeFleet) Claim(_ context.Context, id string, w api.ClaimWait) (api.Claim, error) {
	c, err := m.claim(id)
	if err != nil {
		return api.Claim{}, err
	}
	if w.Unless == c.State {
		c.State, c.StateReason = api.ClaimDraining, "the node is being drained"
	}
	return *c, nil
}

func (m *fakeFleet) AddClaim(_ context.Context, n api.CreateClaimRequest) (api.Claim, error) {
	if n.Lease == 0 {
		n.Lease = 600
	}
	c := api.Claim{ID: claimWeb1, NodeID: m.nodes[0].ID, DiskID: n.DiskID, Holder: n.Holder, Reason: n.Reason, State: api.ClaimHeld, Since: noon, CreatedAt: noon, CreatedBy: "operator:admin",
		Lease: n.Lease, ExpiresAt: noon.Add(time.Duration(n.Lease) * time.Second)}
	m.claims = append(m.claims, c)
	return c, m.checkAvailable()
}

func (m *fakeFleet) RenewClaim(_ context.Context, id string, r api.ClaimRenewal) (api.Claim, error) {
	c, err := m.claim(id)
	if err != nil {
		return api.Claim{}, err
	}
	c.Lease = r.Lease
	c.ExpiresAt = noon.Add(time.Duration(r.Lease) * time.Second)
	return *c, nil
}

func (m *fakeFleet) ReleaseClaim(_ context.Context, id string) (api.Claim, error) {
	return m.endClaim(id, api.ClaimReleasedByOwner, "its holder released it")
}

func (m *fakeFleet) BreakClaim(_ context.Context, id string, b api.ClaimBreak) (api.Claim, error) {
	return m.endClaim(id, api.ClaimBroken, b.Reason)
}

func (m *fakeFleet) endClaim(id string, how api.ClaimEnd, reason string) (api.Claim, error) {
	c, err := m.claim(id)
	if err != nil {
		return api.Claim{}, err
	}
	c.State, c.Ended, c.StateReason = api.ClaimReleased, how, reason
	return *c, nil
}
