package agent

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// A Remarker is an implementation of Resources that can add remarks to a resource's line in the report
// of an apply.
type Remarker interface {
	// Remarks returns facts about a resource that an operator might not expect, such as a parent
	// directory that is a symbolic link, or a side effect of the last change.
	Remarks(ref resource.Ref) []string
}

// withRemarks returns a report line with further explanations. If the resource existed before
// muster took it over, and the backup of the original was lost, it says so. It names the access that a
// user loses. Unless the outcome is ok, it also adds the remarks of the resource's driver.
func (a *applier) withRemarks(line resource.Line) resource.Line {
	if o, _ := a.ledger.Get(line.Ref); o.OriginalLost && !line.Released() {
		line.AddReason("its original was lost with the agent's state, and cannot be restored")
	}
	noteLostAccess(&line)
	remarker, ok := a.machine.(Remarker)
	if !ok || line.Outcome == resource.OutcomeOK {
		return line
	}
	all := remarker.Remarks(line.Ref)
	if line.Reason != "" {
		all = slices.Insert(all, 0, line.Reason)
	}
	line.Reason = strings.Join(all, "; ")
	return line
}

// pathObstacle returns an error if something is at the path of r that r cannot take over, even by adoption.
// The second argument is the state of what is there.
func pathObstacle(r *resource.Resource, current resource.State) error {
	found := current[resource.FieldType]
	if r.KeepsContent() && found == string(resource.KindSymlink) {
		return LinkWithoutContentError(current)
	}
	if !r.Kind().IsPath() || r.Kind().CanAdopt(found) {
		return nil
	}
	return fmt.Errorf("a %s is at this path, and the declared %s cannot adopt it; move it away, or declare another path", found, r.Kind())
}

// keepUndeclaredPermissions makes a file or directory that existed before muster took it over (adopted
// it) keep the mode, owner and group that its declaration leaves out. It returns a copy of r in which
// they are filled in from the existing path, and a copy of the desired state, want, that does not
// require them. It does the same for a file without contents that the agent created. For any other
// resource it returns r and want unchanged.
func keepUndeclaredPermissions(r *resource.Resource, o resource.Owned, current, want resource.State) (*resource.Resource, resource.State) {
	adopted := o.Origin == resource.OriginAdopted || (o.Origin == resource.OriginFound && r.Adopt)
	keepsOmitted := adopted || (o.Origin == resource.OriginCreated && r.KeepsContent())
	hasPermissions := r.File != nil || r.Directory != nil
	if !keepsOmitted || r.Absent || !hasPermissions {
		return r, want
	}
	existing := current
	if existing[resource.FieldType] != string(r.Kind()) {
		existing = o.Found // the path was deleted or replaced, so use its state at the adoption
	}
	if existing[resource.FieldType] != string(r.Kind()) {
		return r, want // the adopted path was a symbolic link, which has no permissions to keep
	}

	filled := *r
	var mode, owner, group *string
	if r.File != nil {
		filled.File = new(*r.File)
		mode, owner, group = &filled.File.Mode, &filled.File.Owner, &filled.File.Group
	} else {
		filled.Directory = new(*r.Directory)
		mode, owner, group = &filled.Directory.Mode, &filled.Directory.Owner, &filled.Directory.Group
	}
	want = maps.Clone(want)
	keep := func(declared *string, field, value string) {
		if *declared != "" {
			return
		}
		*declared = value
		// want[field] holds the field's default value. If an earlier declaration set that same value and
		// the path still has it, leave it in want. Deleting it would change the agent's record of what it
		// has applied, and so restart the services that have the file as a trigger.
		defaultStillHolds := !o.Conflict && o.Applied[field] == want[field] && existing[field] == want[field]
		if !defaultStillHolds {
			delete(want, field)
		}
	}
	keep(owner, resource.FieldOwner, cmp.Or(existing[resource.FieldOwnerID], existing[resource.FieldOwner]))
	keep(group, resource.FieldGroup, cmp.Or(existing[resource.FieldGroupID], existing[resource.FieldGroup]))
	modeIsUndeclared := *mode == ""
	keep(mode, resource.FieldMode, inheritedMode(r, existing, want))
	if modeIsUndeclared && r.IsSecret() {
		want[resource.FieldMode] = *mode // the mode of a secret file is always enforced
	}
	return &filled, want
}

const setuidAndSetgid = 0o6000

// inheritedMode returns the mode of an existing path without the bits that would be unsafe once the
// path is changed to r, whose desired state is want. It returns "" if the mode is unknown.
func inheritedMode(r *resource.Resource, existing, want resource.State) string {
	mode, err := resource.ParseMode(existing[resource.FieldMode])
	if err != nil {
		return ""
	}
	const groupBits, otherBits = 0o070, 0o007
	if r.IsSecret() && mode&otherBits != 0 {
		// Nobody chose the group of a world-accessible file with a secret in mind, so it loses access too.
		mode &^= groupBits | otherBits
	}
	ownerChanges := !existing.Satisfies(withoutFields(want, resource.FieldContent, resource.FieldMode))
	if r.File != nil && ownerChanges {
		// chown clears these bits too. Otherwise a user's setuid program could become setuid root.
		mode &^= setuidAndSetgid
	}
	return resource.FormatMode(mode)
}

// comparePathRemovals gives the order in which the agent removes or restores the paths that are no
// longer declared. Directories that were declared absent are restored first, parents before children,
// so that their contents can be restored too. Then come files and links, and last the other
// directories and archives, children before parents.
func comparePathRemovals(x, y resource.Owned) int {
	const absentDirectory, leaf, directory = 0, 1, 2
	rank := func(o resource.Owned) int {
		switch {
		case o.Ref.Kind().IsLeaf():
			return leaf
		case o.Applied[resource.FieldType] == resource.TypeAbsent:
			return absentDirectory
		}
		return directory
	}
	byPath := strings.Compare(y.Ref.Key(), x.Ref.Key()) // children before parents
	if rank(x) == absentDirectory {
		byPath = -byPath
	}
	return cmp.Or(rank(x)-rank(y), byPath)
}
