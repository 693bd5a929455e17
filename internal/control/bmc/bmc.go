// Package bmc controls a machine through its baseboard management controller, by Redfish
// or IPMI 2.0.
//
// A BMC is not trusted to be the right one or to do what it accepts. Every action first
// checks the machine's identity, and returns only after its effect was read back.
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
	// CipherSuite is the IPMI cipher suite that worked last (see Info), or 0.
	CipherSuite int
	// AllowCipherSuite3 permits IPMI's SHA-1 suite for BMCs that lack suite 17.
	AllowCipherSuite3 bool
	// LegacyBoot says that the machine boots by BIOS, not UEFI. IPMI cannot select a boot
	// device without also selecting one of the two.
	LegacyBoot bool
	// BeforeRequest, if set, is called before each attempt to change something. If it fails,
	// the action ends. This lets the caller cancel an action that a busy BMC has delayed.
	BeforeRequest func(context.Context) error
	// RequestTimeout bounds one request, and ActionTimeout the wait for an action's
	// effect. Zero selects 30 seconds and 2 minutes.
	RequestTimeout, ActionTimeout time.Duration
}

// An Identity names a machine by its SMBIOS values. Vendors' placeholders are ignored.
type Identity struct{ UUID, Serial string }

// Info describes the system that a Controller controls.
type Info struct {
	Identity            // as the BMC reports it
	Manufacturer, Model string
	CipherSuite         int // IPMI only; store it in Endpoint.CipherSuite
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
	ErrCredentials  = errors.New("the BMC refused the user name or password")
	ErrWrongMachine = errors.New("the BMC does not belong to this machine")
	ErrNoEffect     = errors.New("the BMC accepted the request, but its effect was not seen")
	ErrUnsupported  = errors.New("not supported")
	ErrConsoleInUse = errors.New("another session has the serial console")
)

// Connect logs in to a BMC. It returns ErrWrongMachine unless the BMC reports the
// expected identity.
func Connect(ctx context.Context, e Endpoint, expected Identity) (Controller, error) {
	e.RequestTimeout = cmp.Or(e.RequestTimeout, 30*time.Second)
	e.ActionTimeout = cmp.Or(e.ActionTimeout, 2*time.Minute)
	c := &controller{endpoint: e}
	var err error
	switch {
	case expected.usable() == Identity{}:
		err = fmt.Errorf("%w, as far as muster can tell: the machine has neither a unique UUID nor a serial number; set one in its firmware", ErrWrongMachine)
	case e.Protocol == api.BMCRedfish:
		c.driver, err = connectRedfish(ctx, e, expected)
	case e.Protocol == api.BMCIPMI:
		c.driver, err = connectIPMI(ctx, e, expected)
	default:
		err = fmt.Errorf("protocol %q is %w; use redfish or ipmi", e.Protocol, ErrUnsupported)
	}
	if err != nil {
		return nil, c.wrapError("connect", err)
	}
	return c, nil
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
