package control

import (
	"context"

	"muster.internal"
)

func (s session) Claims(ctx context.Context, f muster.ClaimFilter) ([]muster.Claim, error) {
	return s.store.Claims(ctx, f)
}

// Claim waits, if it is asked to, until the claim's state is another one.
func (s session) Claim(ctx context.Context, id string, w muster.ClaimWait) (c muster.Claim, err error) {
	err = s.watch.until(ctx, "claim/"+id, w.Wait, func() (bool, error) {
		c, err = s.store.Claim(ctx, id)
		return c.State != w.Unless, err
	})
	return c, err
}

func (s session) AddClaim(ctx context.Context, n muster.NewClaim) (muster.Claim, error) {
	return s.store.AddClaim(ctx, s.now(), s.by, n)
}

func (s session) RenewClaim(ctx context.Context, id string, r muster.ClaimRenewal) (muster.Claim, error) {
	return s.store.RenewClaim(ctx, s.now(), s.by, id, r)
}

func (s session) ReleaseClaim(ctx context.Context, id string) (muster.Claim, error) {
	return s.store.ReleaseClaim(ctx, s.now(), s.by, id)
}

func (s session) BreakClaim(ctx context.Context, id string, b muster.ClaimBreak) (muster.Claim, error) {
	return s.store.BreakClaim(ctx, s.now(), s.by, id, b.Reason)
}
