package agent

import "muster.internal/api/resource"

// A PackageMarker is a Resources whose package manager marks a package as automatically installed if
// it was installed only as a dependency. The manager's autoremove command deletes such a package once
// no other package needs it.
type PackageMarker interface {
	// IsAutomatic reports whether a package is installed and marked as automatically installed.
	IsAutomatic(name string) (bool, error)
	// SetAutomatic gives installed packages their mark in one change. It skips those that have the mark.
	SetAutomatic(names []string, automatic bool) error
}

// protectPackage marks a declared package as manually installed, so that autoremove keeps it, and
// says so in the report line. The mark is not part of the package's state, so changing it is neither
// drift nor a reason to restart anything. A failure of the package manager is only noted in the line.
// The returned error means that the ledger, the agent's record of what it manages, could not be saved.
func (a *applier) protectPackage(r *resource.Resource, line *resource.Line) error {
	marker, canMark := a.machine.(PackageMarker)
	if !canMark || r.Package == nil || a.DryRun {
		return nil
	}
	if a.markNotes[line.Ref] == "" {
		needsMark, err := a.needsManualMark(marker, r)
		if err != nil {
			line.AddReason("it is unknown whether autoremove may remove it: " + err.Error())
			return nil
		}
		if !needsMark {
			return nil
		}
		if err := a.markManual(marker, r); err != nil {
			return err
		}
	}
	line.AddReason(a.markNotes[line.Ref])
	return nil
}

// needsManualMark reports whether autoremove may remove the declared package r, and the agent may prevent that.
func (a *applier) needsManualMark(marker PackageMarker, r *resource.Resource) (bool, error) {
	o, known := a.ledger.Get(r.Ref())
	isLeftAlone := !known || o.Conflict || o.Resolved == resource.ResolveKeep
	if isLeftAlone || r.Absent {
		return false, nil
	}
	return marker.IsAutomatic(r.Package.Name)
}

// markManual marks the package first as manually installed, in one change with those of the directly following
// packages that need the mark too. It saves the result in a.markNotes, and returns only errors of the ledger.
func (a *applier) markManual(marker PackageMarker, first *resource.Resource) error {
	refs := []resource.Ref{first.Ref()}
	for _, r := range a.declaredAfter(first.Ref()) {
		if r.Package == nil {
			break
		}
		// The package's own step reports an error.
		if needsMark, _ := a.needsManualMark(marker, &r); needsMark {
			refs = append(refs, r.Ref())
		}
	}
	var names []string
	for _, ref := range refs {
		names = append(names, ref.Key())
		// If the package was there before the agent managed it, remember its mark for restoreMark.
		o, _ := a.ledger.Get(ref)
		if o.Origin == resource.OriginCreated || o.WasAutomatic {
			continue
		}
		o.WasAutomatic = true
		if err := a.record(o); err != nil {
			return err
		}
	}
	note := "marked as manually installed, so that autoremove keeps it"
	if err := marker.SetAutomatic(names, false); err != nil {
		note = "autoremove may remove it, because it could not be marked as manually installed: " + err.Error()
	}
	for _, ref := range refs {
		a.markNotes[ref] = note
	}
	return nil
}

// restoreMarks does the work of restoreMark for all the undeclared packages in one change.
func (a *applier) restoreMarks(undeclared []resource.Owned) {
	marker, canMark := a.machine.(PackageMarker)
	isPostponed := a.Declaration.FirstUnidentified() != "" || a.isPackageManagerBusy()
	if !canMark || a.DryRun || isPostponed {
		return
	}
	var names []string
	for _, o := range undeclared {
		if o.WasAutomatic {
			names = append(names, o.Ref.Key())
		}
	}
	if len(names) > 0 {
		_ = marker.SetAutomatic(names, true) // restoreMark tries again for each package, and reports the error
	}
}

// restoreMark marks a package as automatically installed again, if protectPackage changed that, and
// says so in the report line. A failure only means that autoremove keeps the package, so it does not
// return an error, and the agent can still stop managing the package.
func restoreMark(o resource.Owned, m Resources, dryRun bool, line *resource.Line) {
	marker, canMark := m.(PackageMarker)
	if !canMark || !o.WasAutomatic || dryRun {
		return
	}
	current, err := m.Read(o.Ref)
	if err == nil && current == nil {
		return // the package is known to be uninstalled
	}
	if err := marker.SetAutomatic([]string{o.Ref.Key()}, true); err != nil {
		line.AddReason("it could not be marked as automatically installed again: " + err.Error())
		return
	}
	line.AddReason("marked as automatically installed again, so autoremove may remove it")
}
