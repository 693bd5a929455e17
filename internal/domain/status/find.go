package status

import (
	"slices"
	"strings"

	"muster.internal/api"
)

// Keys identifies the records of one server, so that they can be read again.
type Keys struct {
	ID                                string // of the view
	MachineID, ServerUUID, ExpectedID string // empty if there is no such record
	MACs                              []string
	// ExpectedNote is the note of the imported row, which takes a scan of all rows to derive.
	ExpectedNote string
}

func (e *entry) keys() Keys {
	k := Keys{ID: e.ID, MachineID: e.MachineID, ServerUUID: e.ServerUUID, ExpectedID: e.ExpectedID, ExpectedNote: e.expectedNote}
	for _, b := range e.Boots {
		k.MACs = append(k.MACs, b.MAC)
	}
	return k
}

// Find returns the keys of the server that ref names. See api.StatusService.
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

// IsAmbiguous reports whether the servers that ref can stand for are different machines. They may be one
// if they share the hardware identifier ref and at most one is registered: the others are then an imported
// row, a boot record or a conflict, and the caller chooses the record that it needs.
func IsAmbiguous(ref string, found []api.MachineView) bool {
	r, registered := parseReference(ref), 0
	bySerial, byMAC, byUUID := true, true, true
	for i := range found {
		v := &found[i]
		bySerial, byMAC, byUUID = bySerial && r.isSerial(v), byMAC && r.isMAC(v), byUUID && r.isUUID(v)
		if v.ServerUUID != "" {
			registered++
		}
	}
	return len(found) > 1 && (registered > 1 || !bySerial && !byMAC && !byUUID)
}

// A reference is a text that names a machine.
type reference struct {
	text      string // in lower case
	mac, uuid string // empty unless the text is one
}

func parseReference(ref string) reference {
	r := reference{text: strings.ToLower(strings.TrimSpace(ref))}
	r.mac, _ = api.ParseMAC(ref)
	r.uuid, _ = api.ParseUUID(ref)
	return r
}

func (r reference) is(name string) bool { return name != "" && strings.EqualFold(name, r.text) }

// isReported is like is, for a text that a machine can choose. That never stands for a UUID.
func (r reference) isReported(name string) bool { return r.uuid == "" && r.is(name) }

func (r reference) isSerial(v *api.MachineView) bool { return r.isReported(v.Serial) }

func (r reference) isMAC(v *api.MachineView) bool { return slices.Contains(v.MACs, r.mac) }

func (r reference) isUUID(v *api.MachineView) bool {
	return api.MatchesID(v.UUID, r.text) || api.MatchesID(api.SwapUUID(v.UUID), r.text)
}

// isIdentifier reports whether r matches something that a server keeps when it leaves the fleet.
func (r reference) isIdentifier(v *api.MachineView) bool {
	return r.isSerial(v) || r.isMAC(v) || r.isUUID(v) || api.MatchesID(v.MachineID, r.text) || api.MatchesID(v.NodeID, r.text)
}

// isName reports whether r matches a hostname or an address, which can pass to another server.
func (r reference) isName(e *entry) bool {
	// A node may have been renamed since its import, and an old name must not direct a change to it.
	return r.isReported(e.Name) || r.isReported(e.Address) || e.NodeID == "" && r.isReported(e.expectedHostname)
}

// A trust ranks the claim of a server to a name that it matches.
type trust int

const (
	unverified trust = iota // reported by a machine that no admin has admitted, or given up by one that has left
	accepted                // of a machine that an admin has approved or imported
	ownUUID                 // registrations have distinct UUIDs, but a machine chooses its own
	ownID                   // assigned by muster, so that every server can be named
)

func (r reference) trustIn(v *api.MachineView) trust {
	switch {
	case hasID(v, r.text):
		return ownID
	case r.is(v.ServerUUID):
		return ownUUID
	case inFleet(v), v.Registration == api.Approved && v.NodeID == "", v.Registration == api.SettingUp,
		v.ExpectedID != "" && v.ServerUUID == "",
		v.NodeID != "" && r.isIdentifier(v): // a former node's hostname and address may have passed to another
		return accepted
	}
	return unverified
}

// highest returns the trust of the best claim.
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

// MostTrusted returns those servers that have the best claim to ref. found is what a list with that name
// returned. A command that destroys something must not use it, because one of the others may have been meant.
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

