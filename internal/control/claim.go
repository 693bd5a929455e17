package control

import (
	"context"

	"muster.internal/api"
)

func (s session) Claims(ctx context.Context, f api.ClaimFilter) (api.Page[api.Claim], error) {
	return s.store.Claims(ctx, f)
}

// Claim returns a workload claim, waiting up to w.Wait for its state to differ from
// w.Unless.
func (s session) Claim(ctx context.Context, id string, w api.ClaimWait) (c api.Claim, err error) {
	err = s.watcher.waitUntil(ctx, "claim/"+id, w.Wait, func() (bool, error) {
		c, err = s.store.LoadClaim(ctx, id)
		return c.State != w.Unless, err
	})
	return c, err
}

func (s session) AddClaim(ctx context.Context, n api.CreateClaimRequest) (api.Claim, error) {
	return s.store.AddClaim(ctx, s.now(), s.by, n)
}

func (s session) RenewClaim(ctx context.Context, id string, r api.ClaimRenewal) (api.Claim, error) {
	return s.store.RenewClaim(ctx, s.now(), s.by, id, r)
}

func (s session) ReleaseClaim(ctx context.Context, id string) (api.Claim, error) {
	return s.store.ReleaseClaim(ctx, s.now(), s.by, id)
}

func (s session) BreakClaim(ctx context.Context, id string, b api.ClaimBreak) (api.Claim, error) {
	return s.store.BreakClaim(ctx, s.now(), s.by, id, b.Reason)
}
