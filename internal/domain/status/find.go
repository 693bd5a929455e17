package status

import (
	"slices"
	"strings"

	"muster.internal/api"
)

// Keys holds the IDs of one server's database records, so that a caller who has found the server in a
// Snapshot can read its current records.
type Keys struct {
	ID                                string // the api.MachineView.ID
	MachineID, ServerUUID, ExpectedID string // empty if there is no such record
	MACs                              []string
	// ExpectedNote is the note on the server's expected machine (the record that an operator imported in
	// advance). It is copied from the snapshot, because deriving it again would scan all such records.
	ExpectedNote string
}

func (e *entry) keys() Keys {
	k := Keys{ID: e.ID, MachineID: e.MachineID, ServerUUID: e.ServerUUID, ExpectedID: e.ExpectedID, ExpectedNote: e.expectedNote}
	for _, b := range e.Boots {
		k.MACs = append(k.MACs, b.MAC)
	}
	return k
}

// Find returns the keys of the one server that ref names. ref is an ID, a UUID, a name, a serial number, a MAC
// address or an IP address; api.StatusService has the rules.
func (s *Snapshot) Find(ref string) (Keys, error) {
	r := parseReference(ref)
	found := r.lookUp(s.entries())
	isAmbiguous := func() bool {
		views := make([]api.MachineView, len(found))
		for i, e := range found {
			views[i] = e.MachineView
		}
		return IsAmbiguous(ref, views)
	}
	if isAmbiguous() {
		found = r.mostTrusted(found)
	}
	if !isAmbiguous() {
		// The remaining entries are records of the same machine. Apply each test in turn to narrow them
		// down, but skip a test that no entry passes.
		for _, isPreferred := range []func(e *entry) bool{
			func(e *entry) bool { return isNode(&e.MachineView) },
			func(e *entry) bool {
				return r.is(e.ServerUUID) || slices.ContainsFunc(e.Boots, func(b api.BootSummary) bool { return b.MAC == r.mac })
			},
			func(e *entry) bool { return e.MachineState == api.MachineConflict },
			func(e *entry) bool { return e.MachineState == api.MachineKnown },
		} {
			if preferred := filter(found, isPreferred); len(preferred) > 0 {
				found = preferred
			}
		}
	}
	switch len(found) {
	case 0:
		return Keys{}, NotFound(ref)
	case 1:
		return found[0].keys(), nil
	}
	return Keys{}, api.Problemf(api.CodeInvalid, "%.70q matches %d machines, such as %s and %s; use one of these IDs",
		ref, len(found), found[0].ID, found[1].ID)
}

// IsAmbiguous reports whether the servers found for ref are different machines. They count as one machine if
// they all match ref by the same hardware identifier, and at most one of them is registered. The others are then
// further records of that machine: one that an operator imported, a boot record, or a report with a
// conflicting identity. The caller chooses the record that it needs.
func IsAmbiguous(ref string, found []api.MachineView) bool {
	r, registered := parseReference(ref), 0
	bySerial, byMAC, byUUID := true, true, true
	for i := range found {
		v := &found[i]
		bySerial = bySerial && r.isSerial(v)
		byMAC = byMAC && r.isMAC(v)
		byUUID = byUUID && r.isUUID(v)
		if v.ServerUUID != "" {
			registered++
		}
	}
	shareIdentifier := bySerial || byMAC || byUUID
	return len(found) > 1 && (registered > 1 || !shareIdentifier)
}

// A reference is a text that names a machine.
type reference struct {
	text      string // in lower case
	mac, uuid string // the text in normal form if it is a MAC address or a UUID, and otherwise empty
}

func parseReference(ref string) reference {
	r := reference{text: strings.ToLower(strings.TrimSpace(ref))}
	r.mac, _ = api.ParseMAC(ref)
	r.uuid, _ = api.ParseUUID(ref)
	return r
}

func (r reference) is(name string) bool { return name != "" && strings.EqualFold(name, r.text) }

// isReported reports whether r equals the given name, which a machine may have chosen for itself. It returns
// false if r is a UUID, so that a machine cannot pose as another by taking the other's UUID as its name.
func (r reference) isReported(name string) bool { return r.uuid == "" && r.is(name) }

func (r reference) isSerial(v *api.MachineView) bool { return r.isReported(v.Serial) }

func (r reference) isMAC(v *api.MachineView) bool { return slices.Contains(v.MACs, r.mac) }

func (r reference) isUUID(v *api.MachineView) bool {
	return api.MatchesID(v.UUID, r.text) || api.MatchesID(api.SwapUUID(v.UUID), r.text)
}

