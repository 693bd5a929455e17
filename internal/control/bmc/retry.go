package bmc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/sys/ctxtime"
)

// The timeouts of an Endpoint that sets none.
const (
	defaultRequestTimeout = 30 * time.Second
	defaultActionTimeout  = 2 * time.Minute
)

// The retry policy. It is the same for Redfish and IPMI, and for every request of an operation, from the
// login to the final read that verifies the result.
const (
	firstPause = 50 * time.Millisecond
	maxPause   = 2 * time.Second
	// maxRetryAfter limits the pause that a BMC can ask for, so that a BMC cannot long delay fencing,
	// which is the power-off of an expunged machine.
	maxRetryAfter = 10 * time.Second
	// requestAttempts is how often one request is sent before its whole operation starts again.
	requestAttempts = 3
	// silenceLimit is how long muster keeps trying a BMC that has not answered at all.
	silenceLimit = 15 * time.Second
	// resendInterval is how long an accepted request has to take effect before it is sent again.
	resendInterval = 5 * time.Second

	// LoginPause is the wait before a refused login is repeated. There is only one repetition (see
	// MaxRefusedLogins), so the pause gives a busy BMC as much time to recover as the power-off of an
	// expunged machine can afford to wait.
	LoginPause = 20 * time.Second
	// StartTime is how long a BMC may take to start. For this long after a refused login, the login is not
	// repeated if the BMC also refuses requests that need no password, because the BMC may still be starting.
	StartTime = 100 * time.Second
	// MaxRefusedLogins is the number of refused logins in a row after which muster stops trying. The
	// strictest BMCs lock the account after one more.
	MaxRefusedLogins = 2
	// LockoutWindow is the time after which a refused login no longer counts toward locking the account.
	// It is longer than BMCs remember failed logins by default.
	LockoutWindow = 16 * time.Minute
)

// A LoginRecord counts an account's refused logins across all connections and replicas.
type LoginRecord interface {
	// Lock serializes the logins to one account, so that concurrent logins with a wrong password cannot
	// together exceed MaxRefusedLogins.
	Lock(ctx context.Context) (unlock func(), err error)
	// Check returns an error if the caller must not log in, because another refusal could lock the account.
	// proven says that the caller's password has worked before. If such a password was refused, Check waits
	// until LoginPause has passed, and justRefused reports whether the refusal was less than StartTime ago.
	Check(ctx context.Context, proven bool) (justRefused bool, err error)
	// Save records the outcome of a login.
	Save(ctx context.Context, accepted bool) error
}

// A temporaryError is a failure after which the operation is retried.
type temporaryError struct {
	error
	pause time.Duration // the least time until the next attempt
}

func (e *temporaryError) Unwrap() error { return e.error }

// Temporary marks err as temporary, so that the operation is retried. It returns nil for nil.
func Temporary(err error) error {
	if err == nil || isTemporary(err) {
		return err
	}
	return &temporaryError{error: err}
}

func isTemporary(err error) bool { return errors.As(err, new(*temporaryError)) }

// errBusy marks the refusal of a request that the BMC has not carried out, and may accept in a moment.
var errBusy = errors.New("the BMC is busy")

// A retrier applies the retry policy to the requests of one Controller.
type retrier struct {
	Endpoint
	answered bool // the BMC has answered something
	loggedIn bool // the BMC has accepted the password, and has not refused it since
	refusals int  // how often in a row the BMC has refused the password
	// mayHaveWritten is set once a change was sent that the BMC did not refuse.
	mayHaveWritten bool
}

// scaled returns d, which is a duration of the retry policy, shortened by the speedup that tests set.
func (c *retrier) scaled(d time.Duration) time.Duration { return d / time.Duration(max(c.speedup, 1)) }

// retryOperation repeats try until it succeeds, fails with an error that is not temporary, or has taken
// ActionTimeout. If the BMC has never answered, it gives up after silenceLimit.
func (c *retrier) retryOperation(ctx context.Context, try func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, c.ActionTimeout)
	defer cancel()
	var firstFailure time.Time
	return c.retry(ctx, try, func(int, error) bool {
		firstFailure = cmp.Or(firstFailure, time.Now())
		return c.answered || time.Since(firstFailure) < c.scaled(silenceLimit)
	})
}

