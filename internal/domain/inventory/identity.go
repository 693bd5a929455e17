package inventory

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
)

// Evidence holds the values that distinguish one machine from another.
type Evidence struct {
	UUID string
	// SharedUUID is true if many boards have this UUID.
	SharedUUID bool
	Serial     string   // empty if the firmware reports a placeholder
	MACs       []string // permanent addresses, except those that many machines have
	Disks      []string // disk identities
	// DiskSerials holds the known serial numbers of the disks with each identity.
	DiskSerials map[string][]string
	// Stamps has, for each storage pool found on the disks, the UUID of the machine for which that
	// pool was created.
	Stamps []string
	// Key identifies the node credential that the machine authenticated with. It is
	// empty if the machine has none yet.
	Key string
}

// Evidence returns the identifying values in f, ignoring those shared by many machines.
func (f Facts) Evidence() Evidence { return builtin.Evidence(f) }

// An Outcome is the result of comparing the identifying values (Evidence) of two
// machines.
type Outcome string

const (
	Same               Outcome = "same"
	SameHardwareNewKey Outcome = "same_hardware_new_key"
	SameKeyNewHardware Outcome = "same_key_new_hardware"
	Conflict           Outcome = "conflict"
	New                Outcome = "new"
)

// A Verdict is the outcome of comparing two machines' identifiers, with a human-readable reason.
// For a conflict, Case determines how an operator can resolve it.
type Verdict struct {
	Outcome Outcome
	Case    Case
	Reason  string
}

// A relation is the result of comparing one kind of identifying value, such as the MAC
// addresses of two machines.
type relation string

const (
	agrees   relation = "agrees"
	differs  relation = "differs"
	missing  relation = "missing" // one side has no value
	allAgree relation = "whole"   // two sets have the same members; also matches a rule that wants agrees
	ignored  relation = ""        // wildcard, used only in rules
)

// A rule maps the relations of UUID, serial number, MACs and disks to an outcome. The
// first matching rule wins. The last rule for each UUID relation always matches.
type rule struct {
	uuid, serial, macs, disks relation
	outcome                   Outcome
	kind                      Case
	reason                    string
}

// rules decides whether a candidate is a known machine. The first four columns say how
// their UUID, serial number, MAC addresses and disks compare. They are followed by the
// outcome, the kind of identity conflict (if any) and the reason shown to operators.
var rules = []rule{
	// Same UUID.
	{agrees, agrees, agrees, ignored, Same, "", "the UUID, serial number and a NIC match"},
	{agrees, agrees, differs, agrees, Same, "", "the UUID, serial number and a disk match; the NICs were replaced"},
	{agrees, differs, agrees, agrees, Same, "", "the UUID, a NIC and a disk match, although the serial number differs"},
	{agrees, agrees, missing, ignored, Same, "", "the UUID and serial number match"},
	{agrees, missing, agrees, ignored, Same, "", "the UUID and a NIC match"},
	{agrees, missing, missing, agrees, Same, "", "the UUID and a disk match"},
	{agrees, missing, missing, missing, Same, "", "the UUID matches and no other evidence conflicts"},
	{agrees, agrees, differs, ignored, Conflict, OneChassis,
		"the UUID and serial number match, but no NIC or disk does: some vendors give all blades in a chassis the same identity"},
	{agrees, differs, agrees, ignored, Conflict, SerialChanged, "the UUID and a NIC match, but the serial number differs"},
	{agrees, differs, ignored, agrees, Conflict, DisksMoved,
		"the UUID and a disk match, but the serial number and NICs differ: the disks may have moved to another machine"},
	{agrees, differs, ignored, ignored, Conflict, OneUUID, "the UUID matches, but the serial number differs"},
	{agrees, ignored, differs, ignored, Conflict, OneUUID, "the UUID matches, but no NIC does"},
	{agrees, ignored, ignored, ignored, Conflict, OneUUID, "the UUID matches, but no disk does"},
	// Different UUID.
	{differs, agrees, agrees, ignored, Conflict, UUIDChanged,
		"the serial number and a NIC match, but the UUID differs: the firmware or BMC was changed"},
	{differs, missing, agrees, agrees, Conflict, UUIDChanged,
		"a NIC and a disk match, but the UUID differs: the firmware or BMC was changed"},
	{differs, differs, agrees, agrees, Conflict, BoardSwapped,
		"a NIC and a disk match, but the UUID and serial number differ: the board was replaced"},
	{differs, ignored, agrees, ignored, Conflict, NICMoved,
		"a NIC matches, but the UUID differs: the NIC or USB adapter was moved, or two machines have the same MAC address"},
	{differs, agrees, ignored, agrees, Conflict, UUIDChanged, "the serial number and a disk match, but the UUID differs"},
	{differs, ignored, ignored, allAgree, Conflict, BoardSwapped,
		"all disks match, but the UUID differs: the board was replaced, the disks were moved, or two virtual machines share a disk"},
	{differs, ignored, ignored, ignored, New, "", "the UUID differs and no NIC matches"},
	// Missing or shared UUID.
	{missing, ignored, agrees, ignored, Same, "", "a NIC matches (the UUID is a vendor default and is ignored)"},
	{missing, agrees, ignored, agrees, Same, "",
		"the serial number and a disk match (the UUID is a vendor default and is ignored)"},
	{missing, ignored, ignored, ignored, Conflict, DefaultUUID,
		"the UUID is a vendor default shared by many boards, and no NIC matches: set a unique UUID in the machine's firmware"},
}

