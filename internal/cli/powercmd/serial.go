package powercmd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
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

// Console returns the command "muster machine console".
func Console(a *cmdutil.App) *cobra.Command {
	var r api.SerialConsoleRequest
	c := &cobra.Command{
		Use:   "console MACHINE",
		Short: "Connect to a machine's serial console",
		Long: `Connect to a machine's serial console, through the control plane and the machine's BMC.
Press Ctrl-] to disconnect. Every other key, including Ctrl-C, goes to the machine.

The machine needs a confirmed BMC with IPMI serial-over-LAN, but no agent. Only admins
can connect, one at a time. Connecting is audited; keys and output are not recorded. A
session ends after an hour without input.

The machine's output reaches your terminal unfiltered, as with ssh. If standard input is
not a terminal, the session ends after the input, once the machine is silent for 2 seconds.`,
		Example: `  muster machine console 8CX2P53
  muster machine console 8CX2P53 --take-over`,
		RunE: cmdutil.WithResolved(a, findMachinePower, func(c *cobra.Command, f cmdutil.Fleet, m api.MachinePower) error {
			return attachConsole(c.Context(), a, f, m, r)
		}),
	}
	c.Flags().BoolVar(&r.TakeOver, "take-over", false, "end another operator's session")
	return c
}

// attachConsole connects the terminal to a machine's serial console.
func attachConsole(ctx context.Context, a *cmdutil.App, f api.SerialConsoleService, m api.MachinePower, r api.SerialConsoleRequest) error {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	var restore func()
	active := make(chan struct{}, 1)
	stop(f.OpenSerialConsole(ctx, m.ID, r, func(out api.SerialOutput) (err error) {
		if restore == nil {
			fmt.Fprintf(a.Stderr, "Connected to the serial console of %s. Press Ctrl-] to disconnect.\n", m.Name)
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
func makeTerminalRaw(a *cmdutil.App) (restore func(), err error) {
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
