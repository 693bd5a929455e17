package shared

import (
	"encoding/json"
	"slices"

	"muster.internal/api"
)

// maxDifferences is how many versions an agent may miss before it gets a snapshot.
const maxDifferences = 64

// A Log is the newest version of a set, with the differences that led to it. Everything in it is
// encoded once, however many agents receive it. It is immutable, and the zero value is empty.
type Log struct {
	newest   Set
	snapshot json.RawMessage
	bases    []string          // the digest before each difference
	changes  []json.RawMessage // oldest first
}

// Version returns the newest version, or 0.
func (l Log) Version() int64 { return l.newest.Version }

// Append returns a new log whose newest version is next. Versions may have been skipped in between.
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

// Update returns the update of the set called name for an agent whose copy has the version has. needed
// is false if the log is empty, or if the copy is current or ahead. A copy can be ahead because another
// replica saw the change sooner.
func (l Log) Update(name string, has api.SharedVersion) (u api.SharedUpdate, needed bool) {
	if has.Version > l.Version() || has == l.newest.SharedVersion || l.Version() == 0 {
		return u, false
	}
	u = api.SharedUpdate{Name: name, SharedVersion: l.newest.SharedVersion, Base: has.Digest}
	if has.Digest == u.Digest { // only the version differs, as after a restore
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
