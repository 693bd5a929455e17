package agent

import (
	"errors"
	"fmt"
	"time"

	"muster.internal/api"
)

const (
	// ClaimTimeout is how long a machine waits for its claim code to be approved.
	ClaimFor  = time.Hour
	claimWait = 30 * time.Second // duration of one long poll
	claimRest = time.Second      // delay between polls
	claimSore = 5 * time.Second  // delay after a transient error
)

// A ClaimClient provides the operations that a machine needs to enroll by claim code.
type Door interface {
	Register() (api.RegisterReply, error)
	Status(pollToken string, wait time.Duration) (api.RegisterStatus, error)
	// Ready returns an error if a key could not be stored. It is called before
	// requesting the key, which is delivered only once.
	Ready() error
	Store(apiKey string) error
	ShowCode(code string)
	HideCode()
	Say(text string)
	Elapsed() time.Duration // time since the claim began
	// Pause sleeps for d. It returns an error if the program is asked to stop.
	Pause(d time.Duration) error
}

// ErrNotApproved means that the claim code was not approved in time.
var ErrNotApproved = errors.New("the claim code was not approved within an hour; register again to get a new code")

// Claim registers this machine and waits for an operator to approve its claim code. It
// always hides the code before returning.
func Claim(d Door) error {
	if err := d.Ready(); err != nil {
		return fmt.Errorf("not requesting a credential because it could not be stored: %w", err)
	}
	var reply api.RegisterReply
	err := insist(d, func() (err error) { reply, err = d.Register(); return err })
	if err != nil {
		return fmt.Errorf("registering: %w", err)
	}
	defer d.HideCode()
	if reply.ClaimCode != "" {
		d.ShowCode(reply.ClaimCode)
	}
	for {
		left := ClaimFor - d.Elapsed()
		if left <= 0 {
			return ErrNotApproved
		}
		var s api.RegisterStatus
		err := insist(d, func() (err error) { s, err = d.Status(reply.PollToken, min(claimWait, left)); return err })
		if err != nil {
			return fmt.Errorf("polling for approval: %w", err)
		}
		switch {
		case s.APIKey != "":
			if err := d.Store(s.APIKey); err != nil {
				return fmt.Errorf("cannot store the key, which is delivered only once; ask an operator to disable this registration, then register again: %w", err)
			}
			return nil
		case s.Delivered:
			return errors.New("the key for this approval was already delivered and has been lost; ask an operator to disable this registration, then register again")
		case s.State == api.Disabled:
			return errors.New("an operator disabled this registration; register again if that was a mistake")
		}
		if err := d.Pause(claimRest); err != nil {
			return err
		}
	}
}

// retryTransient retries fn after transient errors until ClaimTimeout expires.
func insist(d Door, ask func() error) error {
	said := false
	for {
		err := ask()
		if err == nil {
			return nil
		}
		rest, passes := passing(err)
		if !passes {
			return err
		}
		if d.Elapsed()+rest >= ClaimFor {
			return fmt.Errorf("the control plane did not respond: %w", err)
		}
		if !said {
			d.Say(fmt.Sprintf("the control plane is not responding, retrying: %v", err))
			said = true
		}
		if err := d.Pause(rest); err != nil {
			return err
		}
	}
}

// retryDelay returns how long to wait before retrying, and whether err is transient.
func passing(err error) (time.Duration, bool) {
	var p *api.Problem
	if !errors.As(err, &p) {
		return claimSore, true // no response
	}
	switch p.Code {
	case api.CodeUnavailable, api.CodeInternal, api.CodeTooMany:
		return max(claimSore, time.Duration(min(p.RetryAfter, 600))*time.Second), true
	}
	return 0, false
}
