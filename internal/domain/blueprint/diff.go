package blueprint

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
)

// Kinds of change in a diff.
const (
	Added   = "added"
	Removed = "removed"
	Changed = "changed"
)

// Diff returns the differences between two blueprints (fleet-wide placement plans). It
// never includes the content of resources, such as the text of a file.
func Diff(from, to *api.Blueprint) api.BlueprintDiff {
	d := api.BlueprintDiff{From: from.ID, To: to.ID}
	moduleNames := func(m *module.Module) (id, name string) {
		return m.Name, fmt.Sprintf("%s version %d", m.Name, m.Version)
	}
	noFields := func(*module.Module) []field { return nil }
	d.Modules = diffLists(from.Modules, to.Modules, compareModules, moduleNames, noFields)

	compareNodes := func(a, b *api.BlueprintNode) int { return strings.Compare(a.ID, b.ID) }
	compareDisks := func(a, b *api.BlueprintDisk) int { return strings.Compare(a.ID, b.ID) }
	diskNames := func(d *api.BlueprintDisk) (id, name string) { return d.ID, d.ID }
	walkSorted(from.Nodes, to.Nodes, compareNodes, func(a, b *api.BlueprintNode) {
		n := api.BlueprintNodeDiff{BlueprintDifference: diffItem(a, b, nodeNames, nodeFields)}
		if a == nil {
			a = &api.BlueprintNode{}
		} else if b == nil {
			b = &api.BlueprintNode{}
		}
		before, after := sortedByID(a.Placements), sortedByID(b.Placements)
		n.Placements = diffLists(before, after, comparePlacements, placementNames, placementFields)
		n.Disks = diffLists(a.Disks, b.Disks, compareDisks, diskNames, diskFields)
		if n.Change != "" || len(n.Placements)+len(n.Disks) > 0 {
			n.Change = cmp.Or(n.Change, Changed)
			d.Nodes = append(d.Nodes, n)
		}
	})
	return d
}

func compareModules(a, b *module.Module) int {
	return cmp.Or(strings.Compare(a.Name, b.Name), cmp.Compare(a.Version, b.Version))
}

// DiffRollouts returns the differences between the rollouts of two blueprints.
func DiffRollouts(from, to *api.Blueprint) []api.BlueprintDifference {
	order := func(a, b *api.Rollout) int {
		return cmp.Or(strings.Compare(a.Module, b.Module), a.StartedAt.Compare(b.StartedAt), strings.Compare(a.ID, b.ID))
	}
	sorted := func(b *api.Blueprint) []api.Rollout {
		return slices.SortedFunc(slices.Values(b.Rollouts), func(a, b api.Rollout) int { return order(&a, &b) })
	}
	names := func(r *api.Rollout) (id, name string) { return r.ID, r.Title() }
	return diffLists(sorted(from), sorted(to), order, names, rolloutFields)
}

func rolloutFields(r *api.Rollout) []field {
	count := func(n int) string { return formatNumber(int64(n)) }
	all := []field{
		{"state", string(r.State)},
		{"reason", r.Reason},
		{"forced", formatFlag(r.Forced)},
		{"total", count(r.Total)},
		{"started", count(r.Started)},
		{"verified", count(r.Verified)},
		{"deferred", count(len(r.Deferred))},
	}
	// diffItem compares fields by position. That works because a rollout's list of nodes never changes.
	for _, n := range r.Nodes {
		all = append(all, field{"node " + n.Title, string(n.Step)})
	}
	return all
}

// NameBySerial uses the serial number as the name of each node in d that has no hostname. Blueprints
// do not store serial numbers, so the caller provides the lookup.
func NameBySerial(d api.BlueprintDiff, serial func(nodeID string) string) api.BlueprintDiff {
	for i := range d.Nodes {
		if n := &d.Nodes[i]; n.Name == n.ID {
			n.Name = cmp.Or(serial(n.ID), n.ID)
		}
	}
	return d
}

func sortedByID(all []api.BlueprintPlacement) []api.BlueprintPlacement {
	return slices.SortedFunc(slices.Values(all), func(a, b api.BlueprintPlacement) int { return comparePlacements(&a, &b) })
}

func comparePlacements(a, b *api.BlueprintPlacement) int { return strings.Compare(a.ID, b.ID) }

// A field is a compared field, formatted as text.
type field struct{ name, value string }

func nodeNames(n *api.BlueprintNode) (string, string) {
	return n.ID, cmp.Or(n.Hostname, n.ID)
}

func nodeFields(n *api.BlueprintNode) []field {
	return []field{
		{"hostname", n.Hostname},
		{"address", n.Address},
		{"overlay", n.Overlay.String()},
		{"state", string(n.State)},
		{"generation", formatNumber(n.Generation)},
	}
}

func placementNames(p *api.BlueprintPlacement) (string, string) { return p.ID, p.Name }

