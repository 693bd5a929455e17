package control

import (
	"context"
	"errors"
	"runtime"
	"time"

	"muster.internal/api"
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
	// Password hashing is deliberately slow, so attackers must not occupy every CPU with it.
	// knownHashing serves devices and addresses from which the operator has logged in.
	hashing, knownHashing *ratelimit.Queue
	feedReads             *ratelimit.Queue // a booter's feed may hold every boot record
	auditLimiter          *ratelimit.AuditLimiter
	reportLimiter         *ratelimit.ReportLimiter // limits reports per node
}

// loginRate limits wrong passwords per address or device.
var loginRate = ratelimit.Rate{Interval: 6 * time.Second, Burst: 10}

func newLimits(cfg Config) limits {
	rate := func(interval time.Duration, burst int) ratelimit.Rate {
		return ratelimit.Rate{Interval: interval, Burst: burst}
	}
	return limits{
		conns:            ratelimit.NewConnLimiter(cfg.ProxyFrom, cfg.Log),
		secretLimiter:    ratelimit.NewFailureLimiter("invalid keys and tokens", rate(6*time.Second, 10), rate(time.Second/20, 200)),
		throttledLookups: make(chan struct{}, 2),
		loginLimiter:     ratelimit.NewFailureLimiter("failed attempts", loginRate, rate(time.Second/20, 200)),
		// One address may fail once every six seconds, so exhausting an operator's
		// limit takes many addresses.
		operatorLimiter: ratelimit.NewFailureLimiter("failed attempts for this operator", rate(time.Second, 60), rate(time.Second/200, 2000)).Per("operator"),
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
		hashing:          ratelimit.NewQueue(max(1, runtime.GOMAXPROCS(0)/2), 1),
		knownHashing:     ratelimit.NewQueue(1, 1),
		feedReads:        ratelimit.NewQueue(2, 1),
		auditLimiter:     ratelimit.NewAuditLimiter(),
		reportLimiter:    ratelimit.NewReportLimiter(),
	}
}

// queueTimeout limits the wait in awaitTurn.
const queueTimeout = 20 * time.Second

// awaitTurn acquires a slot of q, which the caller must release.
func awaitTurn(ctx context.Context, q *ratelimit.Queue, key string) error {
	err := q.Acquire(ctx, key, queueTimeout)
	if errors.Is(err, ratelimit.ErrQueueTimeout) {
		p := api.Problemf(api.CodeUnavailable,
			"too many such requests are in progress (the limit is %s); retry shortly", q.Describe())
		p.RetryAfter = 1
		return p
	}
	return err
}
