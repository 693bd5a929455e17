// Package bmc controls a machine through its baseboard management controller, by Redfish
// or IPMI 2.0.
//
// A BMC may belong to another machine than expected, and may accept a request without carrying it
// out. So every action first checks the machine's identity, and returns only after its effect was
// read back. Temporary failures are retried under one policy, which retry.go defines.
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
	// Passwords, if set, replaces Password for IPMI. It is called before each login, and returns at least one
	// password. The login succeeds if the BMC has any of them, and the others do not count as refused logins.
	Passwords func(context.Context) ([]string, error)
	// Fingerprint is the hex SHA-256 of the BMC's certificate. Redfish requires it.
	Fingerprint string
	// Dialect holds the protocol options that worked when an admin confirmed the BMC (see Info).
	Dialect
	// AcceptedIdentity, if set, is the identity that the BMC must report instead of the machine's own.
	// The message of ErrUnacceptedIdentity lists the values that an admin can accept.
	AcceptedIdentity string
	// AllowCipherSuite3 permits IPMI's SHA-1 suite for BMCs that lack suite 17.
	AllowCipherSuite3 bool
	// LegacyBoot says that the machine boots by BIOS, not UEFI. A request for a boot device has to
	// name the boot mode as well.
	LegacyBoot bool
	// Confirmed says that the address and the password have worked before.
	Confirmed bool
	// Logins counts the account's refused logins across connections. If it is nil, only the refused
	// logins of this connection are limited.
	Logins LoginRecord
	// BeforeRequest, if set, is called before each attempt to change something. If it fails, nothing
	// is sent, and the action ends unless Temporary has marked the error. This lets the caller cancel an
	// action that a busy BMC has delayed.
	BeforeRequest func(context.Context) error
	// BeforeRead, if set, is called before each request that only reads. It may call Controller.Power, so
	// that the caller can keep polling the power state during a long health check.
	BeforeRead func(context.Context)
	// RequestTimeout bounds one request, and defaults to 30 seconds. ActionTimeout bounds one call of
	// this package with all its retries, and defaults to 2 minutes.
	RequestTimeout, ActionTimeout time.Duration

	speedup int // divides the pauses of the retry policy, in tests
}

// A Dialect holds the protocol options that were found to work with a BMC.
type Dialect struct {
	CipherSuite int    // the number of the IPMI cipher suite
	SystemPath  string // the Redfish path of the machine's ComputerSystem
	Sessions    bool   // Redfish needs a session, because the BMC lacks Basic authentication
}

// An Identity names a machine by its SMBIOS values. Vendors' placeholders are ignored.
type Identity struct{ UUID, Serial string }

// Info describes the machine that a Controller controls.
type Info struct {
	Identity            // as the BMC reports it
	Manufacturer, Model string
	Dialect             // the caller stores it, to pass as Endpoint.Dialect in later connections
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
	// UsedPassword returns the one of Endpoint.Passwords with which the latest login has succeeded.
	UsedPassword() string
	// SetPassword changes the password of the account that has logged in, which needs IPMI. Unlike the other
	// actions it reads nothing back, because only a new login shows the effect.
	SetPassword(ctx context.Context, password string) error
	// Health reads the BMC's health ratings, sensors, drives and event log. Parts that cannot be read are
	// reported as unchecked. logCursor says how far the event log has been read: it is the LogCursor
	// of the last result that the caller stored, or empty.
	Health(ctx context.Context, logCursor string) Health
	// EventLog reads the newest entries of the event log, at most api.MaxBMCLogEntries, oldest first. Unlike
	// Health, it includes the entries that report no fault.
	EventLog(ctx context.Context) (api.LogBatch, error)
	// Inventory reads the BIOS settings and the versions of the firmware.
	Inventory(ctx context.Context) Inventory
	// Console opens the serial console, which lasts until it is closed or ctx ends.
	// While it is open, no other method may be called. The console always uses IPMI.
	Console(ctx context.Context) (io.ReadWriteCloser, error)
	// Close ends the session on the BMC, even if the context of Connect has ended.
	Close() error
}

// The errors of this package wrap one of these causes where one applies. No error contains a credential.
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
// expected identity or, if it is set, e.AcceptedIdentity.
func Connect(ctx context.Context, e Endpoint, expected Identity) (Controller, error) {
	c := &controller{retrier: newRetrier(e)}
	want := expectation{machine: expected, accepted: e.AcceptedIdentity}
	var err error
	switch e.Protocol {
	case api.BMCRedfish:
		c.driver, err = connectRedfish(ctx, c.retrier, want)
	case api.BMCIPMI:
		c.driver, err = connectIPMI(ctx, c.retrier, e.Address, want)
	default:
		err = fmt.Errorf("protocol %q is %w; use redfish or ipmi", e.Protocol, ErrUnsupported)
	}
	if err != nil {
		return nil, c.wrapError("connect", err)
	}
	return c, nil
}

func newRetrier(e Endpoint) *retrier {
	e.RequestTimeout = cmp.Or(e.RequestTimeout, defaultRequestTimeout)
	e.ActionTimeout = cmp.Or(e.ActionTimeout, defaultActionTimeout)
	return &retrier{Endpoint: e}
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
