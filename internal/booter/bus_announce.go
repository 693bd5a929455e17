package booter

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"
	"unicode/utf8"

	"muster.internal/api"
	"muster.internal/internal/domain/backoff"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/toolout"
	"muster.internal/internal/proto/amqp"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
)

// announceLoop announces this connection's machine to the control plane whenever the machine sends
// its sysinfo (its hardware description). It also surveys the machine's disks if the control
// plane's answer asks for that.
func (c *busConn) announceLoop(ctx context.Context) {
	if !c.awaitIdentity(ctx) {
		return
	}
	for {
		surveyWanted, err := c.announce(ctx)
		announcedAt := time.Now()
		if surveyWanted { // never true after an error
			err = c.surveyDisks(ctx)
		}
		if ctx.Err() != nil {
			return
		}
		if err != nil { // no retry here: the machine resends its sysinfo within a minute
			c.bus.counts.add("bus_refused_announcements")
			c.bus.logRejection(c.source, c.uuid, c.mac, err.Error())
		}
		// Wait for a sysinfo that is worth announcing.
		for {
			select {
			case <-c.sysinfoArrived:
			case <-ctx.Done():
				return
			}
			if err != nil {
				break // after a failure, even the same sysinfo is announced again
			}
			// A starting agent sends the same sysinfo up to three times in a row. Announce it once.
			if c.hasNewSysinfo() || time.Since(announcedAt) > 30*time.Second {
				break
			}
		}
	}
}

// hasNewSysinfo reports whether the latest sysinfo differs from the one that the control plane accepted.
func (c *busConn) hasNewSysinfo() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !bytes.Equal(c.announcedSysinfo, c.sysinfo)
}

// awaitIdentity waits for the machine's sysinfo and reports whether it arrived. It
// requests the sysinfo if necessary, because a reconnecting agent does not send it.
func (c *busConn) awaitIdentity(ctx context.Context) bool {
	wait := time.NewTimer(c.bus.o.AskAfter)
	defer wait.Stop()
	end := time.Now().Add(identifyTimeout)
	for {
		select {
		case <-c.sysinfoArrived:
			return true
		case <-ctx.Done():
			return false
		case <-wait.C:
		}
		if !time.Now().Before(end) {
			reason := "connection holds a machine's queue name but sent no sysinfo"
			c.bus.counts.add("bus_refused_names")
			c.bus.logRejection(c.source, c.uuid, c.mac, reason)
			c.bus.changes.add(change{uuid: c.uuid, SessionChange: api.SessionChange{MAC: c.mac, Source: c.source.String(), Reason: reason}})
			c.close(amqp.ConnectionForced, reason)
			return false
		}
		c.requestSysinfo()
		wait.Reset(max(c.bus.o.AskAfter, 10*time.Second))
	}
}

// requestSysinfo asks the machine for its sysinfo. All such requests on a connection share one ID.
func (c *busConn) requestSysinfo() {
	c.mu.Lock()
	if c.sysinfoRequest == "" {
		c.sysinfoRequest = newNonce()
	}
	id := c.sysinfoRequest
	c.mu.Unlock()
	c.deliver(broadcastKey+id, []byte("{}")) // fails if the queue is not bound yet; the caller retries
}

// announce sends the latest sysinfo to the control plane, retrying on transient errors. It
// reports whether the control plane wants a survey of the machine's disks.
func (c *busConn) announce(ctx context.Context) (surveyWanted bool, err error) {
	err = retry(ctx, func() error {
		// SmartOS reconnects to the booter after its setup. If the control plane heard of the new
		// connection before it heard that the setup succeeded, it would cancel the setup as interrupted.
		if c.bus.hasUnreportedSuccess(c.uuid) {
			return errors.New("the result of its setup must reach the control plane first")
		}
		// First report what happened to the machine's earlier connections, so that the control plane
		// sees the events in order.
		unlock := c.bus.changes.locks.lock(c.uuid)
		defer unlock()
		if err := c.bus.flushChanges(ctx, c.uuid); err != nil {
			return err
		}
		if ctx.Err() != nil {
			// The connection has ended, and flushChanges may just have reported that. An
			// announcement now would make the control plane believe that it is open again.
			return ctx.Err()
		}
		// The latest sysinfo is about to be sent, so discard a pending signal of its arrival.
		select {
		case <-c.sysinfoArrived:
		default:
		}
		c.mu.Lock()
		a := api.Announcement{ServerUUID: c.uuid, MAC: c.mac, Session: c.session, Source: c.source.String(),
			PublicKey: c.publicKey, Booter: c.bus.o.Booter, Run: c.bus.run, Sysinfo: bytes.Clone(c.sysinfo)}
		c.mu.Unlock()
		c.bus.changes.markAnnounced(c.name, c.session)
		got, err := c.bus.o.Control.Announce(ctx, a)
		if err != nil {
			return err
		}
		c.mu.Lock()
		c.announcedSysinfo = a.Sysinfo
		c.mu.Unlock()
		c.bus.counts.add("bus_announcements")
		surveyWanted = got.Survey
		return nil
	}, func(err error) {
		c.bus.logRejection(c.source, c.uuid, c.mac, "cannot announce the machine yet: "+err.Error())
	})
	if err != nil {
		return false, fmt.Errorf("the control plane rejected the announcement: %w", err)
	}
	return surveyWanted, nil
}

