package auth

import (
	"context"
	"time"

	"muster.internal/internal/control/ratelimit"
)

// CacheForTest returns the cache of authenticated callers.
func (s *Service) CacheForTest() *authCache { return s.cache }

// RefreshCacheForTest makes the cache of authenticated callers catch up with changes in the database.
func (s *Service) RefreshCacheForTest(ctx context.Context, now time.Time) { s.cache.refresh(ctx, now) }

// OperatorLimiterForTest returns the limiter of failed logins by operator.
func (s *Service) OperatorLimiterForTest() *ratelimit.FailureLimiter { return s.operatorLimiter }

// CachedNodesForTest returns the nodes whose certificates are in the cache.
func (s *Service) CachedNodesForTest() (nodes []string) {
	s.cache.mu.Lock()
	defer s.cache.mu.Unlock()
	for _, e := range s.cache.Entries {
		if e.caller.NodeID != "" {
			nodes = append(nodes, e.caller.NodeID)
		}
	}
	return nodes
}
