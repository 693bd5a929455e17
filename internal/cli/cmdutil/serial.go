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
	// consoleLinger is how long the console must be silent before the CLI disconnects after its input
	// has ended. That leaves the machine time to answer piped input.
	consoleLinger = 2 * time.Second
	// resetTerminal undoes what firmware menus leave behind: colors, a hidden cursor, line
	// drawing characters and disabled wrapping.
	resetTerminal = "\x1b[0m\x1b[?25h\x1b(B\x1b[?7h"
)

var errConsoleClosed = errors.New("the operator closed the serial console")

// AttachConsole connects the terminal to the serial console of the named machine or guest, until the
// user presses Ctrl-] or the input ends. open must start the console session, and pass each piece of
// output to its callback.
func (a *App) AttachConsole(ctx context.Context, f api.SerialConsoleService, name string,
	open func(context.Context, func(api.SerialOutput) error) error) error {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	var restore func()
	active := make(chan struct{}, 1) // signals that the console has written something
	onOutput := func(out api.SerialOutput) (err error) {
		// The first output carries the session's ID, so keys can be forwarded from now on.
		if restore == nil { // true only for the first output
			fmt.Fprintf(a.Stderr, "Connected to the serial console of %s. Press Ctrl-] to disconnect.\n", name)
			if restore, err = makeTerminalRaw(a); err != nil {
				return fmt.Errorf("cannot put the terminal in raw mode: %w", err)
			}
			keys := make(chan []byte, 256)
			go readKeys(ctx, a.Stdin, keys, stop)
			go func() {
				if err := sendKeys(ctx, f, out.SessionID, keys); err != nil {
					stop(err)
					return
				}
				stop(awaitSilence(ctx, active))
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
	}

	// Run the session until it ends. The first call of stop sets the context's cause, so the result of
	// open counts only if the goroutines that forward the keys have not ended the session first.
	stop(open(ctx, onOutput))
	if restore != nil {
		restore()
	}
	if err := context.Cause(ctx); err != errConsoleClosed {
		return err
	}
	return nil
}

// makeTerminalRaw puts standard input in raw mode if it is a terminal, so that every key reaches the
// remote console. restore undoes that.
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

// readKeys copies input to keys until the input ends, and calls stop if the user presses the escape
// key. It runs in another goroutine than sendKeys, so that the escape key works while a request hangs.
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
			return
		}
		if err != nil {
			return
		}
	}
}

// sendKeys forwards keystrokes to the console session until the channel is closed. Each request
// carries its byte offset in the session's input.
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

// awaitSilence returns errConsoleClosed once the machine has written nothing for consoleLinger. The
// channel active receives a value whenever the machine writes to its console.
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
