package host

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/sys/ctxtime"
)

const (
	booterTimeout  = 10 * time.Second
	maxSSHKeysSize = 1 << 20
	// forwardingWait covers a switch port that runs the spanning tree protocol. It has a carrier, but drops
	// all traffic for up to 50 seconds after Linux has reset the NIC.
	forwardingWait = time.Minute
)

// A booterReply is the booter's response to a request for the boot policy's SSH keys.
type booterReply struct {
	keys []byte    // in the format of authorized_keys
	sent time.Time // this machine's clock when it sent the request
	date time.Time // the booter's clock when it answered, in whole seconds
}

// askBooter fetches the SSH keys and the time from the booter.
func askBooter(ctx context.Context, args agent.Args) (booterReply, error) {
	ctx, cancel := context.WithTimeout(ctx, booterTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, args.Keys, nil)
	if err != nil {
		return booterReply{}, err
	}
	req.Close = true // an idle connection would count against the booter's connection limit
	r := booterReply{sent: time.Now()}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return booterReply{}, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return booterReply{}, fmt.Errorf("the booter returned %s", resp.Status)
	}
	if r.date, err = http.ParseTime(resp.Header.Get("Date")); err != nil {
		return booterReply{}, fmt.Errorf("the booter's response has no valid date: %w", err)
	}
	if r.keys, err = io.ReadAll(io.LimitReader(resp.Body, maxSSHKeysSize)); err != nil {
		return booterReply{}, err
	}
	return r, nil
}

// awaitBooter calls ask until the booter is reached, for up to forwardingWait. A machine that has booted
// from its disks asks only once, because it must start without a booter.
func awaitBooter(ctx context.Context, args agent.Args, ask func(context.Context, agent.Args) (booterReply, error)) (booterReply, error) {
	deadline := time.Now().Add(forwardingWait)
	for {
		r, err := ask(ctx, args)
		var socketErr *net.OpError
		isUnreachable := errors.As(err, &socketErr) || errors.Is(err, context.DeadlineExceeded)
		mayRetry := !args.Local && time.Now().Before(deadline)
		if !isUnreachable || !mayRetry {
			return r, err
		}
		if err := ctxtime.Sleep(ctx, time.Second); err != nil {
			return booterReply{}, err
		}
	}
}

// bootClockStep returns how far to move this machine's clock, given its current reading and the
// machine's uptime. It compares the clock with the booter's reply r.
// If r is zero, it falls back to the time on the kernel command line, which is less exact because
// loading the kernel may have taken long.
func bootClockStep(now time.Time, uptime time.Duration, args agent.Args, r booterReply) time.Duration {
	if r.date.IsZero() && args.Local {
		return 0
	}
	if r.date.IsZero() {
		return agent.ClockStep(now, args.Time.Add(uptime), agent.MaxLoaderTime)
	}
	// The booter's date is uncertain by the time since the request, plus a second because it has no
	// fraction.
	return agent.ClockStep(now, r.date, now.Sub(r.sent)+time.Second)
}

// syncWithBooter corrects the clock and installs the boot policy's SSH keys. It fails only
// if it cannot set the clock.
func (e *env) syncWithBooter(ctx context.Context, args agent.Args) error {
	m := e.linuxMachine()
	r, err := awaitBooter(ctx, args, askBooter)
	if err == nil {
		err = m.SetSSHKeys(r.keys)
	}
	if err != nil {
		e.logf("continuing without the boot policy's SSH keys: %v", err)
	}
	step := bootClockStep(time.Now(), uptime(), args, r)
	if step == 0 {
		return nil
	}
	e.logf("the clock is wrong; moving it by %s to match the booter", step.Round(time.Second))
	return m.SetClock(time.Now().Add(step))
}
