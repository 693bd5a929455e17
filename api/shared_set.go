package api

import (
	"encoding/json"
	"fmt"
	"strings"

	"muster.internal/api/resource"
)

// A SharedVersion identifies the content of a shared set. A shared set is data that many nodes
// receive alike: the DNS zone (resource.SharedZone) or the overlay's peers (resource.SharedPeers).
type SharedVersion struct {
	// Version increases with every change, and with every restore of the database.
	Version int64  `json:"version,omitempty"`
	Digest  string `json:"digest,omitempty"`
}

// A SharedUpdate brings an agent's copy of the DNS zone or of the overlay's peer list to a newer version.
type SharedUpdate struct {
	Name string `json:"name"`
	SharedVersion
	// Base is the digest of the copy to which Changes apply. It is empty if the update is a
	// snapshot, which replaces the whole copy.
	Base string `json:"base,omitempty"`
	// Changes are applied in order. Each is a JSON object that maps the keys of some entries of the
	// zone or peer list to their new text. An empty text removes the entry.
	Changes []json.RawMessage `json:"changes,omitempty"`
}

// A SharedCopy describes an agent's copy of the DNS zone or of the overlay's peer list. With an empty
// Digest, the agent asks for the whole content instead of the changes.
type SharedCopy struct {
	SharedVersion
	// Loaded is the version that is in effect in the node's files and services, or 0 if no version
	// is.
	Loaded int64 `json:"loaded,omitempty"`
}

// SharedCopies describes an agent's copies of the DNS zone and of the overlay's peer list.
type SharedCopies struct {
	Zone  SharedCopy `json:"zone,omitzero"`
	Peers SharedCopy `json:"peers,omitzero"`
	// Error is why a version could not be saved or loaded. The agent keeps trying.
	Error string `json:"error,omitempty"`
}

// Of returns &c.Zone for resource.SharedZone, &c.Peers for resource.SharedPeers, and nil for any other
// name.
func (c *SharedCopies) Of(name string) *SharedCopy {
	switch name {
	case resource.SharedZone:
		return &c.Zone
	case resource.SharedPeers:
		return &c.Peers
	}
	return nil
}

// Status returns the part of c that the control plane keeps: the loaded versions and the error.
func (c SharedCopies) Status() SharedStatus {
	return SharedStatus{Zone: c.Zone.Loaded, Peers: c.Peers.Loaded, Error: c.Error}
}

// A SharedStatus has the versions of the DNS zone and of the overlay's peer list that are in effect on
// a node. See SharedCopies.
type SharedStatus struct {
	Zone  int64  `json:"zone,omitempty"`
	Peers int64  `json:"peers,omitempty"`
	Error string `json:"error,omitempty"`
}

// SharedData returns a text for operators that says whether the node has loaded the current versions of
// the DNS zone and of the overlay's peer list. It returns "" if the node uses neither.
func (d NodeDetail) SharedData() string {
	var s SharedStatus
	if d.Link != nil {
		s = d.Link.Shared
	}
	var parts []string
	describe := func(name string, loaded int64) {
		switch current, used := d.SharedVersions[name]; {
		case !used: // the node does not receive this data, so there is nothing to say
		case loaded == 0:
			parts = append(parts, name+" not loaded")
		case loaded == current:
			parts = append(parts, fmt.Sprintf("%s version %d (current)", name, loaded))
		default:
			parts = append(parts, fmt.Sprintf("%s version %d (the current one is %d)", name, loaded, current))
		}
	}
	describe(resource.SharedZone, s.Zone)
	describe(resource.SharedPeers, s.Peers)
	if s.Error != "" {
		parts = append(parts, s.Error)
	}
	return strings.Join(parts, ", ")
}
