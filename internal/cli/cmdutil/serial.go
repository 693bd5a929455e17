package cmdutil

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"golang.org/x/term"

	"muster.internal/api"
	"muster.internal/internal/sys/ctxtime"
)

const (
	escapeKey = 0x1d // Ctrl-]
	// consoleLinger leaves time for the answer to piped input.
	consoleLinger = 2 * time.Second
	// resetTerminal undoes what firmware menus leave behind: colors, a hidden cursor, line
	// drawing characters and disabled wrapping.
	resetTerminal = "\x1b[0m\x1b[?25h\x1b(B\x1b[?7h"
)

var errConsoleClosed = errors.New("the operator closed the serial console")

// AttachConsole connects the terminal to the serial console of the named machine or guest, which open opens.
func (a *App) AttachConsole(ctx context.Context, f api.SerialConsoleService, name string, open func(context.Context, func(api.SerialOutput) error) error) error {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	var restore func()
	active := make(chan struct{}, 1)
	stop(open(ctx, func(out api.SerialOutput) (err error) {
		if restore == nil {
			fmt.Fprintf(a.Stderr, "Connected to the serial console of %s. Press Ctrl-] to disconnect.\n", name)
			if restore, err = makeTerminalRaw(a); err != nil {
				return fmt.Errorf("cannot put the terminal in raw mode: %w", err)
			}
			keys := make(chan []byte, 256)
			go readKeys(ctx, a.Stdin, keys, stop)
			go func() {
				err := sendKeys(ctx, f, out.SessionID, keys)
				if err == nil {
					err = awaitSilence(ctx, active)
				}
				stop(err)
			}()
		}
		if len(out.Data) > 0 {
			select {
			case active <- struct{}{}:
			default:
			}
		}
		_, err = a.Stdout.Write(out.Data)
		return err
	}))
	if restore != nil {
		restore()
	}
	if err := context.Cause(ctx); err != errConsoleClosed {
		return err
	}
	return nil
}

// makeTerminalRaw passes every key through, if standard input is a terminal.
func makeTerminalRaw(a *App) (restore func(), err error) {
	in, ok := a.Stdin.(*os.File)
	if !ok || !a.Interactive {
		return func() {}, nil
	}
	before, err := term.MakeRaw(int(in.Fd()))
	if err != nil {
		return nil, err
	}
	return func() {
		term.Restore(int(in.Fd()), before)
		if a.Terminal {
			fmt.Fprintln(a.Stdout, resetTerminal)
		}
	}, nil
}

// readKeys passes input on until it ends. It runs apart from sendKeys, so that the escape key
// works while a request hangs.
func readKeys(ctx context.Context, in io.Reader, keys chan<- []byte, stop context.CancelCauseFunc) {
	defer close(keys)
	for {
		buf := make([]byte, api.MaxSerialInput)
		n, err := in.Read(buf)
		data, _, escaped := bytes.Cut(buf[:n], []byte{escapeKey})
		if len(data) > 0 {
			select {
			case keys <- data:
			case <-ctx.Done():
				return
			}
		}
		if escaped {
			stop(errConsoleClosed)
		}
		if escaped || err != nil {
			return
		}
	}
}

func sendKeys(ctx context.Context, f api.SerialConsoleService, sessionID string, keys <-chan []byte) error {
	var offset int64
	for data := range keys {
		if err := f.SendSerialInput(ctx, sessionID, api.SerialInput{Offset: offset, Data: data}); err != nil {
			return err
		}
		offset += int64(len(data))
	}
	return nil
}

// awaitSilence returns errConsoleClosed once the machine has written nothing for consoleLinger.
func awaitSilence(ctx context.Context, active <-chan struct{}) error {
	for {
		if err := ctxtime.Sleep(ctx, consoleLinger); err != nil {
			return err
		}
		select {
		case <-active:
		default:
			return errConsoleClosed
		}
	}
}
