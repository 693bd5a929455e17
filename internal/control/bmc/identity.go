package bmc

import (
	"cmp"
	"fmt"
	"slices"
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

func wrongMachine(expected Identity, reported ...Identity) error {
	var found []string
	for _, id := range reported[:min(len(reported), 4)] {
		found = append(found, id.describe())
	}
	if len(reported) == 1 && !reported[0].isComparableTo(expected) { // the address may well be right
		return fmt.Errorf("%w, as far as muster can tell: the machine has %s and the BMC reports %s, which leaves nothing to compare; "+
			"set the serial number in the BMC, or confirm it once the machine has booted and reported its UUID", ErrWrongMachine, expected.describe(), found[0])
	}
	return fmt.Errorf("%w: the machine has %s, but the BMC reports %s; check the BMC's address",
		ErrWrongMachine, expected.describe(), cmp.Or(strings.Join(found, ", and "), "no system"))
}
