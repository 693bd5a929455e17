package logstream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/proto/ticket"
	"muster.internal/internal/sys/ctxtime"
)

// A ConsoleFunc connects a reader and a writer to the serial port of the named guest (virtual machine). It
// returns nil when the guest stops or leaves the node, and it must return when ctx ends. The reader never
// blocks beyond the end of ctx, and the writer never fails.
type ConsoleFunc func(ctx context.Context, guest string, in io.Reader, out io.Writer) error

// consoleInterval is how often a console sends output and asks for input.
const consoleInterval = 50 * time.Millisecond

// readConsole verifies the ticket that authorizes a console request. Until the console ends, it then passes
// the keystrokes from t.input to the guest's serial port, and that port's output to t.queue. It does for a
// console what Server.read does for a log.
func (s *Server) readConsole(ctx context.Context, t *stream, c setup.Credential, now time.Time) error {
	if _, _, err := ticket.Verify(logKey(c), api.TicketConsole, c.ServerUUID, t.request.Ticket, now); err != nil {
		return fmt.Errorf("its agent rejected the console ticket at %s: %w", now.UTC().Format(time.RFC3339), err)
	}
	if s.Console == nil {
		return errors.New("its node runs no virtual machines")
	}
	in, keys := io.Pipe()
	defer in.Close()
	context.AfterFunc(ctx, func() { keys.Close() })
	s.work.Go(func() {
		for {
			select {
			case data := <-t.input:
				_, _ = keys.Write(data) // fails once the console has ended
			case <-ctx.Done():
				return
			}
		}
	})
	return s.Console(ctx, t.request.Console, in, t.queue)
}

// uploadConsole sends a console's output to the control plane. The reply to each upload may carry the
// operator's keystrokes, which it passes on to the guest. While there is no output, it polls for keystrokes
// with empty uploads that repeat the last sequence number, so that the control plane has nothing to store.
func (t *stream) uploadConsole(ctx context.Context) {
	var typed int64 // bytes of input passed to the guest
	u := t.queue.take(ctx, answerDelay)
	sentAt := time.Now()
	for seq := int64(1); ctx.Err() == nil; {
		u.ID, u.Seq = t.request.ID, seq
		u.Typed = new(typed)
		receipt, err := t.send(ctx, u)
		switch {
		case ctx.Err() != nil:
			t.reportStop(ctx, seq+1)
			return
		case err != nil:
			return
		case receipt.Accepted && u.End:
			return
		case len(receipt.Input) > 0:
			select {
			case t.input <- receipt.Input:
				typed += int64(len(receipt.Input))
			default: // the guest is not reading; the input is not acknowledged, so the control plane keeps it
			}
		}
		if ctxtime.Sleep(ctx, consoleInterval) != nil {
			t.reportStop(ctx, seq+1)
		} else if receipt.Accepted {
			u = t.queue.take(ctx, consoleInterval)
			if len(u.Output) > 0 || u.End || time.Since(sentAt) >= api.LogKeepalive {
				seq, sentAt = seq+1, time.Now()
			}
		}
	}
}
