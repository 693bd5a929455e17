package control

import (
	"context"
	"errors"
	"time"

	"muster.internal/internal/control/fleet"
	"muster.internal/internal/control/store"
)

// Tick expires overdue setups, claim codes, keys, rescue boots, service tag probes and
// enrollment windows. It also ends the boot bus sessions of booters that have stopped
// reporting.
func (c *Control) Tick(ctx context.Context) error {
	c.ticking.Lock()
	defer c.ticking.Unlock()
	c.logClockStep()
	now := c.now() // read once, so a clock jump cannot reorder expirations
	done, err := c.store.Expire(ctx, now)
	if done != (fleet.Expired{}) {
		c.log.Info("expired overdue state", "setups", done.Setups, "claim_codes", done.Codes, "keys", done.Keys, "rescues", done.Rescues, "probes", done.Probes, "windows", done.Windows, "claims", done.Claims,
			"erasures", done.Erasures, "nodes", done.Nodes, "conflicts", done.Conflicts, "unapproved", done.Unapproved, "nics", done.NICs,
			"purged_tokens", done.PurgedTokens, "purged_windows", done.PurgedWindows, "purged_claims", done.PurgedClaims)
	}
	if err == nil && now.Sub(c.servingSince()) >= store.BooterSilence { // booters have had time to report
		lost := 0
		if lost, err = c.store.EndSilentSessions(ctx, now); lost > 0 {
			c.log.Warn("marked machines as disconnected from the boot bus because their booters stopped reporting", "machines", lost)
		}
	}
	return errors.Join(err, c.emitFlapSummaries(ctx))
}

// runMaintenance expires overdue state and flushes buffered writes until ctx is done.
func (c *Control) runMaintenance(ctx context.Context) {
	tick, flush, traces := time.NewTicker(tickInterval), time.NewTicker(flushInterval), time.NewTicker(tracePruneInterval)
	defer tick.Stop()
	defer flush.Stop()
	defer traces.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			if err := c.unlessRecovering(c.Tick)(ctx); err != nil && ctx.Err() == nil {
				c.log.Warn("cannot expire overdue state; will retry", "error", err)
			}
		case <-traces.C:
			c.updateFleetSize(ctx)
			if c.checkNotRecovering(ctx) != nil {
				continue
			}
			if err := c.store.ExpireTraces(ctx, c.now()); err != nil && ctx.Err() == nil {
				c.log.Warn("cannot prune boot traces; will retry", "error", err)
			}
			if err := c.store.ExpireDiskVerdicts(ctx, c.now()); err != nil && ctx.Err() == nil {
				c.log.Warn("cannot expire old verdicts on disks; will retry", "error", err)
			}
			if err := errors.Join(c.store.PurgeWebhookDeliveries(ctx, c.now()), c.store.PurgeIdempotencyKeys(ctx, c.now())); err != nil && ctx.Err() == nil {
				c.log.Warn("cannot purge old webhook deliveries and idempotency keys; will retry", "error", err)
			}
		case <-flush.C:
			if err := c.flushContacts(ctx); err != nil && ctx.Err() == nil {
				c.log.Warn("cannot save last-seen times and agents' connection states; will retry", "error", err)
			}
		}
	}
}
