// Package registration brings machines into the fleet: announcements, identity
// conflicts, approval codes, enrollment tokens and windows, and setup.
package registration

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/hardware"
	"muster.internal/internal/control/images"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/control/replicas"
)

// A Service handles the registration of machines on one replica of the control plane. It is safe for
// concurrent use.
type Service struct {
	*core.Core
	replicas *replicas.Service
	keys     *keys.Service
	images   *images.Service
	netboot  *netboot.Service
	hardware *hardware.Service

	heartbeatInterval time.Duration

	approverSources  ratelimit.KnownSources    // addresses from which operators have entered valid approval codes
	codeLimiter      *ratelimit.FailureLimiter // limits wrong approval codes
	pollTokenLimiter *ratelimit.FailureLimiter // limits unknown poll tokens
	enrollLimiter    *ratelimit.FailureLimiter // limits invalid enrollment tokens
	registerLimiter  *ratelimit.FailureLimiter // limits registrations, which are unauthenticated
}

// New returns the service.
func New(
	c *core.Core, heartbeatInterval time.Duration, replicas *replicas.Service, keys *keys.Service,
	images *images.Service, netboot *netboot.Service, hardware *hardware.Service,
) *Service {
	s := &Service{Core: c, replicas: replicas, keys: keys, images: images, netboot: netboot, hardware: hardware}
	s.heartbeatInterval = heartbeatInterval
	// An approval code has 30 random bits and lasts an hour. The second rate, which applies to all
	// sources together, allows about 3,650 guesses in that time.
	s.codeLimiter = ratelimit.NewFailureLimiter("wrong approval codes",
		ratelimit.Rate{Interval: 30 * time.Second, Burst: 10}, ratelimit.Rate{Interval: time.Second, Burst: 50}).Strict()
	s.pollTokenLimiter = ratelimit.NewFailureLimiter("unknown poll tokens",
		ratelimit.Rate{Interval: 6 * time.Second, Burst: 20}, ratelimit.Rate{Interval: time.Second / 20, Burst: 200})
	s.enrollLimiter = ratelimit.NewFailureLimiter("invalid enrollment tokens",
		ratelimit.Rate{Interval: 6 * time.Second, Burst: 10}, ratelimit.Rate{Interval: time.Second / 20, Burst: 200})
	s.registerLimiter = ratelimit.NewFailureLimiter("registrations",
		ratelimit.Rate{Interval: time.Second / 2, Burst: 200}, ratelimit.Rate{Interval: time.Second / 50, Burst: 2000})
	return s
}

// Operations are the operations of the service, on behalf of one caller.
type Operations struct {
	*Service
	by api.Caller
}

// As returns the operations for a caller who has been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }
