package bmc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/sys/ctxtime"
)

// A driver speaks one protocol. Its methods that change something check the machine's
// identity first.
type driver interface {
	info() Info
	power(ctx context.Context) (api.PowerState, error)
	requestPower(ctx context.Context, r powerRequest) error
	clock(ctx context.Context) time.Time
	requestNextBoot(ctx context.Context, device api.BootDevice) (readBack, error)
	requestIdentify(ctx context.Context, on bool) (readBack, error)
	console(ctx context.Context) (io.ReadWriteCloser, error)
	close(ctx context.Context) error
}

// A powerRequest names a change of the power state, as in "cannot shut down".
type powerRequest string

const (
	powerOn  powerRequest = "power on"
	powerOff powerRequest = "power off"
	shutDown powerRequest = "shut down"
)

// A readBack returns nil if a request has had its effect, and otherwise an error that
// describes the current state.
type readBack func(context.Context) error

// errBusy marks a refusal that a BMC gives for a while, such as just after a power change.
var errBusy = errors.New("the BMC is busy")

const (
	firstPollInterval = 50 * time.Millisecond
	maxPollInterval   = 2 * time.Second
	logoutTimeout     = 5 * time.Second
)

// controller adds to a driver the rules that hold for both protocols.
type controller struct {
	endpoint Endpoint
	driver   driver
	closed   bool
}

func (c *controller) Info() Info { return c.driver.info() }

func (c *controller) Power(ctx context.Context) (api.PowerState, error) {
	state, err := c.driver.power(ctx)
	if err != nil {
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
		if err == nil && state != want {
			err = fmt.Errorf("the power is still %s", state)
		}
		return err
	}
	return c.act(ctx, string(r), func(ctx context.Context) (readBack, error) {
		// Some BMCs refuse a request for the state that they are in.
		if err := reached(ctx); err == nil {
			return nil, nil
		} else if isFinal(err) || errors.Is(err, ErrUnreachable) {
			return nil, err
		}
		err := c.driver.requestPower(ctx, r)
		if err != nil && !isFinal(err) && reached(ctx) == nil {
			return nil, nil // only the answer was lost
		}
		return reached, err
	})
}

func (c *controller) SetNextBoot(ctx context.Context, device api.BootDevice) error {
	if !slices.Contains(api.BootDevices, device) {
		return api.OneOf("boot device", device, api.BootDevices)
	}
	return c.act(ctx, "set the next boot device to "+string(device), func(ctx context.Context) (readBack, error) {
		return c.driver.requestNextBoot(ctx, device)
	})
}

func (c *controller) SetIdentify(ctx context.Context, on bool) error {
	return c.act(ctx, "switch the identify light", func(ctx context.Context) (readBack, error) {
		return c.driver.requestIdentify(ctx, on)
	})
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

// logOut has a deadline of its own, because a BMC has few sessions and the caller's
// context has often ended.
func logOut(d driver) error {
	ctx, cancel := context.WithTimeout(context.Background(), logoutTimeout)
	defer cancel()
	return d.close(ctx)
}

// act sends a request, repeating it while the BMC is busy, and waits for its effect. A
// request that returns no readBack needs no wait.
func (c *controller) act(ctx context.Context, operation string, request func(context.Context) (readBack, error)) error {
	ctx, cancel := context.WithTimeout(ctx, c.endpoint.ActionTimeout)
	defer cancel()
	var check readBack
	err := poll(ctx, func(ctx context.Context) (err error) {
		if before := c.endpoint.BeforeRequest; before != nil {
			if err := before(ctx); err != nil {
				return err
			}
		}
		check, err = request(ctx)
		return err
	}, func(err error) bool { return errors.Is(err, errBusy) })
	if err != nil || check == nil {
		return c.wrapError(operation, err)
	}
	// A BMC may stop answering for a moment while the power changes.
	if err = poll(ctx, check, func(err error) bool { return !isFinal(err) }); err != nil && !isFinal(err) {
		err = fmt.Errorf("%w: %w; check the machine, and reset the BMC if this persists", ErrNoEffect, err)
	}
	return c.wrapError(operation, err)
}

// poll calls try until it succeeds, fails with an error that retry rejects, or ctx ends.
// It prefers the error of the last attempt that the end of ctx did not cut short.
func poll(ctx context.Context, try func(context.Context) error, retry func(error) bool) error {
	var last error
	for wait := firstPollInterval; ; wait = backoff.Next(wait, firstPollInterval, maxPollInterval) {
		err := try(ctx)
		if err != nil && last != nil && ctx.Err() != nil {
			return last
		}
		if err == nil || !retry(err) {
			return err
		}
		last = err
		if ctxtime.Sleep(ctx, wait) != nil {
			return last
		}
	}
}

// isFinal reports whether repeating a request is useless, or could lock the account.
func isFinal(err error) bool {
	return errors.Is(err, ErrWrongMachine) || errors.Is(err, ErrCertificate) || errors.Is(err, ErrCredentials)
}

// quotedText matches the BMC's own text in an error, which is always formatted with %q.
var quotedText = regexp.MustCompile(`"(\\.|[^"\\])*"`)

// wrapError adds the operation and the BMC's address to err, and redacts the password from
// text that the BMC sent. It leaves muster's own text alone: redacting a common word there
// would reveal that the word is the password.
func (c *controller) wrapError(operation string, err error) error {
	if err == nil {
		return nil
	}
	cause := err.Error()
	if password := c.endpoint.Password; password != "" {
		escaped := strconv.Quote(password)
		cause = quotedText.ReplaceAllStringFunc(cause, func(text string) string {
			return strings.ReplaceAll(text, escaped[1:len(escaped)-1], "[redacted]")
		})
	}
	// An invalid address may be a URL with a password in it.
	address := c.endpoint.Address
	if _, _, invalid := api.SplitBMCAddress(address); invalid != nil {
		address = "(invalid address)"
	}
	return &operationError{fmt.Sprintf("BMC %s: cannot %s: %s", address, operation, cause), err}
}

// An operationError matches its cause in errors.Is, but does not reveal the cause's text.
type operationError struct {
	text  string
	cause error
}

func (e *operationError) Error() string { return e.text }

func (e *operationError) Is(target error) bool { return errors.Is(e.cause, target) }
