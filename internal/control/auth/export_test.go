package auth

import (
	"context"
	"time"

	"muster.internal/internal/control/ratelimit"
)

func (s *Service) Cache() *authCache { return s.cache }

func (s *Service) RefreshCache(ctx context.Context, now time.Time) { s.cache.refresh(ctx, now) }

func (s *Service) OperatorLimiter() *ratelimit.FailureLimiter { return s.operatorLimiter }