// read sends a request that changes nothing. It retries the single request a few times, so that an
// operation of several requests can succeed even if the BMC fails every second request.
func (c *retrier) read(ctx context.Context, send func(context.Context) error) error {
	if c.BeforeRead != nil {
		c.BeforeRead(ctx)
	}
	return c.retry(ctx, send, mayResend)
}

func mayResend(attempts int, err error) bool {
	return attempts < requestAttempts && !errors.Is(err, ErrUnreachable)
}

// write sends a request that changes something, unless the hook c.BeforeRequest returns an error. It
// repeats the request only if the BMC was too busy to carry it out. After any other failure the request
// may have taken effect, so write returns the error, and the caller must read the BMC's state again.
func (c *retrier) write(ctx context.Context, send func(context.Context) error) error {
	return c.retry(ctx, func(ctx context.Context) error {
		if c.BeforeRequest != nil {
			if err := c.BeforeRequest(ctx); err != nil {
				return fmt.Errorf("%w: %w", errWithdrawn, err)
			}
		}
		err := send(ctx)
		if err == nil || errors.Is(err, ErrUnreachable) {
			c.mayHaveWritten = true // the BMC accepted the request, or its answer may have been lost
		}
		return err
	}, func(attempts int, err error) bool { return attempts < requestAttempts && errors.Is(err, errBusy) })
}

var errWithdrawn = errors.New("the request was withdrawn")

// retry calls try, with growing pauses, as long as its error is temporary and mayRetry returns true for the
// number of attempts so far and the error. If ctx ends during an attempt, retry returns the error of the
// previous attempt, which names the real cause.
func (c *retrier) retry(ctx context.Context, try func(context.Context) error, mayRetry func(int, error) bool) error {
	var last error
	pause := firstPause
	for attempts := 1; ; attempts++ {
		err := try(ctx)
		if err != nil && last != nil && ctx.Err() != nil {
			return last
		}
		var temporary *temporaryError
		if !errors.As(err, &temporary) || !mayRetry(attempts, err) {
			return err
		}
		last = err
		if ctxtime.Sleep(ctx, c.scaled(max(pause, temporary.pause))) != nil {
			return last
		}
		pause = backoff.Next(pause, firstPause, maxPause)
	}
}

// notConnected returns the error for a failure to reach the BMC's address. The error is temporary unless
// the address has never worked, in which case it is more likely mistyped than down.
func (c *retrier) notConnected(err error) error {
	if !c.Confirmed && !c.answered {
		return unreachable(err)
	}
	return Temporary(unreachable(err))
}

// withPassword calls send, which presents the password to the BMC, and records whether the BMC accepted
// the password. If one more refusal could lock the account, it returns an error without calling send.
// The argument of send says whether the BMC refused a login less than StartTime ago.
//
// A busy BMC can refuse the right password, so the first refusal of a password that has worked before
// is returned as a temporary error.
func (c *retrier) withPassword(ctx context.Context, send func(justRefused bool) error) error {
	if c.refusals >= MaxRefusedLogins {
		return errRefusedAgain
	}
	var justRefused bool
	if c.Logins != nil && !c.loggedIn {
		unlock, err := c.Logins.Lock(ctx)
		if err != nil {
			return err
		}
		defer unlock()
		if justRefused, err = c.Logins.Check(ctx, c.Confirmed); err != nil {
			return err
		}
	}

	err := send(justRefused)
	refused := errors.Is(err, ErrCredentials)
	if err != nil && !refused {
		return err // the failure says nothing about the password
	}
	if !refused && c.loggedIn {
		return nil // the accepted login is already recorded
	}

	workedBefore := c.Confirmed || c.loggedIn
	c.loggedIn = !refused
	if refused {
		c.refusals++
	} else {
		c.refusals = 0
	}
	if c.Logins != nil {
		// A refusal that could not be saved is not counted, so a retry could lock the account. Return it as a
		// permanent error. An accepted login that could not be saved does no harm.
		if saveErr := c.Logins.Save(ctx, !refused); saveErr != nil && refused {
			return err
		}
	}
	switch {
	case !refused || !workedBefore || c.refusals >= MaxRefusedLogins:
		return err
	case c.Confirmed:
		return Temporary(err) // c.Logins.Check decides whether and when the login is repeated
	}
	return &temporaryError{err, LoginPause}
}

var errRefusedAgain = fmt.Errorf("%w twice; check them, and confirm the BMC again", ErrCredentials)
