package systemd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
)

// runJob runs one systemd job on a unit and waits for the result. The argument verb is "start", "stop",
// "restart" or "reload", and busMethod is the matching method of s.bus. After any job but a stop, runJob
// returns an error unless the unit is running.
func (s *Driver) runJob(name, verb string, busMethod func(context.Context, string, string, chan<- string) (int, error)) error {
	ctx, cancel := context.WithTimeout(cmp.Or(s.ctx, context.Background()), jobTimeout)
	defer cancel()
	if verb == "start" || verb == "restart" {
		// Reset the unit's count of failures. They count toward its start limit, so systemd could otherwise
		// refuse to start even a corrected unit. The reset fails if the unit is not loaded, but such a unit
		// has no count.
		_ = s.bus.ResetFailedUnitContext(ctx, name)
	}
	ended := make(chan string, 1)
	if _, err := busMethod(ctx, name, "replace", ended); err != nil {
		return fmt.Errorf("systemd cannot %s %s: %w", verb, name, err)
	}
	result := ""
	select {
	case result = <-ended:
	case <-ctx.Done():
		return s.unfinishedJobError(ctx, name, verb)
	}
	if verb == "stop" && result == "done" {
		return nil
	}
	u, err := s.awaitSettled(name, result)
	switch {
	case err != nil:
		return err
	case u == nil:
		return fmt.Errorf("%s disappeared after its %s", name, verb)
	case result == "done" && u.isRunning():
		return nil
	case result == "dependency":
		cause := describeRequirements(findFailedRequirements(ctx, s.bus, name))
		return fmt.Errorf("%s: the %s failed because %s; the unit is now %s (%s)", name, verb, cause, u.active, u.sub)
	}
	return u.jobError(name, verb, result)
}

// unfinishedJobError explains why runJob has stopped waiting for a job. ctx is the wait's context.
func (s *Driver) unfinishedJobError(ctx context.Context, name, verb string) error {
	if errors.Is(ctx.Err(), context.Canceled) {
		return fmt.Errorf("%s: the agent no longer waits for its %s", name, verb)
	}
	if u, _ := s.readUnit(name); u != nil && u.isStarting() {
		return fmt.Errorf("%s is still starting, since %s; if its program is meant to keep running, set Type=simple. See systemctl status %[1]s",
			name, u.enteredAt.UTC().Format(time.RFC3339))
	}
	return fmt.Errorf("%s: the %s job did not finish within %v; see systemctl list-jobs", name, verb, jobTimeout)
}

// isStarting reports whether the commands that start a service are running.
func (u *unit) isStarting() bool {
	return u.active == "activating" && strings.HasPrefix(u.sub, "start")
}

// isStartOutdated reports whether u is starting, and its unit file, a drop-in, or a file in its restart_on or
// reload_on has changed since it began.
func (s *Driver) isStartOutdated(u *unit) bool {
	if !u.isStarting() {
		return false
	}
	files := slices.Clone(u.files)
	if r := s.declarationOf(u); r != nil {
		for _, ref := range r.Triggers() {
			if ref.Kind() == resource.KindFile {
				files = append(files, ref.Key())
			}
		}
	}
	return slices.ContainsFunc(files, func(file string) bool {
		// Generated units are written anew at each reload, so their times mean nothing.
		if strings.HasPrefix(file, "/run/systemd/generator") {
			return false
		}
		var st unix.Stat_t
		return unix.Stat(file, &st) == nil && time.Unix(st.Ctim.Unix()).After(u.enteredAt)
	})
}

// awaitSettled returns the state of a unit after a job with the given result, or nil if the unit is gone.
// A service of type simple, exec or idle does not tell systemd when it is ready, so awaitSettled first
// watches such a unit for startWatchTime, or until the unit stops running.
func (s *Driver) awaitSettled(name, result string) (u *unit, err error) {
	for until := time.Now().Add(startWatchTime); ; time.Sleep(startWatchTime / 10) {
		u, err = s.readUnit(name)
		if err != nil {
			return nil, err
		}
		isUp := result == "done" && u != nil && u.isRunning()
		if !isUp || time.Now().After(until) {
			return u, nil
		}
		if !slices.Contains([]string{"simple", "exec", "idle"}, u.serviceType) {
			return u, nil // the service has signaled readiness itself
		}
	}
}

// resultReasons explains systemd's service results.
var resultReasons = map[string]string{
	"exit-code":       "its program failed",
	"signal":          "its program was killed by a signal",
	"core-dump":       "its program crashed",
	"timeout":         "it timed out",
	"watchdog":        "it stopped answering its watchdog",
	"oom-kill":        "the machine ran out of memory",
	"start-limit-hit": "it failed too often in a short time",
	"resources":       "systemd could not set up its resources",
	"protocol":        "it did not signal readiness",
	"condition":       "a condition in its unit file is not met",
}

// failure explains why a unit stopped running.
func (u *unit) failure() string {
	reason := cmp.Or(resultReasons[u.result], "its program exited")
	switch {
	case u.lostDaemon:
		return lostDaemonReason
	case u.exitCode == exitedCode && u.exitStatus != 0:
		return fmt.Sprintf("%s (exit status %d)", reason, u.exitStatus)
	case u.exitCode > exitedCode:
		return fmt.Sprintf("%s (signal %d, %s)", reason, u.exitStatus, unix.SignalName(unix.Signal(u.exitStatus)))
	}
	return reason
}

// jobError explains why a unit is not in the expected state after a job. verb names the job, such as
// "start", and result is what systemd has reported for the job.
func (u *unit) jobError(name, verb, result string) error {
	b := &strings.Builder{}
	fmt.Fprintf(b, "%s: the %s", name, verb)
	switch {
	case result == "skipped":
		b.WriteString(" was skipped: a condition in its unit file is not met")
	case result == "done" && u.active == "inactive" && u.unmet != "":
		fmt.Fprintf(b, " was skipped because %s is not met on this machine", u.unmet)
	case result == "done" && u.active == "inactive" && u.serviceType == "oneshot":
		b.WriteString(" succeeded, but the unit never stays running (Type=oneshot without RemainAfterExit); declare \"running\": false, or declare its timer")
	case result == "done" && u.active == "inactive":
		b.WriteString(" succeeded, but then its program exited")
	case result == "canceled":
		b.WriteString(" was canceled by another process")
	default:
		b.WriteString(" failed")
		if !u.isRunning() {
			b.WriteString(": " + u.failure())
		}
	}
	if u.active != "failed" { // that state would only repeat the message
		fmt.Fprintf(b, "; the unit is now %s (%s)", u.active, u.sub)
	}
	b.WriteString(". See journalctl -u " + name)
	return errors.New(b.String())
}
