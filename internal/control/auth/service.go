// Package auth manages operators, logins and API keys, and authenticates callers.
package auth

import (
	"context"
	"runtime"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/core"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/control/sso"
	"muster.internal/internal/control/store"
)

// loginRate limits wrong passwords per address or device.
var loginRate = ratelimit.Rate{Interval: 6 * time.Second, Burst: 10}

// Config holds the settings of the service.
type Config struct {
	// EndBooter removes a booter and both of its keys. It is a callback because it is implemented in
	// a package that this one may not import.
	EndBooter func(*store.Tx, *store.Booter) error
	// AccessFinders find the access that an operator has created in the packages that this one may not import.
	AccessFinders []store.AccessFinder
	SSO           sso.Config
	// PasswordChanged is called when an operator's password has been changed or the operator removed.
	PasswordChanged func(operator string)
}

// A Service authenticates callers and manages their credentials on one replica. It is safe for concurrent use.
type Service struct {
	*core.Core
	cfg Config

	cache *authCache
	sso   *sso.Client // nil unless configured

	throttledLookups chan struct{}             // limits concurrent credential lookups for addresses that sent too many wrong secrets
	loginLimiter     *ratelimit.FailureLimiter // limits wrong passwords per source
	operatorLimiter  *ratelimit.FailureLimiter // limits wrong passwords per operator
	loginSources     ratelimit.KnownSources    // addresses from which operators have logged in
	ssoStartLimiter  *ratelimit.FailureLimiter // limits new single sign-on logins
	ssoFinishLimiter *ratelimit.FailureLimiter // limits attempts to finish single sign-on logins, including polls
	// These queues limit concurrent password checks, which are deliberately slow, so that attackers
	// cannot occupy every CPU. knownHashing is reserved for devices and addresses from which the
	// operator has logged in before.
	hashing, knownHashing *ratelimit.Queue
}

// New returns the service.
func New(c *core.Core, cfg Config) *Service {
	s := &Service{Core: c, cfg: cfg}
	s.cache = newAuthCache(s.Store)
	s.Watcher.Observe(func(ctx context.Context, _ []api.AuditEntry) { s.cache.refresh(ctx, s.Now()) })

	s.throttledLookups = make(chan struct{}, 2)
	// Each limiter gets two rates: the first for each source, and the second for all sources together.
	s.loginLimiter = ratelimit.NewFailureLimiter("failed attempts", loginRate, ratelimit.Rate{Interval: time.Second / 20, Burst: 200})
	// One address may fail once every six seconds, so exhausting an operator's limit takes many addresses.
	s.operatorLimiter = ratelimit.NewFailureLimiter("failed attempts for this operator",
		ratelimit.Rate{Interval: time.Second, Burst: 60}, ratelimit.Rate{Interval: time.Second / 200, Burst: 2000})
	s.ssoStartLimiter = ratelimit.NewFailureLimiter("single sign-on logins",
		ratelimit.Rate{Interval: 2 * time.Second, Burst: 30}, ratelimit.Rate{Interval: time.Second / 10, Burst: 200})
	s.ssoFinishLimiter = ratelimit.NewFailureLimiter("single sign-on requests",
		ratelimit.Rate{Interval: time.Second / 2, Burst: 60}, ratelimit.Rate{Interval: time.Second / 20, Burst: 400})
	// The arguments are the number of concurrent password checks in total, and for one queue key.
	s.hashing = ratelimit.NewQueue(max(1, runtime.GOMAXPROCS(0)/2), 1)
	s.knownHashing = ratelimit.NewQueue(1, 1)
	return s
}

// Operations are the operations of the service, on behalf of one caller.
type Operations struct {
	*Service
	by api.Caller
}

// As returns the operations for a caller who has been authorized.
func (s *Service) As(by api.Caller) Operations { return Operations{s, by} }