func placementFields(p *api.BlueprintPlacement) []field {
	// For a placement that is stopped but still declared, AsOf is not the generation of a removal.
	removed := p.AsOf
	if p.DeclaredStopped() {
		removed = 0
	}
	return []field{
		{"module", p.Module},
		{"version", formatNumber(p.Version)},
		{"state", string(p.State)},
		{"disk", p.Disk},
		{"transient disk", p.Transient},
		{"port", formatNumber(int64(p.Port))},
		{"first", formatFlag(p.First)},
		{"since generation", formatNumber(p.Since)},
		{"suspended", formatFlag(p.IsSuspended())},
		{"declared as stopped", formatFlag(p.DeclaredStopped())},
		{"removed in generation", formatNumber(removed)},
		{"ready for clean-up", formatFlag(p.StopConfirmed())},
		{"replaces", p.Replaces},
		{"hand-over", describeHandOver(p)},
		{"data abandoned", formatFlag(p.Abandoned)},
		{"data abandoned for version", formatNumber(p.AbandonedFor)},
		{"data abandoned at its path", formatFlag(p.AbandonedPath)},
		{"move requested", formatFlag(p.MoveRequested)},
		{"restart requested", formatFlag(p.RestartRequested)},
	}
}

func diskFields(d *api.BlueprintDisk) []field {
	return []field{
		{"unused", formatFlag(d.Unused)},
		{"since generation", formatNumber(d.AsOf)},
		{"ready to be decommissioned", formatFlag(d.Ready)},
	}
}

func formatNumber(n int64) string {
	if n == 0 {
		return ""
	}
	return strconv.FormatInt(n, 10)
}

func formatFlag(b bool) string {
	if b {
		return "yes"
	}
	return ""
}

// diffLists returns the differences between two lists that are sorted by the function order. The
// function names returns an item's ID and display name, and fields returns the values to compare.
func diffLists[T any](
	from, to []T, order func(a, b *T) int, names func(*T) (id, name string), fields func(*T) []field,
) (all []api.BlueprintDifference) {
	walkSorted(from, to, order, func(a, b *T) {
		if d := diffItem(a, b, names, fields); d.Change != "" {
			all = append(all, d)
		}
	})
	return all
}

// walkSorted walks two sorted lists, and calls the function do with each pair of items that compare as
// equal. For an item that is in only one list, the other argument is nil.
func walkSorted[T any](from, to []T, order func(a, b *T) int, do func(a, b *T)) {
	i, k := 0, 0
	for i < len(from) || k < len(to) {
		switch {
		case k == len(to) || i < len(from) && order(&from[i], &to[k]) < 0:
			do(&from[i], nil)
			i++
		case i == len(from) || order(&from[i], &to[k]) > 0:
			do(nil, &to[k])
			k++
		default:
			do(&from[i], &to[k])
			i, k = i+1, k+1
		}
	}
}

// diffItem compares two versions of an item. a is nil if the item was added, and b if it was
// removed. The result's Change is empty if they do not differ.
func diffItem[T any](a, b *T, names func(*T) (id, name string), fields func(*T) []field) (d api.BlueprintDifference) {
	add := func(f, from, to string) {
		if from != to {
			d.Fields = append(d.Fields, api.FieldChange{Field: f, From: from, To: to})
		}
	}
	switch {
	case a == nil:
		d.Change = Added
		d.ID, d.Name = names(b)
		for _, f := range fields(b) {
			add(f.name, "", f.value)
		}
	case b == nil:
		d.Change = Removed
		d.ID, d.Name = names(a)
	default:
		d.ID, d.Name = names(b)
		before, after := fields(a), fields(b)
		for i := range before {
			add(before[i].name, before[i].value, after[i].value)
		}
		if len(d.Fields) > 0 {
			d.Change = Changed
		}
	}
	return d
}

var marks = map[string]string{Added: "+", Removed: "-", Changed: "~"}

// Text formats a diff for display. Each line begins with +, - or ~ so that it can be
// colored.
func Text(d api.BlueprintDiff) string {
	t := new(strings.Builder)
	for _, m := range d.Modules {
		writeLine(t, "", "module ", m)
	}
	for _, r := range d.Rollouts {
		writeLine(t, "", "", r)
	}
	for _, n := range d.Nodes {
		n.Name = api.NodeTitle(n.ID, n.Name, "")
		writeLine(t, "", "node ", n.BlueprintDifference)
		for _, p := range n.Placements {
			writeLine(t, "  ", "", p)
		}
		for _, k := range n.Disks {
			writeLine(t, "  ", "disk ", k)
		}
	}
	if t.Len() == 0 {
		return "no changes\n"
	}
	return t.String()
}

// writeLine writes one difference as a line. The argument kind precedes the object's name, as in "node ".
func writeLine(t *strings.Builder, indent, kind string, d api.BlueprintDifference) {
	fmt.Fprintf(t, "%s%s %s%s", marks[d.Change], indent, kind, d.Name)
	separator := ": "
	for _, f := range d.Fields {
		t.WriteString(separator)
		separator = ", "
		switch {
		case f.From == "":
			fmt.Fprintf(t, "%s %s", f.Field, f.To)
		case f.To == "":
			fmt.Fprintf(t, "%s %s → none", f.Field, f.From)
		default:
			fmt.Fprintf(t, "%s %s → %s", f.Field, f.From, f.To)
		}
	}
	t.WriteString("\n")
}
