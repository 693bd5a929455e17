// Package bmc controls a machine through its baseboard management controller, by Redfish
// or IPMI 2.0.
//
// A BMC is not trusted to be the right one or to do what it accepts. Every action first
// checks the machine's identity, and returns only after its effect was read back. Failures that
// may pass are repeated under one policy, which retry.go defines.
package bmc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"muster.internal/api"
)

// An Endpoint says how to reach a BMC.
type Endpoint struct {
	Protocol api.BMCProtocol
	// Address is HOST or HOST:PORT. The default port is 443 for Redfish and 623 for IPMI.
	Address            string
	Username, Password string
	// Fingerprint is the hex SHA-256 of the BMC's certificate. Redfish requires it.
	Fingerprint string
	// Dialect is what worked when the BMC was confirmed (see Info).
	Dialect
	// AcceptedIdentity, if set, is what the BMC must report in place of the machine's identity. The
	// error ErrWrongMachine lists the possible values.
	AcceptedIdentity string
	// AllowCipherSuite3 permits IPMI's SHA-1 suite for BMCs that lack suite 17.
	AllowCipherSuite3 bool
	// LegacyBoot says that the machine boots by BIOS, not UEFI. A boot device is selected
	// together with one of the two.
	LegacyBoot bool
	// Confirmed says that the address and the password have worked before.
	Confirmed bool
	// Logins counts the account's refused logins. Without it, only those of this connection are limited.
	Logins LoginRecord
	// BeforeRequest, if set, is called before each attempt to change something. If it fails, nothing
	// is sent, and the action ends unless the error is Temporary. This lets the caller cancel an
	// action that a busy BMC has delayed.
	BeforeRequest func(context.Context) error
	// BeforeRead, if set, is called before each request that only reads. It may call Controller.Power, so
	// that the power state stays current during a long check.
	BeforeRead func(context.Context)
	// RequestTimeout bounds one request, and ActionTimeout one call of this package with all its
	// repetitions. Zero selects 30 seconds and 2 minutes.
	RequestTimeout, ActionTimeout time.Duration

	speedup int // divides the pauses of the retry policy, in tests
}

// A Dialect is what muster has found out about talking to a BMC.
type Dialect struct {
	CipherSuite int    // of IPMI
	SystemPath  string // of the machine's Redfish system
	Sessions    bool   // Redfish needs a session, because the BMC lacks Basic authentication
}

// An Identity names a machine by its SMBIOS values. Vendors' placeholders are ignored.
type Identity struct{ UUID, Serial string }

// Info describes the system that a Controller controls.
type Info struct {
	Identity            // as the BMC reports it
	Manufacturer, Model string
	Dialect             // store it for Endpoint.Dialect
}

// A Controller acts on one machine. It is not safe for concurrent use.
type Controller interface {
	Info() Info
	// Power returns the current state. With an error, the state is api.PowerUnknown.
	Power(ctx context.Context) (api.PowerState, error)
	// SetPower switches the machine on or off, and returns nil only after reading that
	// state back. Off cuts the power without asking the operating system.
	SetPower(ctx context.Context, want api.PowerState) error
	// Shutdown asks the operating system to shut down, and returns nil only after reading the
	// power as off. It never cuts the power.
	Shutdown(ctx context.Context) error
	// Clock returns the BMC's time, or zero if it is unknown, as it always is with IPMI.
	Clock(ctx context.Context) time.Time
	// SetNextBoot selects the device for the next boot only.
	SetNextBoot(ctx context.Context, device api.BootDevice) error
	// SetIdentify switches the identify light.
	SetIdentify(ctx context.Context, on bool) error
	// Health reads the BMC's ratings, sensors, drives and event log. What it cannot read is reported as
	// unchecked. logCursor is from the last Health that was stored, or empty.
	Health(ctx context.Context, logCursor string) Health
	// Inventory reads the BIOS settings and the versions of the firmware.
	Inventory(ctx context.Context) Inventory
	// Console opens the serial console, which lasts until it is closed or ctx ends.
	// Until then, no other method may be called. It always uses IPMI.
	Console(ctx context.Context) (io.ReadWriteCloser, error)
	// Close ends the session on the BMC, even if the context of Connect has ended.
	Close() error
}

// Errors wrap one of these causes where it applies. None contains a credential.
var (
	ErrUnreachable  = errors.New("the BMC does not answer")
	ErrCertificate  = errors.New("the BMC's certificate is not the pinned one")
	ErrTLS          = errors.New("the TLS handshake failed")
	ErrCredentials  = errors.New("the BMC refused the user name or password")
	ErrWrongMachine = errors.New("the BMC does not belong to this machine")
	ErrNoEffect     = errors.New("the BMC accepted the request, but its effect was not seen")
	ErrUnsupported  = errors.New("not supported")
	ErrConsoleInUse = errors.New("another session has the serial console")
)

// ErrUnacceptedIdentity is an ErrWrongMachine that the operator can overrule by accepting the BMC's identity.
var ErrUnacceptedIdentity = fmt.Errorf("%w", ErrWrongMachine)

// Connect logs in to a BMC. It returns ErrWrongMachine unless the BMC reports the
// expected identity, or the accepted one.
func Connect(ctx context.Context, e Endpoint, expected Identity) (Controller, error) {
	c := &controller{caller: newCaller(e)}
	claim := claim{expected, e.AcceptedIdentity}
	var err error
	switch e.Protocol {
	case api.BMCRedfish:
		c.driver, err = connectRedfish(ctx, c.caller, claim)
	case api.BMCIPMI:
		c.driver, err = connectIPMI(ctx, c.caller, e.Address, claim)
	default:
		err = fmt.Errorf("protocol %q is %w; use redfish or ipmi", e.Protocol, ErrUnsupported)
	}
	if err != nil {
		return nil, c.wrapError("connect", err)
	}
	return c, nil
}

func newCaller(e Endpoint) *caller {
	e.RequestTimeout = cmp.Or(e.RequestTimeout, 30*time.Second)
	e.ActionTimeout = cmp.Or(e.ActionTimeout, 2*time.Minute)
	return &caller{Endpoint: e}
}

// splitAddress is like api.SplitBMCAddress, but fills in a missing port.
func splitAddress(address, defaultPort string) (host, port string, err error) {
	host, port, err = api.SplitBMCAddress(address)
	return host, cmp.Or(port, defaultPort), err
}

// cleanText makes text from a BMC short and safe to print.
func cleanText(s string) string {
	runes := []rune(strings.TrimSpace(api.Mask(s, -1, "")))
	return string(runes[:min(len(runes), 100)])
}
