package agent

import (
	"cmp"
	"fmt"
	"maps"

	"muster.internal/api/resource"
)

// The contents of a file that is declared without any belong to someone else. The agent does not change
// them, back them up, restore older ones over them, or delete them.

var emptyContent = resource.Hash("")

// contentOf returns the hash of the contents in a file's state. A missing file is created empty.
func contentOf(s resource.State) string { return cmp.Or(s[resource.FieldContent], emptyContent) }

// LinkWithoutContentError explains why a file without contents cannot be applied where a symbolic link
// with the given state is. Replacing the link would hide the contents, and the agent follows no link at
// the end of a path.
func LinkWithoutContentError(link resource.State) error {
	return fmt.Errorf("a symbolic link to %s is at this path; declare the file that it leads to, "+
		"or give contents to replace the link", link[resource.FieldTarget])
}

// applyFile applies a file that is in the ledger. If the declaration has begun or ceased to give contents,
// it first updates the ledger entry o.
func (a *applier) applyFile(r *resource.Resource, o resource.Owned, current, want resource.State) (resource.Line, error) {
	before := o
	var err error
	if r.KeepsContent() {
		o = releaseOmitted(o, current, want)
	} else if o.Unmanaged != nil {
		o, err = a.claimContent(o, current)
	}
	if err != nil {
		return failedLine("%v", err), nil
	}
	if !a.DryRun && !maps.Equal(o.Unmanaged, before.Unmanaged) {
		if err := a.recordDurably(o); err != nil {
			return resource.Line{}, err
		}
	}
	return a.applyOwned(r, o, current, want)
}

// releaseOmitted returns the ledger entry of a file without contents, with the fields that its desired
// state lacks moved from Applied to Unmanaged.
func releaseOmitted(o resource.Owned, current, want resource.State) resource.Owned {
	applied, unmanaged := resource.State{}, resource.State{resource.FieldContent: contentOf(current)}
	maps.Copy(unmanaged, o.Unmanaged)
	for field, value := range o.Applied {
		if _, isDeclared := want[field]; isDeclared {
			applied[field] = value
		} else if !o.Conflict { // the entry of a conflict has the state that was found, and nothing was applied
			unmanaged[field] = value
		}
	}
	o.Applied, o.Unmanaged = applied, unmanaged
	return o
}

// claimContent returns the ledger entry of a file whose contents the agent is about to replace or delete,
// after it has not managed them. If the file was adopted, those contents become its original.
func (a *applier) claimContent(o resource.Owned, current resource.State) (_ resource.Owned, err error) {
	isUntouched := current[resource.FieldContent] == o.Unmanaged[resource.FieldContent]
	hasOriginal := isUntouched && (o.Original != "" || o.OriginalLost)
	isAdoptedFile := o.Origin == resource.OriginAdopted && isFile(o.Found) && isFile(current)
	if isAdoptedFile && !hasOriginal && !a.DryRun {
		if o.Original, err = a.machine.Backup(o.Ref); err != nil {
			return o, err
		}
		o.OriginalLost = false
		o.Found = maps.Clone(o.Found)
		o.Found[resource.FieldContent] = current[resource.FieldContent]
	}
	o.Applied, o.Unmanaged = lastApplied(o), nil
	return o, nil
}

func isFile(s resource.State) bool { return s[resource.FieldType] == string(resource.KindFile) }

// lastApplied returns o.Applied together with the fields that the agent has ceased to manage. Ceasing to
// manage a field changes nothing on the machine, so it must not restart the workloads that use the file.
func lastApplied(o resource.Owned) resource.State {
	if o.Unmanaged == nil {
		return o.Applied
	}
	all := maps.Clone(o.Unmanaged)
	maps.Copy(all, o.Applied)
	return all
}

// lacksBackup reports whether o is an adopted file of which only the mode, owner and group can be restored.
func lacksBackup(o resource.Owned) bool { return isFile(o.Found) && o.Original == "" }

// sparingContent adapts the removal of a file whose contents the agent does not manage. It returns the
// ledger entry to remove the file by, or the reason to leave it as it is. It returns any other entry unchanged.
func sparingContent(o resource.Owned, current resource.State) (_ resource.Owned, whyKept string) {
	const reason = "it has contents that the agent does not manage"
	if o.Unmanaged == nil || !isFile(current) {
		return o, ""
	}
	content := current[resource.FieldContent]
	isUntouched := content == o.Unmanaged[resource.FieldContent]
	switch {
	case o.Origin == resource.OriginCreated && (isUntouched || content == emptyContent):
		return o, ""
	case o.Origin == resource.OriginCreated:
		return o, reason
	case o.Original != "" && isUntouched:
		return o, "" // the file has what the agent wrote when it still managed the contents
	case !isFile(o.Found):
		return o, reason // restoring the link would delete the file
	}
	o.Found, o.Original = withOriginalPermissions(current, o), ""
	return o, ""
}

// withOriginalPermissions returns the current state of the adopted file o, with the original value of
// each of the mode, owner and group that the agent has applied.
func withOriginalPermissions(current resource.State, o resource.Owned) resource.State {
	s, applied := maps.Clone(current), lastApplied(o)
	for name, id := range map[string]string{resource.FieldOwner: resource.FieldOwnerID, resource.FieldGroup: resource.FieldGroupID} {
		if applied[name] != "" || applied[id] != "" {
			s[name], s[id] = o.Found[name], o.Found[id]
		}
	}
	if applied[resource.FieldMode] != "" {
		s[resource.FieldMode] = o.Found[resource.FieldMode]
	}
	// What one account has written must not become a setuid or setgid program of another.
	changesHands := !current.Satisfies(withoutFields(s, resource.FieldMode))
	isRewritten := current[resource.FieldContent] != o.Found[resource.FieldContent]
	if mode, err := resource.ParseMode(s[resource.FieldMode]); err == nil && changesHands && isRewritten {
		s[resource.FieldMode] = resource.FormatMode(mode &^ setuidAndSetgid)
	}
	return s
}
