package control

import (
	"runtime"
	"time"

	"muster.internal/internal/control/ratelimit"
)

// limits holds a control plane's rate limiters and semaphores.
type limits struct {
	conns            *ratelimit.ConnLimiter
	secretLimiter    *ratelimit.FailureLimiter // limits invalid API keys and operator tokens
	throttledLookups chan struct{}             // semaphore for secret lookups from throttled sources
	loginLimiter     *ratelimit.FailureLimiter // limits wrong passwords per source
	operatorLimiter  *ratelimit.FailureLimiter // limits wrong passwords per operator
	loginSources     *ratelimit.KnownSources   // addresses from which operators have logged in
	approverSources  *ratelimit.KnownSources   // addresses from which operators have approved claim codes
	codeLimiter      *ratelimit.FailureLimiter // limits wrong claim codes
	pollTokenLimiter *ratelimit.FailureLimiter // limits unknown poll tokens
	enrollLimiter    *ratelimit.FailureLimiter // limits invalid enrollment tokens
	registerLimiter  *ratelimit.FailureLimiter // limits registrations, which are unauthenticated
	ssoStartLimiter  *ratelimit.FailureLimiter // limits new single sign-on logins
	ssoFinishLimiter *ratelimit.FailureLimiter // limits attempts to finish them, including polls
	hashing          chan struct{}             // semaphore for password hashing
	reportLimiter    *ratelimit.ReportLimiter  // limits reports per node
}

func newLimits(cfg Config) limits {
	rate := func(interval time.Duration, burst int) ratelimit.Rate {
		return ratelimit.Rate{Interval: interval, Burst: burst}
	}
	return limits{
		conns:            ratelimit.NewConnLimiter(cfg.ProxyFrom, cfg.Log),
		secretLimiter:    ratelimit.NewFailureLimiter("invalid keys and tokens", rate(6*time.Second, 10), rate(time.Second/20, 200)),
		throttledLookups: make(chan struct{}, 2),
		loginLimiter:     ratelimit.NewFailureLimiter("failed attempts", rate(6*time.Second, 10), rate(time.Second/20, 200)),
		// One address may fail once every six seconds, so exhausting an operator's
		// limit takes many addresses.
		operatorLimiter: ratelimit.NewFailureLimiter("failed attempts for this operator", rate(time.Second, 60), rate(time.Second/200, 2000)),
		loginSources:    new(ratelimit.KnownSources),
		approverSources: new(ratelimit.KnownSources),
		// A claim code has 30 random bits and lasts an hour. This allows about 3,650
		// guesses in that time.
		codeLimiter:      ratelimit.NewFailureLimiter("wrong claim codes", rate(30*time.Second, 10), rate(time.Second, 50)).Strict(),
		pollTokenLimiter: ratelimit.NewFailureLimiter("unknown poll tokens", rate(6*time.Second, 20), rate(time.Second/20, 200)),
		enrollLimiter:    ratelimit.NewFailureLimiter("invalid enrollment tokens", rate(6*time.Second, 10), rate(time.Second/20, 200)),
		registerLimiter:  ratelimit.NewFailureLimiter("registrations", rate(time.Second/2, 200), rate(time.Second/50, 2000)),
		ssoStartLimiter:  ratelimit.NewFailureLimiter("single sign-on logins", rate(2*time.Second, 30), rate(time.Second/10, 200)),
		ssoFinishLimiter: ratelimit.NewFailureLimiter("single sign-on requests", rate(time.Second/2, 60), rate(time.Second/20, 400)),
		hashing:          make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2)),
		reportLimiter:    ratelimit.NewReportLimiter(),
	}
}
