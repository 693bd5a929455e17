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
	found, _ := s.lookUp(ref)
	for _, state := range []api.MachineState{api.MachineConflict, api.MachineKnown} {
		if preferred := slices.DeleteFunc(slices.Clone(found), func(e *entry) bool { return e.MachineState != state }); len(preferred) > 0 {
			found = preferred
			break
		}
	}
	switch len(found) {
	case 0:
		return Keys{}, NotFound(ref)
	case 1:
		return found[0].keys(), nil
	}
	return Keys{}, api.Problemf(api.CodeInvalid, "%.70q matches %d machines, such as %s and %s; use a machine ID, a UUID or a MAC address", ref, len(found), found[0].ID, found[1].ID)
}

// lookUp holds the rules for naming a machine. It returns the servers with the best claim to ref, and
// their namesakes: the others that an operator can have meant. Real machines share serial numbers and
// UUID prefixes, and a machine in conflict has another's UUID or MAC address.
func (s *Snapshot) lookUp(ref string) (best, namesakes []*entry) {
	low := strings.ToLower(strings.TrimSpace(ref))
	mac, _ := api.ParseMAC(ref)
	uuid, _ := api.ParseUUID(ref)
	is := func(name string) bool { return name != "" && strings.EqualFold(name, low) }
	if best = s.filter(func(e *entry) bool { return is(e.ID) || is(e.NodeID) || is(e.ExpectedID) }); len(best) > 0 {
		return best, nil
	}
	hasHardware := func(e *entry) bool {
		return uuid != "" && e.UUID != "" && api.SameUUID(e.UUID, uuid) || slices.Contains(e.MACs, mac)
	}
	hasSerial := func(e *entry) bool { return uuid == "" && is(e.Serial) }
	hasUUIDPrefix := func(e *entry) bool { return api.MatchesID(e.UUID, low) || api.MatchesID(api.SwapUUID(e.UUID), low) }
	isNamed := func(e *entry) bool {
		// A node may have been renamed since its import, and an old name must not direct a change to it.
		return uuid == "" && (is(e.Serial) || is(e.Name) || is(e.Address) || e.NodeID == "" && is(e.expectedHostname)) ||
			api.MatchesID(e.MachineID, low) || api.MatchesID(e.NodeID, low) || hasUUIDPrefix(e)
	}
	isNode := func(e *entry) bool { return e.NodeID != "" && e.NodeState != api.NodeDecommissioned }
	// A machine chooses what it reports. That cannot shadow the key of another's record or
	// anything about a node, and a name that is also another's prefix is ambiguous.
	for _, matches := range []func(e *entry) bool{
		func(e *entry) bool { return isNode(e) && hasHardware(e) },
		func(e *entry) bool {
			return is(e.ServerUUID) || slices.ContainsFunc(e.Boots, func(b api.BootSummary) bool { return b.MAC == mac })
		},
		hasHardware,
		func(e *entry) bool { return isNode(e) && isNamed(e) },
		isNamed,
	} {
		if best = s.filter(matches); len(best) == 0 {
			continue
		}
		bySerial, byPrefix := slices.ContainsFunc(best, hasSerial), slices.ContainsFunc(best, hasUUIDPrefix)
		return best, s.filter(func(e *entry) bool {
			return !matches(e) && (bySerial && hasSerial(e) || byPrefix && hasUUIDPrefix(e) || e.MachineState == api.MachineConflict && hasHardware(e))
		})
	}
	return nil, nil
}

// NotFound returns the error for a ref that names no server.
func NotFound(ref string) error {
	return api.Problemf(api.CodeNotFound, "no machine has the name, ID, UUID, serial number or MAC address %.70q", ref)
}

func (s *Snapshot) filter(matches func(e *entry) bool) (found []*entry) {
	for _, e := range s.entries() {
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
