package shared

import (
	"encoding/json"
	"slices"

	"muster.internal/api"
)

// maxDifferences is how many differences between versions a Log keeps. An agent that has missed more
// receives the whole set instead.
const maxDifferences = 64

// A Log holds the newest version of a Set (the DNS zone or the overlay's peer list), with the differences
// that led to that version. The set and the differences are encoded as JSON once, however many agents
// receive them. A Log is immutable, and the zero value is empty.
type Log struct {
	newest   Set
	snapshot json.RawMessage
	bases    []string          // bases[i] is the digest of the set to which changes[i] applies
	changes  []json.RawMessage // oldest first
}

// Version returns the newest version, or 0.
func (l Log) Version() int64 { return l.newest.Version }

// Append returns a new log whose newest version is the given set. Its version number need not directly
// follow l.Version().
func (l Log) Append(next Set) Log {
	out := Log{newest: next, snapshot: encode(next.Entries)}
	if l.Version() == 0 {
		return out
	}

	// In a difference, an empty text means that the entry was deleted.
	difference := map[string]string{}
	for key := range l.newest.Entries {
		if next.Entries[key] == "" {
			difference[key] = ""
		}
	}
	for key, text := range next.Entries {
		if l.newest.Entries[key] != text {
			difference[key] = text
		}
	}

	from := max(0, len(l.changes)+1-maxDifferences) // drop the oldest difference if the log is full
	out.bases = append(slices.Clone(l.bases[from:]), l.newest.Digest)
	out.changes = append(slices.Clone(l.changes[from:]), encode(difference))
	return out
}

func encode(entries map[string]string) json.RawMessage {
	if len(entries) == 0 {
		return json.RawMessage("{}")
	}
	text, _ := json.Marshal(entries) // strings always encode
	return text
}

// Update returns the update that brings an agent's copy of the named set from the given version to the
// newest one. The result needed is false if the log is empty, or if the agent's copy is current or ahead.
// A copy can be ahead because another replica saw the change sooner.
func (l Log) Update(name string, has api.SharedVersion) (u api.SharedUpdate, needed bool) {
	if has.Version > l.Version() || has == l.newest.SharedVersion || l.Version() == 0 {
		return u, false
	}
	u = api.SharedUpdate{Name: name, SharedVersion: l.newest.SharedVersion, Base: has.Digest}
	if has.Digest == u.Digest { // only the version number differs, as after a restore of the database
		return u, true
	}

	// Send the differences since the agent's copy, unless they are unknown or larger than a snapshot.
	size := 0
	for i := len(l.changes) - 1; i >= 0; i-- {
		size += len(l.changes[i])
		if size > len(l.snapshot) {
			break
		}
		if l.bases[i] == has.Digest {
			u.Changes = l.changes[i:]
			return u, true
		}
	}
	u.Base, u.Changes = "", []json.RawMessage{l.snapshot}
	return u, true
}
