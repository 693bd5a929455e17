package bmc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
)

// A driver talks to a BMC by either Redfish or IPMI. Its methods that change something check the machine's
// identity first. A driver sends every request through retrier.read or retrier.write.
type driver interface {
	info() Info
	power(ctx context.Context) (api.PowerState, error)
	requestPower(ctx context.Context, r powerRequest) error
	clock(ctx context.Context) time.Time
	requestNextBoot(ctx context.Context, device api.BootDevice) (readBack, error)
	requestIdentify(ctx context.Context, on bool) (readBack, error)
	checkHealth(ctx context.Context, h *healthCheck)
	eventLog(ctx context.Context) (api.LogBatch, error)
	inventory(ctx context.Context) Inventory
	console(ctx context.Context) (io.ReadWriteCloser, error)
	close(ctx context.Context) error
}

// A powerRequest is a change of the power state. Its value is the verb in errors such as "cannot shut down".
type powerRequest string

const (
	powerOn  powerRequest = "power on"
	powerOff powerRequest = "power off"
	shutDown powerRequest = "shut down"
)

// A readBack returns nil if a request has had its effect, and a mismatch if it has not.
type readBack func(context.Context) error

// A mismatch is the error for a state that was read successfully, but differs from the requested state.
type mismatch string

func (m mismatch) Error() string { return string(m) }

func mismatchf(format string, args ...any) error { return mismatch(fmt.Sprintf(format, args...)) }

const logoutTimeout = 5 * time.Second

// controller implements Controller on top of a driver. It adds what Redfish and IPMI have in common:
// retries, reading back the effect of a request, and removing the password from errors.
type controller struct {
	*retrier
	driver driver
	closed bool
}

func (c *controller) Info() Info { return c.driver.info() }

func (c *controller) Power(ctx context.Context) (state api.PowerState, err error) {
	if err := c.retryOperation(ctx, func(ctx context.Context) (err error) {
		state, err = c.driver.power(ctx)
		return err
	}); err != nil {
		return api.PowerUnknown, c.wrapError("read the power state", err)
	}
	return state, nil
}

func (c *controller) SetPower(ctx context.Context, want api.PowerState) error {
	switch want {
	case api.PowerOn:
		return c.changePower(ctx, powerOn, want)
	case api.PowerOff:
		return c.changePower(ctx, powerOff, want)
	}
	return fmt.Errorf("cannot set the power to %q: use on or off", want)
}

func (c *controller) Shutdown(ctx context.Context) error {
	return c.changePower(ctx, shutDown, api.PowerOff)
}

func (c *controller) Clock(ctx context.Context) time.Time { return c.driver.clock(ctx) }

func (c *controller) changePower(ctx context.Context, r powerRequest, want api.PowerState) error {
	reached := func(ctx context.Context) error {
		state, err := c.driver.power(ctx)
		if err != nil {
			return err
		}
		if state != want {
			return mismatchf("the power is still %s", state)
		}
		return nil
	}
	return c.wrapError(string(r), c.reachGoal(ctx, goal{
		reached: reached,
		request: func(ctx context.Context) (readBack, error) { return reached, c.driver.requestPower(ctx, r) },
		// A shutdown presses the power button, so a second one could start a machine that has just stopped.
		sendOnce: r == shutDown,
	}))
}

func (c *controller) SetNextBoot(ctx context.Context, device api.BootDevice) error {
	if !slices.Contains(api.BootDevices, device) {
		return api.OneOf("boot device", device, api.BootDevices)
	}
	return c.wrapError("set the next boot device to "+string(device), c.reachGoal(ctx, goal{
		request: func(ctx context.Context) (readBack, error) { return c.driver.requestNextBoot(ctx, device) },
	}))
}

func (c *controller) SetIdentify(ctx context.Context, on bool) error {
	return c.wrapError("switch the identify light", c.reachGoal(ctx, goal{
		request: func(ctx context.Context) (readBack, error) { return c.driver.requestIdentify(ctx, on) },
	}))
}

func (c *controller) Console(ctx context.Context) (io.ReadWriteCloser, error) {
	console, err := c.driver.console(ctx)
	return console, c.wrapError("open the serial console", err)
}

func (c *controller) Close() error {
	if c.closed {
		return nil
	}
	c.closed = true
	return c.wrapError("log out", logOut(c.driver))
}