// lookUp returns every server that an operator can have meant: those with the most trusted claim to the
// name, and their rivals. A rival has the name as a hardware identifier, which the operator may have read
// off its chassis. An ID has no rivals, and a UUID only its conflicts.
// newNameIndex must know everything that is matched here.
func (r reference) lookUp(all []*entry) []*entry {
	found := filter(all, func(e *entry) bool {
		return hasID(&e.MachineView, r.text) || r.isIdentifier(&e.MachineView) || r.isName(e)
	})
	best := r.highest(found)
	return filter(found, func(e *entry) bool {
		mayRival := best == accepted || best == ownUUID && e.MachineState == api.MachineConflict
		return r.trustIn(&e.MachineView) == best || mayRival && r.isIdentifier(&e.MachineView)
	})
}

// Selects reports whether name stands for the registered machine, and for no other server.
func (s *Snapshot) Selects(name, serverUUID string) bool {
	found := parseReference(name).lookUp(s.entries())
	return len(found) == 1 && found[0].ServerUUID == serverUUID
}

func hasID(v *api.MachineView, id string) bool {
	return id != "" && (v.ID == id || v.NodeID == id || v.ExpectedID == id)
}

func isNode(v *api.MachineView) bool { return v.NodeID != "" && v.NodeState != api.NodeDecommissioned }

// A nameIndex narrows the servers that lookUp must consider, so that it can run for every server of a fleet.
type nameIndex map[string][]*entry

func newNameIndex(all []*entry) nameIndex {
	x := make(nameIndex, 8*len(all))
	for _, e := range all {
		keys := append([]string{e.Name, e.Serial, e.Address, e.expectedHostname, e.ID, e.NodeID, e.ExpectedID}, e.MACs...)
		for _, id := range []string{e.MachineID, e.NodeID, e.UUID, api.SwapUUID(e.UUID)} {
			keys = append(keys, idPrefix(id), id[max(len(id)-api.ShortIDLength, 0):])
		}
		for _, key := range keys {
			if key = strings.ToLower(key); key != "" {
				x[key] = append(x[key], e)
			}
		}
	}
	return x
}

func idPrefix(id string) string { return id[:min(len(id), api.MinIDPrefix)] }

// sharedNames returns api.MachineView.SharedNames. The index may have an older entry for the same server.
func (x nameIndex) sharedNames(e *entry) (shared []string) {
	for _, name := range slices.Compact([]string{e.Name, e.Serial}) {
		r := parseReference(name)
		others := filter(slices.Concat(x[r.text], x[idPrefix(r.text)], x[r.mac]), func(o *entry) bool { return o.ID != e.ID })
		if len(others) > 0 && slices.ContainsFunc(r.lookUp(append(others, e)), func(o *entry) bool { return o != e }) {
			shared = append(shared, name)
		}
	}
	if slices.ContainsFunc(x[e.ServerUUID], func(o *entry) bool { return o.ID != e.ID && hasID(&o.MachineView, e.ServerUUID) }) {
		shared = append(shared, e.ServerUUID) // a machine chooses its UUID too
	}
	return shared
}

// Argument returns a server's name or serial number if it can stand for that server, and no other, in a
// command. Otherwise it returns an ID.
func Argument(v *api.MachineView, name string) string {
	return argumentOr(v, name, FullID(v))
}

// FullID returns a server's UUID if that selects it, and otherwise its ID.
func FullID(v *api.MachineView) string {
	if v.ServerUUID == "" || slices.Contains(v.SharedNames, v.ServerUUID) {
		return v.ID
	}
	return v.ServerUUID
}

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
		if e.NodeID == id || e.ServerUUID == id || e.MachineID == id || e.ExpectedID == id ||
			slices.ContainsFunc(e.Boots, func(b api.BootSummary) bool { return b.MAC == id }) {
			return e.keys(), true
		}
	}
	return k, false
}

// Detail returns the server with the given ID from r, which was read with its Keys.
func (s *Snapshot) Detail(id string, r Records) (api.MachineDetail, error) {
	for _, records := range join(&r) {
		if e := s.facts.newEntry(records); e.ID == id {
			return api.MachineDetail{MachineView: e.MachineView, MachineRecords: *records, AttentionItems: e.items, AsOf: s.AsOf()}, nil
		}
	}
	return api.MachineDetail{}, NotFound(id)
}
