package dev

import (
	"slices"
	"time"

	"muster.internal/api/resource"
)

// Delays are the durations of a machine's slow steps, before Config.Speed divides them.
type Delays struct {
	SelfTest time.Duration // from a restart until the firmware asks to boot
	Kernel   time.Duration // from the loader's last request until the agent starts
	Survey   time.Duration // reading the disks
	Packages time.Duration // installing packages, for a declaration or a patch
}

// RealisticDelays returns the delays of machine n. Every eighth machine is as slow as a real server,
// and the other machines have no delays.
func RealisticDelays(n int) Delays {
	if n%8 != 0 {
		return Delays{}
	}
	return Delays{SelfTest: 2 * time.Minute, Kernel: 45 * time.Second, Survey: 10 * time.Second, Packages: time.Minute}
}

// installDeclaredPackages sleeps for Delays.Packages if d declares a package that is not installed yet.
// It returns an error if the node stops during the sleep.
func (l *linkedNode) installDeclaredPackages(d *resource.Declaration) error {
	if l.m.delays.Packages == 0 || d == nil {
		return nil
	}
	isNewPackage := func(r resource.Resource) bool {
		_, installed := l.node.Resources.Entries[r.Ref()]
		return r.Package != nil && !installed
	}
	if !slices.ContainsFunc(d.Resources, isNewPackage) {
		return nil
	}
	return l.m.wire.Sleep(l.ctx, l.m.delays.Packages)
}