// isIdentifier reports whether r matches something that a server keeps when it leaves the fleet: its
// serial number, MAC address, UUID, machine ID or node ID.
func (r reference) isIdentifier(v *api.MachineView) bool {
	isHardware := r.isSerial(v) || r.isMAC(v) || r.isUUID(v)
	return isHardware || api.MatchesID(v.MachineID, r.text) || api.MatchesID(v.NodeID, r.text)
}

// isName reports whether r matches a hostname or an address, which can pass to another server.
func (r reference) isName(e *entry) bool {
	if r.isReported(e.Name) || r.isReported(e.Address) {
		return true
	}
	// The imported hostname counts only until the server has a node. The node may have been renamed since,
	// and a command with the old name must not change it.
	return e.NodeID == "" && r.isReported(e.expectedHostname)
}

// A trust ranks the servers that match the same name, by how certain it is that the name is really
// theirs. The server with the highest value wins.
type trust int

const (
	// unverified is for a name that a machine without approval reports, or the hostname or address of a
	// node that has left the fleet.
	unverified trust = iota
	// kept is for the name that a machine has kept through a reset. An admin gave it that name, but may since have
	// given it to another.
	kept
	// accepted is for a name of a machine that an admin has approved or imported.
	accepted
	// ownUUID is for the UUID under which a machine is registered. It is unique, but ranks below ownID
	// because the machine itself reports it.
	ownUUID
	// ownID is for an ID that muster has assigned. It always wins, so that every server can be named.
	ownID
)

// trustIn returns how certain it is that the name r really belongs to server v. v must match r.
func (r reference) trustIn(v *api.MachineView) trust {
	switch {
	case hasID(v, r.text):
		return ownID
	case r.is(v.ServerUUID):
		return ownUUID
	case inFleet(v), v.Registration == api.Approved && v.NodeID == "", v.Registration == api.SettingUp:
		return accepted // an admin has approved the machine
	case v.ExpectedID != "" && v.ServerUUID == "":
		return accepted // an admin has imported the machine, which has not registered yet
	case v.NodeID != "" && r.isIdentifier(v):
		// A former node keeps its identifiers, but its hostname and address may have passed to another server.
		return accepted
	case v.NameIsKept && r.is(v.Name):
		return kept
	}
	return unverified
}

// highest returns the highest trust that any of the found servers has for the name r.
func (r reference) highest(found []*entry) (best trust) {
	for _, e := range found {
		best = max(best, r.trustIn(&e.MachineView))
	}
	return best
}

func (r reference) mostTrusted(found []*entry) []*entry {
	best := r.highest(found)
	return filter(found, func(e *entry) bool { return r.trustIn(&e.MachineView) == best })
}

// MostTrusted takes the servers that match the name ref, and returns those to which the name most certainly
// belongs, such as an approved machine rather than an unapproved one.
// A command that destroys something must not use MostTrusted, because the operator
// may have meant one of the other servers.
func MostTrusted(ref string, found []api.MachineView) (best []api.MachineView) {
	entries := make([]*entry, len(found))
	for i := range found {
		entries[i] = &entry{MachineView: found[i]}
	}
	for _, e := range parseReference(ref).mostTrusted(entries) {
		best = append(best, e.MachineView)
	}
	return best
}

// lookUp returns every server that an operator can have meant by r. These are the matching servers that trustIn
// ranks highest, and also lower-ranked servers that have r as a hardware identifier, which the operator may have
// read off a chassis. The lower-ranked servers are left out if r is an ID that muster has assigned. If r is the
// UUID of a registered machine, they are included only if their identity is in conflict.
//
// newNameIndex must index every field that is matched here.
func (r reference) lookUp(all []*entry) []*entry {
	found := filter(all, func(e *entry) bool {
		return hasID(&e.MachineView, r.text) || r.isIdentifier(&e.MachineView) || r.isName(e)
	})
	best := r.highest(found)
	return filter(found, func(e *entry) bool {
		isAccepted := best == accepted || best == kept
		mayCompete := isAccepted || best == ownUUID && e.MachineState == api.MachineConflict
		return r.trustIn(&e.MachineView) == best || mayCompete && r.isIdentifier(&e.MachineView)
	})
}

// Selects reports whether the given name, used in a command, would select the registered machine with
// the given UUID and no other server.
func (s *Snapshot) Selects(name, serverUUID string) bool {
	found := parseReference(name).lookUp(s.entries())
	return len(found) == 1 && found[0].ServerUUID == serverUUID
}

// hasID reports whether id is one of the IDs that muster has assigned to a server.
func hasID(v *api.MachineView, id string) bool {
	if id == "" {
		return false
	}
	return v.ID == id || v.NodeID == id || v.ExpectedID == id
}

