package auth

import (
	"context"
	"time"

	"muster.internal/internal/control/ratelimit"
)

func (s *Service) Cache() *authCache { return s.cache }

func (s *Service) RefreshCache(ctx context.Context, now time.Time) { s.cache.refresh(ctx, now) }

func (s *Service) OperatorLimiter() *ratelimit.FailureLimiter { return s.operatorLimiter }

// CachedNodes returns the nodes whose certificates are in the cache.
func (a *authCache) CachedNodes() (nodes []string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, e := range a.Entries {
		if e.caller.NodeID != "" {
			nodes = append(nodes, e.caller.NodeID)
		}
	}
	return nodes
}
