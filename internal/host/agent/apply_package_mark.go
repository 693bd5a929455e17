package agent

import "muster.internal/api/resource"

// A PackageMarker is a Resources whose package manager marks the packages that only others need. Its
// autoremove command deletes them with the last of those.
type PackageMarker interface {
	// IsAutomatic reports whether a package is installed and has that mark.
	IsAutomatic(name string) (bool, error)
	SetAutomatic(name string, automatic bool) error
}

// protectPackage marks a declared package as manually installed, and says so in its line. The mark is no
// part of the package's state, so it is neither drift nor a reason to restart anything. An error is the ledger's.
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

// restoreMark returns the mark that protectPackage took from a package, and says so in its line. A failure
// leaves the package safe from autoremove, so it does not hold up the release.
func restoreMark(o resource.Owned, m Resources, dryRun bool, line *resource.Line) {
	marker, canMark := m.(PackageMarker)
	if !canMark || !o.WasAutomatic || dryRun {
		return
	}
	current, err := m.Read(o.Ref)
	if err == nil && current == nil {
		return
	}
	if err := marker.SetAutomatic(o.Ref.Key(), true); err != nil {
		line.AddReason("it could not be marked as automatically installed again: " + err.Error())
		return
	}
	line.AddReason("marked as automatically installed again, so autoremove may remove it")
}
