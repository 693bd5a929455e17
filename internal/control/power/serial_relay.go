package power

import (
	"context"
	"errors"
	"io"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/bmc"
	"muster.internal/internal/control/core"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/safego"
)

// The replica that streams a console's output to the operator holds the session with the BMC. The operator's
// input can reach any replica, so it passes through the database, encrypted. Output is never stored.
const (
	// serialCheckInterval is how often a session checks whether it was taken over, or its BMC was removed.
	serialCheckInterval = time.Second
	// serialKeepalive is how often an idle stream sends an empty event, and how often the
	// session's expiry time in the database is extended.
	serialKeepalive = 10 * time.Second
	// serialOpenTimeout limits how long the BMC may take to open the console. It is shorter than a
	// client's wait for a stream's first event, so that the client receives the error.
	serialOpenTimeout = 45 * time.Second
)

// serialSubject returns the notification key that wakes the goroutine which passes the operator's input
// to the console of the session with the given ID.
func serialSubject(id string) string { return "serial/" + id }

func (op Operations) OpenSerialConsole(
	ctx context.Context, machine string, r api.SerialConsoleRequest, f func(api.SerialOutput) error,
) (err error) {
	if err := core.CheckText("id", machine); err != nil {
		return err
	}
	// Storing the session ignores cancellation. Otherwise it could commit and still return an error, and the session
	// would never be closed.
	serial, err := op.OpenSerialSession(context.WithoutCancel(ctx), op.Now(), op.by, machine, r)
	if err != nil {
		return err
	}
	defer func() { op.CloseSerialSession(ctx, op.by, serial, err) }()

	// The first error that is passed to stop ends the session, and is its result.
	relay, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	openTimer := safego.After(serialOpenTimeout, func() {
		stop(serialProblem(serial, errors.New("its BMC did not answer in time; check that IPMI over LAN is enabled")))
	})
	defer openTimer.Stop()
	controller, err := op.connectBMC(relay, serial.BMC, bmcUse{})
	if err != nil {
		stop(serialProblem(serial, err))
		return context.Cause(relay)
	}
	defer controller.Close()
	console, err := activateConsole(relay, controller, serial.TookOver)
	openTimer.Stop()
	if err != nil {
		stop(serialProblem(serial, err))
		return context.Cause(relay)
	}

	// One goroutine reads the console's output, another types the input, and this one streams the output.
	output := make(chan []byte)
	keep := op.KeepSerialSession(serial.ID)
	var work sync.WaitGroup
	safego.Go(&work, func() { stop(serialProblem(serial, readSerialOutput(relay, console, output))) })
	safego.Go(&work, func() {
		stop(safego.Call(func() error { return op.relaySerialInput(relay, serial, keep, console) }))
	})
	stop(sendSerialOutput(relay, serial.ID, output, f))
	console.Close()
	work.Wait()
	return context.Cause(relay)
}

func serialProblem(serial SerialSession, err error) error {
	return api.Problemf(api.CodeConflict, "cannot use the serial console of machine %s: %s", serial.BMC.Name(), describeBMCError(err))
}

// activateConsole opens the BMC's serial console. If this session has taken the console over from
// another (tookOver), it retries until the other session notices and releases the console.
func activateConsole(ctx context.Context, c bmc.Controller, tookOver bool) (io.ReadWriteCloser, error) {
	for {
		console, err := c.Console(ctx)
		if !tookOver || !errors.Is(err, bmc.ErrConsoleInUse) {
			return console, err
		}
		if ctxtime.Sleep(ctx, serialCheckInterval/4) != nil {
			return console, err
		}
	}
}

func readSerialOutput(ctx context.Context, console io.Reader, output chan<- []byte) error {
	for {
		buf := make([]byte, 256) // a packet has at most 255 bytes
		n, err := console.Read(buf)
		if err != nil {
			return err
		}
		select {
		case output <- buf[:n]:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// sendSerialOutput passes a console's output to f until ctx ends or f fails. It sends an event without data at
// the start, which gives the client the session's ID, and whenever the console has been silent for a while.
func sendSerialOutput(ctx context.Context, id string, output <-chan []byte, f func(api.SerialOutput) error) error {
	var data []byte
	for {
		if err := f(api.SerialOutput{SessionID: id, Data: data}); err != nil {
			return err
		}
		select {
		case data = <-output:
		case <-time.After(serialKeepalive):
			data = nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// relaySerialInput writes the operator's input to console until the session must end. The function
// keep, from KeepSerialSession, extends the session's expiry time, and fails once the session must end.
func (s *Service) relaySerialInput(ctx context.Context, serial SerialSession, keep func(context.Context) error, console io.Writer) error {
	updates, unsubscribe, err := s.Watcher.Subscribe(ctx, serialSubject(serial.ID))
	if err != nil {
		return err
	}
	defer unsubscribe()
	var backlog []byte
	var typed int64 // bytes of input written to the console so far
	for {
		if err := keep(ctx); err != nil {
			return err
		}
		if err := s.checkSerialBMC(ctx, serial); err != nil {
			return err
		}
		if len(backlog) == 0 {
			if backlog, err = s.SerialInputAfter(ctx, serial.ID, typed); err != nil {
				return err
			}
		}
		if len(backlog) > 0 {
			// Write in pieces, so that a long paste does not delay the checks.
			n, err := console.Write(backlog[:min(len(backlog), 64)])
			if err != nil {
				return serialProblem(serial, err)
			}
			backlog = backlog[n:]
			typed += int64(n)
			continue
		}
		select {
		case <-updates:
		case <-s.PollTimer():
		case <-time.After(serialCheckInterval):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
