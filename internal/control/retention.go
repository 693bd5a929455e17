package control

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"muster.internal/internal/sys/ctxtime"
)

// retentionInterval is the mean time between two runs of ApplyRetention.
const retentionInterval = time.Hour

// ApplyRetention archives old audit entries and deletes the rows that are past their retention.
// Replicas may call it concurrently.
func (c *Control) ApplyRetention(ctx context.Context) error {
	archiveErr := c.archiveAudit(ctx)
	deleted, pruneErr := c.store.Prune(ctx, c.now())
	for table, n := range deleted {
		c.metrics.prunedRows.WithLabelValues(table).Add(float64(n))
	}
	return errors.Join(archiveErr, pruneErr)
}

// runRetention calls ApplyRetention soon after the start and then periodically, until ctx is
// done. The jitter keeps replicas from doing the same work at once.
func (c *Control) runRetention(ctx context.Context) {
	for pause := time.Minute; ctxtime.Sleep(ctx, pause/2+rand.N(pause)) == nil; pause = retentionInterval {
		if err := c.unlessRecovering(c.ApplyRetention)(ctx); err != nil && ctx.Err() == nil {
			c.metrics.retentionFailures.Inc()
			c.log.Warn("cannot archive or delete old records; will retry in about an hour", "error", err)
		}
	}
}
