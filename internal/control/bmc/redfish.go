package bmc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/safego"
)

const (
	rootPath      = "/redfish/v1/"
	systemsPath   = "/redfish/v1/Systems"
	managersPath  = "/redfish/v1/Managers"
	maxSystems    = 64
	maxSystemPath = 256 // bytes
)

type redfishDriver struct {
	*retrier
	expected  expectation
	transport *pinnedTransport
	ipmi      driver    // the IPMI connection that carries the serial console, or nil until it is needed
	found     *resource // the machine's ComputerSystem resource, as read when connecting

	// useSessions is set if the driver logs in to a Redfish session instead of using Basic
	// authentication. Basic is preferred, because it leaves no session behind if musterd is killed.
	useSessions        bool
	sessionPath, token string
}

func connectRedfish(ctx context.Context, c *retrier, expected expectation) (driver, error) {
	transport, err := newPinnedTransport(c)
	if err != nil {
		return nil, err
	}
	d := &redfishDriver{retrier: c, expected: expected, transport: transport, useSessions: c.Sessions}
	if err := safego.Call(func() error { return c.retryOperation(ctx, d.findSystem) }); err != nil {
		logOut(d)
		return nil, err
	}
	return d, nil
}

// temporaryIfStarting marks err as temporary if it is typical of a BMC that is starting and has not built
// its resources yet. It does so only for a BMC that has worked before; otherwise the address may be wrong.
func (d *redfishDriver) temporaryIfStarting(err error) error {
	workedBefore := d.Confirmed || d.found != nil
	mayBeStarting := hasStatus(err, http.StatusBadRequest, http.StatusNotFound) || errors.Is(err, errNotRedfish)
	if workedBefore && mayBeStarting {
		return Temporary(err)
	}
	return err
}

// listSystems returns the BMC's ComputerSystem resources. It skips any that cannot be read, as happens
// to a GPU baseboard while the host is off, and returns the last such failure as the result unread. The
// third result is an error that prevents the listing as a whole.
func (d *redfishDriver) listSystems(ctx context.Context) (systems []*resource, unread, _ error) {
	list, err := d.get(ctx, systemsPath)
	switch {
	case err != nil:
		return nil, nil, d.temporaryIfStarting(err)
	case len(list.Members) == 0:
		return nil, nil, Temporary(errors.New("the BMC lists no system, as one does while it starts; try again later"))
	case slices.ContainsFunc(list.Members, func(r resource) bool { return len(r.Path) > maxSystemPath || !api.Printable(r.Path) }):
		return nil, nil, errNotRedfish // a system's path will be stored, so it must be short and printable
	case len(list.Members) > maxSystems:
		return nil, nil, fmt.Errorf("a service with more than %d systems is %w; use the machine's own BMC",
			maxSystems, ErrUnsupported)
	}
	for _, member := range list.Members {
		r, err := d.get(ctx, member.Path)
		switch {
		case err == nil:
			systems = append(systems, r)
		case concernsOneResource(err):
			unread = d.temporaryIfStarting(err)
		default:
			return nil, nil, err
		}
	}
	return systems, unread, nil
}

// concernsOneResource reports whether other resources may still be readable after err.
func concernsOneResource(err error) bool {
	if statusOf(err) != nil && !errors.Is(err, ErrCredentials) {
		return true
	}
	return errors.Is(err, errNotRedfish) || errors.Is(err, errTooLarge) || errors.Is(err, errOtherAddress)
}

// findSystem sets d.found to the ComputerSystem resource that represents the machine. It first tries
// d.SystemPath, where an earlier connection found the machine, and then all ComputerSystems of the BMC.
// The first in the list need not be the machine, because a GPU baseboard is listed as one too.
func (d *redfishDriver) findSystem(ctx context.Context) error {
	if d.SystemPath != "" {
		r, err := d.get(ctx, d.SystemPath)
		if err != nil {
			if isTemporary(err) || !concernsOneResource(err) {
				return err
			}
		} else if d.isMachine(r) {
			d.found = r
			return nil
		}
	}

	systems, unread, err := d.listSystems(ctx)
	if err != nil {
		return err
	}
	matches := slices.DeleteFunc(slices.Clone(systems), func(r *resource) bool { return !d.isMachine(r) })
	if len(matches) == 1 {
		// If another ComputerSystem could not be read, it may have the same serial number. The match
		// then counts only if it is by UUID, or by an identity that an admin has accepted.
		matchesByUUID := Identity{UUID: matches[0].UUID}.matches(d.expected.machine)
		if unread == nil || d.expected.accepted != "" || matchesByUUID {
			d.found = matches[0]
			return nil
		}
	}
	if len(matches) > 1 {
		return d.wrongMachineError(matches...)
	}
	return cmp.Or(unread, d.wrongMachineError(systems...))
}

// isMachine reports whether the ComputerSystem r is the expected machine. An empty slot of a blade
// chassis never is: it may keep the identity of its last blade, and would report that blade as off
// while the blade runs elsewhere.
func (d *redfishDriver) isMachine(r *resource) bool {
	return !r.Status.isAbsent() && d.expected.admits(r.asSystem())
}

