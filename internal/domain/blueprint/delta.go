package blueprint

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
)

// A Delta stores a blueprint as its differences from its parent. Its size depends on the size of the
// change, not on that of the fleet.
type Delta struct {
	// Rest is the blueprint without the lists below. A new field of api.Blueprint is stored here in full.
	Rest     api.Blueprint            `json:"rest"`
	Modules  []run[module.Module]     `json:"modules"`
	Nodes    []run[api.BlueprintNode] `json:"nodes"`
	Rollouts []run[api.Rollout]       `json:"rollouts,omitempty"`
	Guests   []run[api.Guest]         `json:"guests,omitempty"`
	Records  []run[api.DNSRecord]     `json:"records,omitempty"`
	// SameGroups lists the keys of api.Blueprint.Groups whose values are the same as in the parent.
	// Rest.Groups omits those keys.
	SameGroups []string `json:"same_groups,omitempty"`
}

// A run encodes a stretch of one of a blueprint's lists. The stretch consists of Count items copied from the
// parent blueprint's list, starting at index From, followed by the items in New.
type run[T any] struct {
	From  int `json:"from,omitempty"`
	Count int `json:"count,omitempty"`
	New   []T `json:"new,omitempty"`
}

// NewDelta returns the delta that turns parent into b.
func NewDelta(parent, b *api.Blueprint) Delta {
	d := Delta{
		Rest: *b,
		Modules: findRuns(parent.Modules, b.Modules, func(m *module.Module) string {
			return fmt.Sprint(m.Name, "@", m.Version)
		}),
		Nodes:    findRuns(parent.Nodes, b.Nodes, func(n *api.BlueprintNode) string { return n.ID }),
		Rollouts: findRuns(parent.Rollouts, b.Rollouts, func(r *api.Rollout) string { return r.ID }),
		Guests:   findRuns(parent.Guests, b.Guests, func(g *api.Guest) string { return g.ID }),
		Records:  findRuns(recordsOf(parent), recordsOf(b), func(r *api.DNSRecord) string { return r.Placement }),
	}
	d.Rest.Modules, d.Rest.Nodes, d.Rest.Rollouts, d.Rest.Guests = nil, nil, nil, nil
	if b.DNS != nil {
		d.Rest.DNS = new(*b.DNS)
		d.Rest.DNS.Records = nil
	}
	d.Rest.Groups = maps.Clone(b.Groups)
	for _, key := range slices.Sorted(maps.Keys(b.Groups)) {
		if was, found := parent.Groups[key]; found && slices.Equal(was, b.Groups[key]) {
			d.SameGroups = append(d.SameGroups, key)
			delete(d.Rest.Groups, key)
		}
	}
	return d
}

// Apply returns the blueprint that d was made from. It shares memory with parent and d.
func (d Delta) Apply(parent *api.Blueprint) (*api.Blueprint, error) {
	b := d.Rest
	fits := b.Parent == parent.ID // cleared if d refers to anything that parent lacks
	b.Modules = joinRuns(parent.Modules, d.Modules, &fits)
	b.Nodes = joinRuns(parent.Nodes, d.Nodes, &fits)
	b.Rollouts = joinRuns(parent.Rollouts, d.Rollouts, &fits)
	b.Guests = joinRuns(parent.Guests, d.Guests, &fits)
	if b.DNS != nil {
		b.DNS = new(*b.DNS)
		b.DNS.Records = joinRuns(recordsOf(parent), d.Records, &fits)
	}
	if len(d.SameGroups) > 0 {
		b.Groups = map[string][]api.GroupMember{}
		maps.Copy(b.Groups, d.Rest.Groups)
	}
	for _, key := range d.SameGroups {
		members, found := parent.Groups[key]
		b.Groups[key] = members
		fits = fits && found
	}
	if !fits {
		return nil, fmt.Errorf("blueprint %s is not stored as a change to blueprint %s", b.ID, parent.ID)
	}
	return &b, nil
}

func recordsOf(b *api.Blueprint) []api.DNSRecord {
	if b.DNS == nil {
		return nil
	}
	return b.DNS.Records
}

// findRuns encodes list as runs of items copied from the parent's list, each followed by new items.
// The function key serves only to find the parent's item with which to compare an item, so keys need not
// be unique.
func findRuns[T any](parent, list []T, key func(*T) string) []run[T] {
	if list == nil {
		return nil
	}
	positions := make(map[string]int, len(parent))
	for i := range parent {
		positions[key(&parent[i])] = i
	}
	runs := []run[T]{{}}
	for i := range list {
		last := &runs[len(runs)-1]
		at, found := positions[key(&list[i])]
		switch {
		case !found || !encodeAlike(&parent[at], &list[i]):
			last.New = append(last.New, list[i])
		case last.New == nil && at == last.From+last.Count:
			last.Count++
		default:
			runs = append(runs, run[T]{From: at, Count: 1})
		}
	}
	return runs
}

// encodeAlike reports whether a and b have the same JSON encoding. reflect.DeepEqual is not enough:
// a decoded value can differ from a computed one in a nil list or a time's monotonic reading.
func encodeAlike(a, b any) bool {
	if reflect.DeepEqual(a, b) {
		return true
	}
	x, err := json.Marshal(a)
	if err != nil {
		return false
	}
	y, err := json.Marshal(b)
	return err == nil && bytes.Equal(x, y)
}

// joinRuns is the inverse of findRuns. It sets *fits to false if a run reaches outside the parent's
// list.
func joinRuns[T any](parent []T, runs []run[T], fits *bool) []T {
	if runs == nil {
		return nil
	}
	size := 0
	for _, r := range runs {
		if r.From < 0 || r.Count < 0 || r.From+r.Count > len(parent) {
			*fits = false
			return nil
		}
		size += r.Count + len(r.New)
	}
	list := make([]T, 0, size)
	for _, r := range runs {
		list = append(list, parent[r.From:r.From+r.Count]...)
		list = append(list, r.New...)
	}
	return list
}
