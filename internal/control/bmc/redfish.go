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
	*caller
	claim     claim
	transport *pinnedTransport
	ipmi      driver    // for the console
	found     *resource // the system as Connect read it

	// Basic authentication is preferred, because it leaves no session behind if musterd is killed.
	useSessions        bool
	sessionPath, token string
}

func connectRedfish(ctx context.Context, c *caller, claim claim) (driver, error) {
	transport, err := newPinnedTransport(c)
	if err != nil {
		return nil, err
	}
	d := &redfishDriver{caller: c, claim: claim, transport: transport, useSessions: c.Sessions}
	if err := safego.Call(func() error { return c.persist(ctx, d.findSystem) }); err != nil {
		logOut(d)
		return nil, err
	}
	return d, nil
}

// whileStarting marks as temporary the errors of a BMC that is starting, and has not built its
// resources yet. Only one that has worked before gets that benefit of the doubt.
func (d *redfishDriver) whileStarting(err error) error {
	if (d.Confirmed || d.found != nil) &&
		(hasStatus(err, http.StatusBadRequest, http.StatusNotFound) || errors.Is(err, errNotRedfish)) {
		return Temporary(err)
	}
	return err
}

// listSystems returns the systems that could be read, and the error of one that could not: a GPU
// baseboard may fail while the host is off.
func (d *redfishDriver) listSystems(ctx context.Context) (systems []*resource, unread, _ error) {
	list, err := d.get(ctx, systemsPath)
	switch {
	case err != nil:
		return nil, nil, d.whileStarting(err)
	case len(list.Members) == 0:
		return nil, nil, Temporary(errors.New("the BMC lists no system, as one does while it starts; try again later"))
	case slices.ContainsFunc(list.Members, func(r resource) bool { return len(r.Path) > maxSystemPath || !api.Printable(r.Path) }):
		return nil, nil, errNotRedfish // the path is stored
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
			unread = d.whileStarting(err)
		default:
			return nil, nil, err
		}
	}
	return systems, unread, nil
}

// concernsOneResource reports whether other resources may still be readable after err.
func concernsOneResource(err error) bool {
	return statusOf(err) != nil && !errors.Is(err, ErrCredentials) ||
		errors.Is(err, errNotRedfish) || errors.Is(err, errTooLarge) || errors.Is(err, errOtherAddress)
}

// findSystem selects the machine among the BMC's systems. A GPU baseboard is a system too,
// and may come first.
func (d *redfishDriver) findSystem(ctx context.Context) error {
	if d.SystemPath != "" {
		r, err := d.get(ctx, d.SystemPath)
		if err == nil && d.isMachine(r) {
			d.found = r
			return nil
		} else if err != nil && (isTemporary(err) || !concernsOneResource(err)) {
			return err
		}
	}
	systems, unread, err := d.listSystems(ctx)
	if err != nil {
		return err
	}
	matches := slices.DeleteFunc(slices.Clone(systems), func(r *resource) bool { return !d.isMachine(r) })
	// The system that was not read may have the same serial number.
	if len(matches) == 1 &&
		(unread == nil || d.claim.accepted != "" || Identity{UUID: matches[0].UUID}.matches(d.claim.machine)) {
		d.found = matches[0]
		return nil
	}
	if len(matches) > 1 {
		return d.refuse(matches...)
	}
	return cmp.Or(unread, d.refuse(systems...))
}

// isMachine reports whether a system is the machine. An empty slot may keep the identity of its last blade,
// and reports that it is off.
func (d *redfishDriver) isMachine(r *resource) bool {
	return !r.Status.isAbsent() && d.claim.admits(r.asSystem())
}

// refuse returns ErrWrongMachine. A BMC that is starting may report its system without an identity.
func (d *redfishDriver) refuse(systems ...*resource) error {
	var reported []system
	isBlank := false
	for _, r := range systems {
		if r.Status.isAbsent() {
			continue
		}
		s := r.asSystem()
		reported, isBlank = append(reported, s), isBlank || r.Path == d.SystemPath && s.usable() == Identity{}
	}
	if len(reported) == 0 {
		return fmt.Errorf("%w: it reports an empty slot; check where the machine is", ErrWrongMachine)
	}
	if isBlank {
		return Temporary(d.claim.refuse(reported...))
	}
	return d.claim.refuse(reported...)
}

