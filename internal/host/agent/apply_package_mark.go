package agent

import "muster.internal/api/resource"

// A PackageMarker is a Resources whose package manager marks a package as automatically installed if
// it was installed only as a dependency. The manager's autoremove command deletes such a package once
// no other package needs it.
type PackageMarker interface {
	// IsAutomatic reports whether a package is installed and marked as automatically installed.
	IsAutomatic(name string) (bool, error)
	SetAutomatic(name string, automatic bool) error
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
	o, known := a.ledger.Get(line.Ref)
	isLeftAlone := !known || o.Conflict || o.Resolved == resource.ResolveKeep
	if isLeftAlone || r.Absent {
		return nil
	}
	isAutomatic, err := marker.IsAutomatic(r.Package.Name)
	if err != nil {
		line.AddReason("it is unknown whether autoremove may remove it: " + err.Error())
		return nil
	}
	if !isAutomatic {
		return nil
	}
	// If the package was there before the agent managed it, remember its mark for restoreMark.
	if o.Origin != resource.OriginCreated && !o.WasAutomatic {
		o.WasAutomatic = true
		if err := a.record(o); err != nil {
			return err
		}
	}
	if err := marker.SetAutomatic(r.Package.Name, false); err != nil {
		line.AddReason("autoremove may remove it, because it could not be marked as manually installed: " + err.Error())
		return nil
	}
	line.AddReason("marked as manually installed, so that autoremove keeps it")
	return nil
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
	if err := marker.SetAutomatic(o.Ref.Key(), true); err != nil {
		line.AddReason("it could not be marked as automatically installed again: " + err.Error())
		return
	}
	line.AddReason("marked as automatically installed again, so autoremove may remove it")
}
