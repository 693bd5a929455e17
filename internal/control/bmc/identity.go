package bmc

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// usable returns id in canonical form. It clears a UUID or serial number that is only a placeholder,
// which many machines report.
func (id Identity) usable() Identity {
	uuid, _ := api.ParseUUID(id.UUID) // empty if it is invalid
	if inventory.SharedUUID(uuid) {
		uuid = ""
	}
	return Identity{uuid, inventory.RealSerial(cleanText(id.Serial))}
}

// UniqueUUID returns the UUID in canonical form, or "" if it is missing or a placeholder.
func (id Identity) UniqueUUID() string { return id.usable().UUID }

func (id Identity) describe() string {
	id = id.usable()
	return fmt.Sprintf("UUID %s and serial number %q", cmp.Or(id.UUID, "(none)"), id.Serial)
}

// matches reports whether id, which a BMC reports, is the expected machine. The UUID or the serial
// number must agree, and neither may differ, because blades can share a serial number and cloned
// boards a UUID. otherSerials are other values from the BMC, such as the SKU, that some vendors use
// for the serial number. The serial number also counts as agreeing if one of them equals the expected
// one.
func (id Identity) matches(expected Identity, otherSerials ...string) bool {
	got, want := id.usable(), expected.usable()
	isWantedSerial := func(s string) bool { return strings.EqualFold(inventory.RealSerial(s), want.Serial) }
	if want.Serial != "" && slices.ContainsFunc(otherSerials, isWantedSerial) {
		got.Serial = want.Serial
	}
	haveUUIDs := got.UUID != "" && want.UUID != ""
	if haveUUIDs && !api.SameUUID(got.UUID, want.UUID) {
		return false
	}
	haveSerials := got.Serial != "" && want.Serial != ""
	if haveSerials && !strings.EqualFold(got.Serial, want.Serial) {
		return false
	}
	return haveUUIDs || haveSerials
}

// isComparableTo reports whether both identities have a UUID, or both have a serial number.
func (id Identity) isComparableTo(other Identity) bool {
	a, b := id.usable(), other.usable()
	haveUUIDs := a.UUID != "" && b.UUID != ""
	haveSerials := a.Serial != "" && b.Serial != ""
	return haveUUIDs || haveSerials
}

// A system is one of the computers that a BMC manages. Redfish calls it a ComputerSystem.
type system struct {
	name string // the last part of its Redfish path, or "ipmi"
	Identity
	sku string // Dell reports the SMBIOS serial number as the SKU
}

// String returns the value that an admin passes to --accept-identity to accept s, such as
// "Node0/QC36430183". The value needs no quotes in a shell.
func (s system) String() string {
	id := s.usable()
	parts := slices.DeleteFunc([]string{s.name, id.UUID, id.Serial}, func(part string) bool { return part == "" })
	for i, part := range parts {
		parts[i] = url.QueryEscape(part)
	}
	return strings.Join(parts, "/")
}

// An expectation identifies the computer that muster expects to find behind a BMC.
type expectation struct {
	machine  Identity
	accepted string // the value of --accept-identity (see system.String); if set, the field machine is ignored
}

func (c expectation) admits(s system) bool {
	if c.accepted != "" {
		return strings.EqualFold(s.String(), c.accepted)
	}
	return s.matches(c.machine, s.sku)
}

// wrongMachineError returns the error for a BMC that reports the given computers, of which either none
// or several match c.
func (c expectation) wrongMachineError(reported ...system) error {
	var values []string
	for _, s := range reported[:min(len(reported), 4)] {
		values = append(values, strconv.Quote(s.String()))
	}
	const accept = "confirm it with --accept-identity and the quoted value that stands for this machine"
	found := api.JoinList(values)
	switch {
	case c.accepted != "":
		return fmt.Errorf("%w: the accepted identity is %q, but the BMC reports %s; if that is right, %s",
			ErrUnacceptedIdentity, c.accepted, found, accept)
	case slices.ContainsFunc(reported, c.admits):
		return fmt.Errorf("%w, as far as muster can tell: several of its systems match %s: %s; %s",
			ErrUnacceptedIdentity, c.machine.describe(), found, accept)
	case slices.ContainsFunc(reported, func(s system) bool { return !s.isComparableTo(c.machine) }):
		return fmt.Errorf("%w, as far as muster can tell: the machine has %s and the BMC reports %s, which leaves "+
			"nothing to compare; if it is the machine's BMC, %s", ErrUnacceptedIdentity, c.machine.describe(), found, accept)
	}
	return fmt.Errorf("%w: the machine has %s, but the BMC reports %s; if its address is right, %s",
		ErrUnacceptedIdentity, c.machine.describe(), found, accept)
}