// system reads the system and checks that it is still the expected machine: a blade can be
// swapped behind the same path.
func (d *redfishDriver) system(ctx context.Context) (*resource, error) {
	r, err := d.get(ctx, d.found.Path)
	if err == nil && !d.isMachine(r) {
		return nil, d.refuse(r)
	}
	return r, d.whileStarting(err)
}

func (d *redfishDriver) info() Info {
	return Info{
		Identity: d.found.asSystem().Identity, Manufacturer: cleanText(d.found.Manufacturer), Model: cleanText(d.found.Model),
		Dialect: Dialect{SystemPath: d.found.Path, Sessions: d.useSessions},
	}
}

func (d *redfishDriver) clock(ctx context.Context) time.Time {
	manager, _ := d.newWalk(ctx).manager()
	t, _ := time.Parse(time.RFC3339, manager.DateTime) // zero if it is missing or malformed
	return t
}

// findIPMIPort returns the port that the BMC names for IPMI, or else the usual one.
func (d *redfishDriver) findIPMIPort(ctx context.Context) string {
	w := d.newWalk(ctx)
	manager, _ := w.manager()
	if protocols, _ := w.resolve(manager.NetworkProtocol); protocols.IPMI.Port != 0 {
		return fmt.Sprint(protocols.IPMI.Port)
	}
	return ipmiPort
}

// console uses IPMI on the same host, because Redfish carries no console. That needs no pin:
// IPMI never sends the password, and the BMC must prove that it knows it first.
func (d *redfishDriver) console(ctx context.Context) (_ io.ReadWriteCloser, err error) {
	if err := d.persist(ctx, func(ctx context.Context) error { return errorOf(d.system(ctx)) }); err != nil {
		return nil, err
	}
	if d.ipmi == nil {
		// This IPMI service was never confirmed, so a refused login is not repeated.
		c, port := newCaller(d.Endpoint), d.findIPMIPort(ctx)
		c.Confirmed = false
		if d.ipmi, err = connectIPMI(ctx, c, net.JoinHostPort(d.transport.host, port), d); err != nil {
			if errors.Is(err, ErrCredentials) {
				d.logInAgain(ctx)
			}
			return nil, fmt.Errorf("it needs IPMI over LAN on port %s, with the same account: %w", port, err)
		}
	}
	return d.ipmi.console(ctx)
}

// checkIPMI decides whether the IPMI service at the BMC's address has the console of the system that
// Redfish has verified. Its GUID need not be related to the system's UUID.
func (d *redfishDriver) checkIPMI(ctx context.Context, smbios, reversed system) (system, error) {
	own, machine := d.found.asSystem(), d.claim.machine
	for _, s := range []system{smbios, reversed} {
		if uuid := (Identity{UUID: s.UUID}); uuid.matches(own.Identity) || uuid.matches(machine) {
			return s, nil
		}
	}
	systems, unread, err := d.listSystems(ctx)
	if err != nil {
		return system{}, err
	}
	// Systems that cannot be switched, such as a GPU baseboard, have no console.
	hosts := slices.DeleteFunc(systems, func(r *resource) bool { return r.Actions.Reset.Target == "" })
	serial := Identity{Serial: smbios.Serial}
	switch {
	case len(hosts) > 1:
		return system{}, fmt.Errorf("%w, as far as muster can tell: it has several systems, and IPMI reports %q, "+
			"which does not say whose console it has", ErrWrongMachine, smbios)
	case unread != nil:
		return system{}, unread
	case d.claim.accepted != "" || serial.matches(own.Identity) || serial.matches(machine):
		return smbios, nil
	}
	return system{}, fmt.Errorf("%w: IPMI reports %q; if that is the same BMC, confirm it with --accept-identity %q",
		ErrUnacceptedIdentity, smbios, own)
}
