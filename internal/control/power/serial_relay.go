package power

import (
	"cmp"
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

// The replica that the operator's stream reaches holds the session with the BMC. Input can
// reach any replica, so it passes through the database, sealed. Output is never stored.
const (
	serialCheckInterval = time.Second      // for a takeover, or a BMC that was removed
	serialKeepalive     = 10 * time.Second // of the stream and of the lease
	// serialOpenTimeout is below the time for which a client waits for a stream's first event.
	serialOpenTimeout = 45 * time.Second
)

// serialSubject is the key under which a session's relay is woken.
func serialSubject(id string) string { return "serial/" + id }

func (op Operations) OpenSerialConsole(ctx context.Context, machine string, r api.SerialConsoleRequest, f func(api.SerialOutput) error) (err error) {
	if err := core.CheckText("id", machine); err != nil {
		return err
	}
	// If the client left during the commit, nobody would close the session.
	serial, err := op.OpenSerialSession(context.WithoutCancel(ctx), op.Now(), op.by, machine, r)
	if err != nil {
		return err
	}
	defer func() { op.CloseSerialSession(ctx, op.by, serial, err) }()
	relay, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	slow := safego.After(serialOpenTimeout, func() {
		stop(serialProblem(serial, errors.New("its BMC did not answer in time; check that IPMI over LAN is enabled")))
	})
	defer slow.Stop()
	controller, err := op.connectBMC(relay, serial.BMC, bmcUse{})
	var console io.ReadWriteCloser
	if err == nil {
		defer controller.Close()
		console, err = activateConsole(relay, controller, serial.TookOver)
	}
	slow.Stop()
	if err != nil {
		stop(serialProblem(serial, err))
		return context.Cause(relay)
	}
	output, keep := make(chan []byte), op.KeepSerialSession(serial.ID)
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

// activateConsole opens the console. After a takeover, it waits for the other session to
// notice and release it.
func activateConsole(ctx context.Context, c bmc.Controller, tookOver bool) (io.ReadWriteCloser, error) {
	for {
		console, err := c.Console(ctx)
		if !tookOver || !errors.Is(err, bmc.ErrConsoleInUse) || ctxtime.Sleep(ctx, serialCheckInterval/4) != nil {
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

func sendSerialOutput(ctx context.Context, id string, output <-chan []byte, f func(api.SerialOutput) error) error {
	for data := []byte(nil); ; {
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

// relaySerialInput types a session's input until the session must end.
func (s *Service) relaySerialInput(ctx context.Context, serial SerialSession, keep func(context.Context) error, console io.Writer) error {
	updates, leave, err := s.Watcher.Subscribe(ctx, serialSubject(serial.ID))
	if err != nil {
		return err
	}
	defer leave()
	var backlog []byte
	for typed := int64(0); ; {
		if err := cmp.Or(keep(ctx), s.checkSerialBMC(ctx, serial)); err != nil {
			return err
		}
		if len(backlog) == 0 {
			if backlog, err = s.SerialInputAfter(ctx, serial.ID, typed); err != nil {
				return err
			}
		}
		if len(backlog) > 0 {
			// In pieces, so that a long paste does not delay the checks.
			n, err := console.Write(backlog[:min(len(backlog), 64)])
			if err != nil {
				return serialProblem(serial, err)
			}
			backlog, typed = backlog[n:], typed+int64(n)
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
