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

// usable returns id in canonical form, without the values that many machines share.
func (id Identity) usable() Identity {
	uuid, err := api.ParseUUID(id.UUID)
	if err != nil || inventory.SharedUUID(uuid) {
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

// matches reports whether a BMC's system is the expected machine: one value must agree,
// and none may differ. Blades can share a serial number, and cloned boards a UUID.
// otherSerials are further fields in which vendors put the SMBIOS serial number.
func (id Identity) matches(expected Identity, otherSerials ...string) bool {
	got, want := id.usable(), expected.usable()
	if want.Serial != "" && slices.ContainsFunc(otherSerials, func(s string) bool { return strings.EqualFold(inventory.RealSerial(s), want.Serial) }) {
		got.Serial = want.Serial
	}
	haveUUIDs, haveSerials := got.UUID != "" && want.UUID != "", got.Serial != "" && want.Serial != ""
	if haveUUIDs && !api.SameUUID(got.UUID, want.UUID) || haveSerials && !strings.EqualFold(got.Serial, want.Serial) {
		return false
	}
	return haveUUIDs || haveSerials
}

// isComparableTo reports whether both have a UUID, or both a serial number.
func (id Identity) isComparableTo(other Identity) bool {
	a, b := id.usable(), other.usable()
	return a.UUID != "" && b.UUID != "" || a.Serial != "" && b.Serial != ""
}

// A system is one of the computers that a BMC reports.
type system struct {
	name string // the last part of its Redfish path, or "ipmi"
	Identity
	sku string // Dell puts the SMBIOS serial number there
}

// String returns the value by which an admin accepts s, such as "Node0/QC36430183". It needs no
// quotes in a shell.
func (s system) String() string {
	id := s.usable()
	parts := slices.DeleteFunc([]string{s.name, id.UUID, id.Serial}, func(part string) bool { return part == "" })
	for i, part := range parts {
		parts[i] = url.QueryEscape(part)
	}
	return strings.Join(parts, "/")
}

// A claim says which system a BMC must report.
type claim struct {
	machine  Identity
	accepted string // if set, it replaces machine
}

func (c claim) admits(s system) bool {
	if c.accepted != "" {
		return strings.EqualFold(s.String(), c.accepted)
	}
	return s.matches(c.machine, s.sku)
}

// refuse explains why none of the systems, or more than one, is the machine.
func (c claim) refuse(reported ...system) error {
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
