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

// The retry policy. It is the same for both protocols, and for every request from the login to the read-back.
const (
	firstPause = 50 * time.Millisecond
	maxPause   = 2 * time.Second
	// maxRetryAfter limits the pause that a BMC can ask for, so that it cannot put off a fence.
	maxRetryAfter = 10 * time.Second
	// requestAttempts is how often one request is sent before its whole operation starts again.
	requestAttempts = 3
	// silenceLimit is how long muster keeps trying a BMC that has not answered at all.
	silenceLimit = 15 * time.Second
	// resendInterval is how long an accepted request has to take effect before it is sent again.
	resendInterval = 5 * time.Second

	// LoginPause precedes the repetition of a refused login. That is the last attempt, so it is as late
	// as a fence can afford.
	LoginPause = 20 * time.Second
	// StartTime is how long after a refused login the last attempt waits for a BMC that is evidently starting.
	StartTime = 100 * time.Second
	// MaxRefusedLogins is one less than the fewest failures after which a vendor locks an account.
	MaxRefusedLogins = 2
	// LockoutWindow is longer than the time for which BMCs count failed logins by default.
	LockoutWindow = 16 * time.Minute
)

// A LoginRecord counts an account's refused logins across all connections and replicas.
type LoginRecord interface {
	// Lock waits for the caller's turn, so that logins that start together are not all refused.
	Lock(ctx context.Context) (unlock func(), err error)
	// Check returns an error if this caller may not risk another refusal. proven says that the same login has worked
	// before. If that was refused, Check waits for LoginPause, and justRefused says that it happened within StartTime.
	Check(ctx context.Context, proven bool) (justRefused bool, err error)
	// Save records the outcome of a login.
	Save(ctx context.Context, accepted bool) error
}

// A temporaryError is a failure that may pass by itself.
type temporaryError struct {
	error
	pause time.Duration // the least time until the next attempt
}

func (e *temporaryError) Unwrap() error { return e.error }

// Temporary marks err as a failure that may pass, so that the operation is repeated. err may be nil.
func Temporary(err error) error {
	if err == nil || isTemporary(err) {
		return err
	}
	return &temporaryError{error: err}
}

func isTemporary(err error) bool { return errors.As(err, new(*temporaryError)) }

// errBusy marks the refusal of a request that the BMC has not carried out, and may accept in a moment.
var errBusy = errors.New("the BMC is busy")

// A caller applies the retry policy to the requests of one Controller.
type caller struct {
	Endpoint
	answered bool // the BMC has answered something
	loggedIn bool // it has accepted the password, and has not refused it since
	refusals int  // of the password, in a row
	// mayHaveWritten is set once a change was sent that the BMC did not refuse.
	mayHaveWritten bool
}

// scaled returns one of the policy's durations.
func (c *caller) scaled(d time.Duration) time.Duration { return d / time.Duration(max(c.speedup, 1)) }

// persist repeats an operation until it succeeds, fails for good, or has taken ActionTimeout.
func (c *caller) persist(ctx context.Context, try func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, c.ActionTimeout)
	defer cancel()
	var firstFailure time.Time
	return c.repeat(ctx, try, func(int, error) bool {
		firstFailure = cmp.Or(firstFailure, time.Now())
		return c.answered || time.Since(firstFailure) < c.scaled(silenceLimit)
	})
}

// read sends a request that changes nothing. It repeats that a few times, so that an operation
// of several requests gets through a BMC that fails every other one.
func (c *caller) read(ctx context.Context, send func(context.Context) error) error {
	if c.BeforeRead != nil {
		c.BeforeRead(ctx)
	}
	return c.repeat(ctx, send, mayResend)
}

func mayResend(attempts int, err error) bool {
	return attempts < requestAttempts && !errors.Is(err, ErrUnreachable)
}

// write sends a request that changes something, if BeforeRequest still allows it. It repeats only a
// request that was not carried out. After any other failure, the operation reads the state again.
func (c *caller) write(ctx context.Context, send func(context.Context) error) error {
	return c.repeat(ctx, func(ctx context.Context) error {
		if c.BeforeRequest != nil {
			if err := c.BeforeRequest(ctx); err != nil {
				return fmt.Errorf("%w: %w", errWithdrawn, err)
			}
		}
		err := send(ctx)
		c.mayHaveWritten = c.mayHaveWritten || err == nil || errors.Is(err, ErrUnreachable)
		return err
	}, func(attempts int, err error) bool { return attempts < requestAttempts && errors.Is(err, errBusy) })
}

var errWithdrawn = errors.New("the request was withdrawn")

// repeat calls try again while its error is temporary and again, given the attempts so far, agrees. If the
// end of ctx cuts an attempt short, it returns the error of the one before, which has the real cause.
func (c *caller) repeat(ctx context.Context, try func(context.Context) error, again func(int, error) bool) error {
	var last error
	for n, pause := 1, firstPause; ; n, pause = n+1, backoff.Next(pause, firstPause, maxPause) {
		err := try(ctx)
		if err != nil && last != nil && ctx.Err() != nil {
			return last
		}
		var temporary *temporaryError
		if !errors.As(err, &temporary) || !again(n, err) {
			return err
		}
		last = err
		if ctxtime.Sleep(ctx, c.scaled(max(pause, temporary.pause))) != nil {
			return last
		}
	}
}

// notConnected describes a failure to reach the BMC's address. That is final for an address that an
// admin is confirming, because it is more likely mistyped than down.
func (c *caller) notConnected(err error) error {
	if !c.Confirmed && !c.answered {
		return unreachable(err)
	}
	return Temporary(unreachable(err))
}

// withPassword sends a request that uses the password, unless a refusal could lock the account. A
// busy BMC can refuse the right password, so one that has worked before gets a second attempt.
func (c *caller) withPassword(ctx context.Context, send func(justRefused bool) error) error {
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
	if !refused && (err != nil || c.loggedIn) {
		return err
	}
	workedBefore := c.Confirmed || c.loggedIn
	if c.loggedIn = !refused; refused {
		c.refusals++
	} else {
		c.refusals = 0
	}
	if c.Logins != nil {
		// A refusal that was not counted must not be repeated. An acceptance can be saved another time.
		if unsaved := c.Logins.Save(ctx, !refused); unsaved != nil && refused {
			return err
		}
	}
	switch {
	case !refused || !workedBefore || c.refusals >= MaxRefusedLogins:
		return err
	case c.Confirmed: // c.Logins decides whether and when
		return Temporary(err)
	}
	return &temporaryError{err, LoginPause}
}

var errRefusedAgain = fmt.Errorf("%w twice; check them, and confirm the BMC again", ErrCredentials)