// surveyDisks runs the disk survey over this connection and reports the result, or why
// there is none.
func (c *busConn) surveyDisks(ctx context.Context) error {
	survey, err := c.runSurvey(ctx)
	if err == nil {
		survey.Session = c.session
		if err = c.reportSurvey(ctx, survey); err == nil {
			c.bus.counts.add("bus_surveys")
			return nil
		}
		err = fmt.Errorf("the control plane rejected its result: %w", err)
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	c.bus.counts.add("bus_survey_failures")
	// Report the failure. An error from reportSurvey is ignored, because the caller logs why the
	// survey failed in any case.
	c.reportSurvey(ctx, api.Survey{Session: c.session, Disks: []api.Disk{}, Error: setup.CutReason(err.Error())})
	return fmt.Errorf("cannot survey disks: %w", err)
}

func (c *busConn) runSurvey(ctx context.Context) (api.Survey, error) {
	limited, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	r, err := c.runScript(limited, c.surveyScript(), nil)
	switch {
	case err == nil:
		return parseSurvey(r)
	case limited.Err() != nil:
		return api.Survey{}, fmt.Errorf("the machine did not answer within %d minutes; a failing disk can block the survey", surveyTimeout/time.Minute)
	}
	return api.Survey{}, err
}

// surveyScript returns the survey script for the operating system that the sysinfo names. Trusting
// the sysinfo is safe, because a survey changes nothing and carries no secret.
func (c *busConn) surveyScript() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	var system struct {
		Type string `json:"System Type"`
	}
	// Stock SmartOS calls itself SunOS, and its sysinfo has no public key.
	if json.Unmarshal(c.sysinfo, &system) == nil && system.Type == "SunOS" && c.publicKey == "" {
		return setup.SmartOSSurveyScript
	}
	return setup.SurveyScript
}

func (c *busConn) reportSurvey(ctx context.Context, s api.Survey) error {
	return retry(ctx, func() error { return c.bus.o.Control.Survey(ctx, c.uuid, s) }, func(err error) {
		c.bus.logRejection(c.source, c.uuid, c.mac, "cannot report the disk survey yet: "+err.Error())
	})
}

// parseSurvey decodes the list of disks in the reply to a survey script.
func parseSurvey(r busReply) (s api.Survey, err error) {
	if r.Status == "127" { // the shell's status for a missing program
		return s, fmt.Errorf("the image has no muster-host (exit status 127): %s", setup.CutReason(toolout.Cause(r.Stderr, 200)))
	}
	if r.Status != "0" {
		return s, fmt.Errorf("survey exited with status %s: %s", r.Status, setup.CutReason(toolout.Cause(r.Stderr, 200)))
	}
	if s.Warnings, err = inventory.DecodeReport([]byte(r.Stdout), "disks", &s.Disks); err != nil {
		return s, fmt.Errorf("survey output is not a list of disks: it %v", err)
	}
	if s.Disks == nil {
		s.Disks = []api.Disk{}
	}
	return s, nil
}

// retry repeats call until it succeeds or fails permanently, with jittered exponential
// backoff of up to about 30 seconds. It passes each transient error to onError.
func retry(ctx context.Context, call func() error, onError func(error)) error {
	for n := 0; ; n++ {
		err := call()
		if err == nil {
			return nil
		}
		if ctx.Err() != nil || !isTransient(err) {
			return err
		}
		onError(err)
		if ctxtime.Sleep(ctx, retryDelay(n)) != nil {
			return ctx.Err()
		}
	}
}

// retryDelay returns a random delay before a retry. Its upper bound starts at about one second, and
// doubles with n, the number of earlier retries, up to about 30 seconds.
func retryDelay(n int) time.Duration {
	bound := backoff.Delay(time.Second, 30*time.Second, n)
	return bound/10 + rand.N(bound) // the first term keeps the delay from being near zero
}

// isTransient reports whether a retry may succeed. Only a 4xx response from the control
// plane, other than rate limiting, is permanent.
func isTransient(err error) bool {
	var p *api.Problem
	if !errors.As(err, &p) {
		return true
	}
	return p.Status < 400 || p.Status >= 500 || p.Code == api.CodeTooMany
}

// tail returns at most the last n bytes of s, without splitting a character.
func tail(s string, n int) string {
	if len(s) <= n {
		return s
	}
	s = s[len(s)-n:]
	for i := range min(utf8.UTFMax, len(s)) {
		if utf8.RuneStart(s[i]) {
			return s[i:]
		}
	}
	return s
}