// wrongMachineError returns an ErrWrongMachine that lists the identities of the given ComputerSystems.
// The error is temporary if the one at d.SystemPath has no usable UUID or serial number, because a BMC
// that is starting may not know them yet.
func (d *redfishDriver) wrongMachineError(systems ...*resource) error {
	var reported []system
	isBlank := false
	for _, r := range systems {
		if r.Status.isAbsent() {
			continue
		}
		s := r.asSystem()
		reported = append(reported, s)
		if r.Path == d.SystemPath && s.usable() == (Identity{}) {
			isBlank = true
		}
	}
	if len(reported) == 0 {
		return fmt.Errorf("%w: it reports an empty slot; check where the machine is", ErrWrongMachine)
	}
	if isBlank {
		return Temporary(d.expected.wrongMachineError(reported...))
	}
	return d.expected.wrongMachineError(reported...)
}

// system reads the machine's ComputerSystem resource again, and checks that it is still the expected
// machine. After a blade is swapped, the same path describes another machine.
func (d *redfishDriver) system(ctx context.Context) (*resource, error) {
	r, err := d.get(ctx, d.found.Path)
	if err != nil {
		return nil, d.temporaryIfStarting(err)
	}
	if !d.isMachine(r) {
		return nil, d.wrongMachineError(r)
	}
	return r, nil
}

func (d *redfishDriver) info() Info {
	return Info{
		Identity:     d.found.asSystem().Identity,
		Manufacturer: cleanText(d.found.Manufacturer),
		Model:        cleanText(d.found.Model),
		Dialect:      Dialect{SystemPath: d.found.Path, Sessions: d.useSessions},
	}
}

// clock returns the time on the BMC's clock, or the zero time if it cannot be read.
func (d *redfishDriver) clock(ctx context.Context) time.Time {
	manager, _ := d.newWalk(ctx).manager()
	t, _ := time.Parse(time.RFC3339, manager.DateTime) // zero if it is missing or malformed
	return t
}

// findIPMIPort returns the port that the BMC names for IPMI, or else the default port.
func (d *redfishDriver) findIPMIPort(ctx context.Context) string {
	w := d.newWalk(ctx)
	manager, _ := w.manager()
	if protocols, _ := w.resolve(manager.NetworkProtocol); protocols.IPMI.Port != 0 {
		return fmt.Sprint(protocols.IPMI.Port)
	}
	return ipmiPort
}

// console opens the serial console over IPMI on the same host, because Redfish carries no console. IPMI
// needs no pinned certificate: the password is never sent, and the BMC must first prove that it knows it.
func (d *redfishDriver) console(ctx context.Context) (_ io.ReadWriteCloser, err error) {
	if err := d.retryOperation(ctx, func(ctx context.Context) error { return errorOf(d.system(ctx)) }); err != nil {
		return nil, err
	}
	if d.ipmi == nil {
		// The password is known to work only for Redfish. Clearing Confirmed keeps the retrier from
		// repeating a login that IPMI refuses.
		c, port := newRetrier(d.Endpoint), d.findIPMIPort(ctx)
		c.Confirmed = false
		if d.ipmi, err = connectIPMI(ctx, c, net.JoinHostPort(d.transport.host, port), d); err != nil {
			if errors.Is(err, ErrCredentials) {
				d.logInAgain(ctx) // a successful Redfish login resets the account's count of refused logins
			}
			return nil, fmt.Errorf("it needs IPMI over LAN on port %s, with the same account: %w", port, err)
		}
	}
	return d.ipmi.console(ctx)
}

// checkIPMI decides whether the IPMI service at the BMC's address has the console of the machine that
// was identified through Redfish. The arguments smbios and reversed are the identity that IPMI reports,
// with its GUID read in each of the two byte orders. checkIPMI returns the one that matches.
//
// Some BMCs report a GUID that is unrelated to the machine's UUID. Such a BMC must control only one
// host, and either the serial number must match or an admin must have used --accept-identity.
func (d *redfishDriver) checkIPMI(ctx context.Context, smbios, reversed system) (system, error) {
	verified, machine := d.found.asSystem(), d.expected.machine
	for _, s := range []system{smbios, reversed} {
		if uuid := (Identity{UUID: s.UUID}); uuid.matches(verified.Identity) || uuid.matches(machine) {
			return s, nil
		}
	}
	systems, unread, err := d.listSystems(ctx)
	if err != nil {
		return system{}, err
	}
	// ComputerSystems that have no reset action, such as a GPU baseboard, have no console.
	hosts := slices.DeleteFunc(systems, func(r *resource) bool { return r.Actions.Reset.Target == "" })
	serial := Identity{Serial: smbios.Serial}
	switch {
	case len(hosts) > 1:
		return system{}, fmt.Errorf("%w, as far as muster can tell: it has several systems, and IPMI reports %q, "+
			"which does not say whose console it has", ErrWrongMachine, smbios)
	case unread != nil:
		return system{}, unread
	case d.expected.accepted != "" || serial.matches(verified.Identity) || serial.matches(machine):
		return smbios, nil
	}
	return system{}, fmt.Errorf("%w: IPMI reports %q; if that is the same BMC, confirm it with --accept-identity %q",
		ErrUnacceptedIdentity, smbios, verified)
}