func isNode(v *api.MachineView) bool { return v.NodeID != "" && v.NodeState != api.NodeDecommissioned }

// A nameIndex maps each name, ID prefix and short ID, in lower case, to the servers that may match it. It narrows
// the input of lookUp, which would otherwise be too slow to run once for every server of a fleet.
type nameIndex map[string][]*entry

func newNameIndex(all []*entry) nameIndex {
	index := make(nameIndex, 8*len(all))
	for _, e := range all {
		keys := append([]string{e.Name, e.Serial, e.Address, e.expectedHostname, e.ID, e.NodeID, e.ExpectedID}, e.MACs...)
		for _, id := range []string{e.MachineID, e.NodeID, e.UUID, api.SwapUUID(e.UUID)} {
			shortID := id[max(len(id)-api.ShortIDLength, 0):]
			keys = append(keys, idPrefix(id), shortID)
		}
		for _, key := range keys {
			key = strings.ToLower(key)
			if key != "" {
				index[key] = append(index[key], e)
			}
		}
	}
	return index
}

func idPrefix(id string) string { return id[:min(len(id), api.MinIDPrefix)] }

// sharedNames returns those of e's name, serial number and UUID that would also select another server, and so
// must not appear in suggested commands. Servers are compared by ID, because the index may have an older entry
// for the same server.
func (index nameIndex) sharedNames(e *entry) (shared []string) {
	for _, name := range slices.Compact([]string{e.Name, e.Serial}) {
		r := parseReference(name)
		others := filter(slices.Concat(index[r.text], index[idPrefix(r.text)], index[r.mac]), func(o *entry) bool { return o.ID != e.ID })
		if len(others) > 0 && slices.ContainsFunc(r.lookUp(append(others, e)), func(o *entry) bool { return o != e }) {
			shared = append(shared, name)
		}
	}
	// A machine chooses its UUID too, and could report one that is the ID of another server.
	hasUUIDAsID := func(o *entry) bool { return o.ID != e.ID && hasID(&o.MachineView, e.ServerUUID) }
	if slices.ContainsFunc(index[e.ServerUUID], hasUUIDAsID) {
		shared = append(shared, e.ServerUUID)
	}
	return shared
}

// Argument returns the word that selects server v in a command that is suggested to an operator. The caller
// passes the server's name or serial number, which is returned if it is safe to paste into a shell and selects
// no other server. Otherwise the result is the server's UUID or ID.
func Argument(v *api.MachineView, name string) string {
	return argumentOr(v, name, FullID(v))
}

// FullID returns a server's UUID if it has one that selects no other server, and otherwise its ID.
func FullID(v *api.MachineView) string {
	if v.ServerUUID == "" || slices.Contains(v.SharedNames, v.ServerUUID) {
		return v.ID
	}
	return v.ServerUUID
}

// argumentOr is like Argument, but falls back to the given id.
func argumentOr(v *api.MachineView, name, id string) string {
	if slices.Contains(v.SharedNames, name) {
		return id
	}
	return CommandArgument(name, id)
}

// NotFound returns the error for a ref that names no server.
func NotFound(ref string) error {
	return api.Problemf(api.CodeNotFound, "no machine has the name, ID, UUID, serial number or MAC address %.70q", ref)
}

func filter(all []*entry, matches func(e *entry) bool) (found []*entry) {
	for _, e := range all {
		if matches(e) {
			found = append(found, e)
		}
	}
	return found
}

// Owner returns the keys of the server that has a record with this ID or MAC address.
func (s *Snapshot) Owner(id string) (k Keys, found bool) {
	if id == "" {
		return k, false
	}
	for _, e := range s.entries() {
		switch id {
		case e.NodeID, e.ServerUUID, e.MachineID, e.ExpectedID:
			return e.keys(), true
		}
		if slices.ContainsFunc(e.Boots, func(b api.BootSummary) bool { return b.MAC == id }) {
			return e.keys(), true
		}
	}
	return k, false
}

// Detail returns the server with the given ID. r holds its current records, which the caller has read by the
// server's Keys. The facts about the rest of the fleet come from the snapshot.
func (s *Snapshot) Detail(id string, r Records) (api.MachineDetail, error) {
	for _, records := range join(&r) {
		if e := s.facts.newEntry(records); e.ID == id {
			return api.MachineDetail{MachineView: e.MachineView, MachineRecords: *records, AttentionItems: e.items, AsOf: s.AsOf()}, nil
		}
	}
	return api.MachineDetail{}, NotFound(id)
}