// Judge decides whether a candidate machine is the same as a known one, from their hardware
// identifiers and credentials. It uses no weighted score: a single rule matches and supplies the reason.
func Judge(known, candidate Evidence) Verdict {
	v := judgeHardware(known, candidate)
	if known.Key == "" || candidate.Key == "" {
		return v
	}
	sameKey := known.Key == candidate.Key
	switch {
	case sameKey && v.Outcome != Same:
		return Verdict{SameKeyNewHardware, KeyMoved, "it has this node's credential, but " + v.Reason}
	case !sameKey && v.Outcome == Same:
		return Verdict{SameHardwareNewKey, "", v.Reason + "; its credential differs"}
	}
	return v
}

// judgeHardware compares two machines by their hardware alone, and returns the verdict of the first rule
// that matches.
func judgeHardware(a, b Evidence) Verdict {
	uuid := compareUUIDs(a, b)
	serial := compareTexts(a.Serial, b.Serial)
	macs, mac := compareSets(a.MACs, b.MACs)
	disks, disk := compareDisks(a, b)
	for _, r := range rules {
		boardMatches := relationMatches(r.uuid, uuid) && relationMatches(r.serial, serial)
		partsMatch := relationMatches(r.macs, macs) && relationMatches(r.disks, disks)
		if boardMatches && partsMatch {
			v := Verdict{r.outcome, r.kind, r.reason + describeEvidence(a, b, serial, mac, disk)}
			if v.Case == NICMoved {
				v.Reason += SharedMACAdvice(mac)
			}
			return v
		}
	}
	panic("inventory: no identity rule matched")
}

// SharedMACAdvice returns advice to append to the reason of a conflict in which two machines have this
// MAC address.
func SharedMACAdvice(mac string) string {
	return "; if many machines have this address, run muster machine identity shared add mac " + mac
}

// relationMatches reports whether the observed relation, have, satisfies the relation that a rule wants.
func relationMatches(want, have relation) bool {
	if want == agrees && have == allAgree {
		return true
	}
	return want == ignored || want == have
}

// describeEvidence returns a parenthesized list to append to a rule's reason: the two machines' serial
// numbers if they differ, and the given MAC address and disk, which the machines have in common.
func describeEvidence(a, b Evidence, serial relation, mac, disk string) string {
	var parts []string
	if serial == differs {
		parts = append(parts, fmt.Sprintf("serial %s, now %s", a.Serial, b.Serial))
	}
	if mac != "" {
		parts = append(parts, "NIC "+mac)
	}
	if disk != "" {
		parts = append(parts, "disk "+disk)
	}
	if len(parts) == 0 {
		return ""
	}
	return " (" + strings.Join(parts, "; ") + ")"
}

// compareUUIDs compares two machines' UUIDs. Equal UUIDs count as missing if many boards share the UUID.
func compareUUIDs(a, b Evidence) relation {
	switch {
	case a.UUID == "" || b.UUID == "":
		return missing
	case !api.SameUUID(a.UUID, b.UUID):
		return differs
	case a.SharedUUID || b.SharedUUID || SharedUUID(a.UUID):
		return missing
	}
	return agrees
}

// compareDisks compares two machines' sets of disks. If either machine has a pool that was created for
// the other's UUID, all disks count as matching. The second result names a matching disk, for messages.
func compareDisks(a, b Evidence) (relation, string) {
	for _, pair := range [][2]Evidence{{a, b}, {b, a}} {
		owner, holder := pair[0], pair[1]
		for _, stamp := range holder.Stamps {
			if owner.UUID != "" && !owner.SharedUUID && api.SameUUID(stamp, owner.UUID) {
				return allAgree, "with the pool of " + stamp
			}
		}
	}

	// Two disks with the same identity but different serial numbers are different disks. Rename b's disk
	// so that it does not match.
	b.Disks = slices.Clone(b.Disks)
	for i, id := range b.Disks {
		if serials, _ := compareSets(a.DiskSerials[id], b.DiskSerials[id]); serials == differs {
			b.Disks[i] = "another disk with " + id
		}
	}
	r, common := compareSets(a.Disks, b.Disks)
	if r == agrees && isSubset(a.Disks, b.Disks) && isSubset(b.Disks, a.Disks) {
		r = allAgree
	}
	return r, common
}

func isSubset(as, bs []string) bool {
	return !slices.ContainsFunc(as, func(a string) bool { return !slices.Contains(bs, a) })
}

func compareTexts(a, b string) relation {
	switch {
	case a == "" || b == "":
		return missing
	case strings.EqualFold(a, b):
		return agrees
	}
	return differs
}

// compareSets returns the relation of two sets and their first common member.
func compareSets(a, b []string) (relation, string) {
	if len(a) == 0 || len(b) == 0 {
		return missing, ""
	}
	for _, x := range a {
		if slices.Contains(b, x) {
			return agrees, x
		}
	}
	return differs, ""
}
