package api

import (
	"context"
	"time"
)

// SerialConsoleService relays a machine's serial console from its BMC, and a guest's from its node.
// Each console has one session at a time. Opening and closing a session are audited; keystrokes and
// output are not recorded.
type SerialConsoleService interface {
	// OpenSerialConsole starts a session and calls f with its output until ctx ends, f fails, or
	// the caller's credential is revoked. The first call of f has no data, and neither do the later
	// calls that only keep the connection alive. The argument machine is a server UUID, or the ID
	// of a machine that was imported in advance (an ExpectedMachine).
	OpenSerialConsole(ctx context.Context, machine string, r SerialConsoleRequest, f func(SerialOutput) error) error
	// OpenGuestConsole is OpenSerialConsole for the guest of a placement. The session also ends when the
	// guest stops or moves.
	OpenGuestConsole(ctx context.Context, placementID string, r SerialConsoleRequest, f func(SerialOutput) error) error
	// SendSerialInput types into a session. The caller must use the credential that opened the
	// session.
	SendSerialInput(ctx context.Context, sessionID string, in SerialInput) error
}

// The operations of SerialConsoleService.
var (
	OpOpenSerialConsole = &Operation{
		Route: "POST /v1/power/{id}/serial-console", Actions: []Action{ActSerialConsole},
		ID:      "open-serial-console",
		Summary: `Open a machine's serial console, and stream it as server-sent events: "output", then "end" with a problem`,
		Custom:  true, Produces: SSEMediaType,
	}
	OpOpenGuestConsole = &Operation{
		Route: "POST /v1/placements/{id}/serial-console", Actions: []Action{ActSerialConsole},
		ID:      "open-guest-console",
		Summary: `Open a guest's serial console, and stream it as server-sent events: "output", then "end" with a problem`,
		Custom:  true, Produces: SSEMediaType,
	}
	// OpSendSerialInput is safe to retry, because SerialInput.Offset reveals input that was already typed.
	OpSendSerialInput = &Operation{
		Route: "POST /v1/serial-consoles/{id}/input", Actions: []Action{ActSerialConsole},
		ID: "send-serial-input", Summary: "Type into a serial console session",
		Retry: RetryAlways,
	}
)

// Limits of a serial console session.
const (
	MaxSerialInput    = 4096      // bytes in one SerialInput
	SerialIdleTimeout = time.Hour // a session ends after this long without input
)

// A SerialConsoleRequest opens a serial console.
type SerialConsoleRequest struct {
	// TakeOver ends another operator's session instead of failing.
	TakeOver bool
}

// SerialOutput is what a machine wrote to its serial port. It is untrusted and unfiltered.
type SerialOutput struct {
	SessionID string `json:"session_id"`
	Data      []byte `json:"data,omitempty"`
}

// SerialInput is a piece of a session's input.
type SerialInput struct {
	// Offset is the number of bytes sent before, so that a repeated request types nothing twice.
	Offset int64  `json:"offset"`
	Data   []byte `json:"data"`
}