// logOut ends the driver's session, which matters because a BMC allows only a few sessions. It uses a
// context of its own, because the caller's context has often ended by now.
func logOut(d driver) error {
	ctx, cancel := context.WithTimeout(context.Background(), logoutTimeout)
	defer cancel()
	return d.close(ctx)
}

// A goal is the state that an action must bring about.
type goal struct {
	// reached checks whether the state has been reached. If set, it is also called before the first
	// request, because some BMCs refuse a request for the state that they are already in.
	reached readBack
	// request asks the BMC for the state, and returns a function that checks whether it was reached.
	request func(context.Context) (readBack, error)
	// sendOnce is set if a request that was accepted must not be repeated.
	sendOnce bool
}

// reachGoal sends the goal's request until its effect is read back. Retries are needed because a BMC
// may refuse the request for a while, fail to answer, or accept the request and do nothing.
func (c *controller) reachGoal(ctx context.Context, g goal) error {
	var acceptedAt time.Time // zero until the BMC has accepted the request
	var withdrawn error      // set once BeforeRequest has canceled an action whose request may have been sent
	c.mayHaveWritten = false
	err := c.retryOperation(ctx, func(ctx context.Context) error {
		for {
			if g.reached != nil {
				err := g.reached(ctx)
				if !errors.As(err, new(mismatch)) {
					return err // the goal is reached, or the state could not be read
				}
				if withdrawn != nil {
					return Temporary(withdrawn)
				}
				if !acceptedAt.IsZero() && (g.sendOnce || time.Since(acceptedAt) < c.scaled(resendInterval)) {
					return Temporary(err) // wait for the accepted request to take effect
				}
			}

			reached, err := g.request(ctx)
			isCanceled := errors.Is(err, errWithdrawn) && !isTemporary(err)
			switch {
			case err == nil:
				g.reached, acceptedAt = reached, time.Now()
			case isCanceled && c.mayHaveWritten && g.reached != nil:
				// An earlier attempt may still take effect, and would then undo the caller's next action.
				// So keep reading the state, but send no more requests.
				withdrawn = err
				return Temporary(err)
			case isRefusal(err) && !acceptedAt.IsZero(): // the BMC may still be working on the first request
				acceptedAt = time.Now()
				return Temporary(err)
			case isRefusal(err) && g.reached != nil && g.reached(ctx) == nil:
				return nil // the machine has reached the state since it was last read
			default:
				return err
			}
		}
	})

	wasAccepted := !acceptedAt.IsZero() && withdrawn == nil
	switch {
	case err == nil:
	case wasAccepted && isTemporary(err):
		return fmt.Errorf("%w: %w; check the machine, and reset the BMC if this persists", ErrNoEffect, err)
	case c.mayHaveWritten:
		return fmt.Errorf("%w; the request was sent, and may have been carried out", err)
	}
	return err
}

// quotedText matches the BMC's own text in an error, which is always formatted with %q.
var quotedText = regexp.MustCompile(`"(\\.|[^"\\])*"`)

// redact removes the password from text that the BMC sent. It leaves muster's own text alone:
// redacting a common word there would reveal that the word is the password.
func (c *controller) redact(text string) string {
	if c.Password == "" {
		return text
	}
	quoted := strconv.Quote(c.Password)
	escaped := quoted[1 : len(quoted)-1] // the password as %q writes it, without the quotes
	r := strings.NewReplacer(escaped, "[redacted]", url.QueryEscape(c.Password), "[redacted]")
	return quotedText.ReplaceAllStringFunc(text, r.Replace)
}

// wrapError adds the operation and the BMC's address to err, and removes the password from its text.
func (c *controller) wrapError(operation string, err error) error {
	if err == nil {
		return nil
	}
	// An invalid address may be a URL with a password in it.
	address := c.Address
	if _, _, invalid := api.SplitBMCAddress(address); invalid != nil {
		address = "(invalid address)"
	}
	return &operationError{fmt.Sprintf("BMC %s: cannot %s: %s", address, operation, c.redact(err.Error())), err}
}

// An operationError matches its cause in errors.Is, but does not reveal the cause's text.
type operationError struct {
	text  string
	cause error
}

func (e *operationError) Error() string { return e.text }

func (e *operationError) Is(target error) bool { return errors.Is(e.cause, target) }
