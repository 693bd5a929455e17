package agent

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// A Remarker is a Resources that can add to the report line of a resource.
type Remarker interface {
	// Remarks returns what an operator might not expect, such as a directory link that
	// leads elsewhere, or a side effect of the last change.
	Remarks(ref resource.Ref) []string
}

// withRemarks adds the loss of an original to a line, and the machine's remarks to one
// that is not simply ok.
func (a *applier) withRemarks(line resource.Line) resource.Line {
	if o, _ := a.ledger.Get(line.Ref); o.OriginalLost && !line.Released() {
		line.AddReason("its original was lost with the agent's state, and cannot be restored")
	}
	m, can := a.machine.(Remarker)
	if !can || line.Outcome == resource.OutcomeOK {
		return line
	}
	all := m.Remarks(line.Ref)
	if line.Reason != "" {
		all = slices.Insert(all, 0, line.Reason)
	}
	line.Reason = strings.Join(all, "; ")
	return line
}

// keepUnnamedAccess adjusts an adopted file or directory so that it keeps the mode, owner
// and group that its declaration leaves out. It returns a copy of r with their present
// values, and want without them. Other resources are returned as they are.
func keepUnnamedAccess(r *resource.Resource, o resource.Owned, current, want resource.State) (*resource.Resource, resource.State) {
	adopted := o.Origin == resource.OriginAdopted || o.Origin == resource.OriginFound && r.Adopt
	if !adopted || r.Absent || r.File == nil && r.Directory == nil {
		return r, want
	}
	from := current
	if from[resource.FieldType] != string(r.Kind()) { // it was deleted or replaced
		from = o.Found
	}
	if from[resource.FieldType] != string(r.Kind()) { // a link has nothing to pass on
		return r, want
	}
	filled := *r
	var mode, owner, group *string
	if r.File != nil {
		f := *r.File
		filled.File, mode, owner, group = &f, &f.Mode, &f.Owner, &f.Group
	} else {
		d := *r.Directory
		filled.Directory, mode, owner, group = &d, &d.Mode, &d.Owner, &d.Group
	}
	want = maps.Clone(want)
	keep := func(declared *string, field, value string) {
		if *declared != "" {
			return
		}
		*declared = value
		// An earlier declaration may have named the default. Dropping one that still holds would
		// change the ledger entry, and so restart the file's services.
		if o.Conflict || o.Applied[field] != want[field] || from[field] != want[field] {
			delete(want, field)
		}
	}
	keep(owner, resource.FieldOwner, cmp.Or(from[resource.FieldOwnerID], from[resource.FieldOwner]))
	keep(group, resource.FieldGroup, cmp.Or(from[resource.FieldGroupID], from[resource.FieldGroup]))
	unnamed := *mode == ""
	keep(mode, resource.FieldMode, inheritedMode(r, from, want))
	if unnamed && r.IsSecret() {
		want[resource.FieldMode] = *mode
	}
	return &filled, want
}

// inheritedMode returns the mode in from, less the bits that would be unsafe for r.
func inheritedMode(r *resource.Resource, from, want resource.State) string {
	mode, err := resource.ParseMode(from[resource.FieldMode])
	if err != nil {
		return ""
	}
	if r.IsSecret() && mode&0o007 != 0 {
		mode &^= 0o077 // the group of a public file was not chosen to guard it
	}
	ownerChanges := !from.Satisfies(withoutFields(want, resource.FieldContent, resource.FieldMode))
	if r.File != nil && ownerChanges {
		mode &^= 0o6000 // as chown does; otherwise a user's setuid file would become root's
	}
	return resource.FormatMode(mode)
}

// comparePathRemovals orders two undeclared paths. Directories that were declared absent
// return first, parents before children, so that their contents can return too. Then come
// files and links, and last the other directories and archives, children before parents.
func comparePathRemovals(x, y resource.Owned) int {
	const returning, leaf, container = 0, 1, 2
	rank := func(o resource.Owned) int {
		switch {
		case o.Ref.Kind().IsLeaf():
			return leaf
		case o.Applied[resource.FieldType] == resource.TypeAbsent:
			return returning
		}
		return container
	}
	byPath := strings.Compare(y.Ref.Key(), x.Ref.Key())
	if rank(x) == returning {
		byPath = -byPath
	}
	return cmp.Or(rank(x)-rank(y), byPath)
}
