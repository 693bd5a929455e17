package agent

import (
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
)

const (
	// RegisterTimeout is how long a machine waits for its approval code to be approved.
	RegisterTimeout      = time.Hour
	registerPollTimeout  = 30 * time.Second // duration of one long poll
	registerPollInterval = time.Second      // delay between polls
	registerRetryDelay   = 5 * time.Second  // delay after a transient error
)

// A RegisterClient provides the operations that a machine needs to enroll by approval code.
type RegisterClient interface {
	Register() (api.RegisterReply, error)
	Status(pollToken string, wait time.Duration) (api.RegisterStatus, error)
	// Ready returns an error if the agent's API key could not be stored. It is called
	// before requesting the key, which is delivered only once.
	Ready() error
	Store(apiKey string) error
	ShowCode(code string)
	HideCode()
	Log(text string)
	Elapsed() time.Duration // time since the machine asked for an approval code
	// Pause sleeps for d. It returns an error if the program is asked to stop.
	Pause(d time.Duration) error
}

// ErrNotApproved means that the approval code was not approved in time.
var ErrNotApproved = errors.New("the approval code was not approved within an hour; register again to get a new code")

// Register registers this machine, displays its approval code, and waits for an operator to
// approve that code. It always hides the code before returning.
func Register(c RegisterClient) error {
	if err := c.Ready(); err != nil {
		return fmt.Errorf("not requesting a credential because it could not be stored: %w", err)
	}
	var reply api.RegisterReply
	err := retryTransient(c, func() (err error) {
		reply, err = c.Register()
		return err
	})
	if err != nil {
		return fmt.Errorf("registering: %w", err)
	}
	defer c.HideCode()
	if reply.ApprovalCode != "" {
		c.ShowCode(reply.ApprovalCode)
	}
	for {
		remaining := RegisterTimeout - c.Elapsed()
		if remaining <= 0 {
			return ErrNotApproved
		}
		var status api.RegisterStatus
		err := retryTransient(c, func() (err error) {
			status, err = c.Status(reply.PollToken, min(registerPollTimeout, remaining))
			return err
		})
		if err != nil {
			return fmt.Errorf("polling for approval: %w", err)
		}
		switch {
		case status.APIKey != "":
			if err := c.Store(status.APIKey); err != nil {
				return fmt.Errorf("cannot store the key, which is delivered only once; "+
					"ask an operator to disable this registration, then register again: %w", err)
			}
			return nil
		case status.Delivered:
			return errors.New("the key for this approval was already delivered and has been lost; " +
				"ask an operator to disable this registration, then register again")
		case status.State == api.Disabled:
			return errors.New("an operator disabled this registration; register again if that was a mistake")
		}
		if err := c.Pause(registerPollInterval); err != nil {
			return err
		}
	}
}

// retryTransient retries fn after transient errors until RegisterTimeout expires.
func retryTransient(c RegisterClient, fn func() error) error {
	logged := false
	for {
		err := fn()
		if err == nil {
			return nil
		}
		delay, transient := retryDelay(err)
		if !transient {
			return err
		}
		if c.Elapsed()+delay >= RegisterTimeout {
			return fmt.Errorf("the control plane did not respond: %w", err)
		}
		if !logged {
			c.Log(fmt.Sprintf("the control plane is not responding, retrying: %v", err))
			logged = true
		}
		if err := c.Pause(delay); err != nil {
			return err
		}
	}
}

// retryDelay returns how long to wait before retrying, and whether err is transient.
func retryDelay(err error) (time.Duration, bool) {
	var p *api.Problem
	if !errors.As(err, &p) {
		return registerRetryDelay, true // no response
	}
	switch p.Code {
	case api.CodeUnavailable, api.CodeInternal, api.CodeTooMany:
		const maxRetryAfterSeconds = 600
		return max(registerRetryDelay, time.Duration(min(p.RetryAfter, maxRetryAfterSeconds))*time.Second), true
	}
	return 0, false
}
