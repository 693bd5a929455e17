package dev

import (
	"slices"
	"time"

	"muster.internal/api"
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
func (n *nodeTransport) installDeclaredPackages(d *resource.Declaration) error {
	if n.m.delays.Packages == 0 || d == nil {
		return nil
	}
	isNewPackage := func(r resource.Resource) bool {
		_, installed := n.m.node.Resources.Entries[r.Ref()]
		return r.Package != nil && !installed
	}
	if !slices.ContainsFunc(d.Resources, isNewPackage) {
		return nil
	}
	return n.m.wire.Sleep(n.ctx, n.m.delays.Packages)
}

// A patchJob is an instruction to update packages. A simulated node works on it while it keeps
// polling, as the real agent does.
// The zero value means that no patch is in progress.
type patchJob struct {
	api.PatchInstruction
	doneAt time.Time
}

// advancePatch starts a job for the instruction that a poll has received, if there is one. It then
// carries out the current job if the job's simulated delay is over. d is the node's declaration, or nil.
func (n *nodeTransport) advancePatch(received *api.PatchInstruction, d *resource.Declaration) error {
	if received != nil {
		n.installing = patchJob{PatchInstruction: *received}
		if received.Stage == api.PatchInstall {
			n.installing.doneAt = time.Now().Add(n.m.wire.scaleDelay(n.m.delays.Packages))
		}
	}
	current := n.installing
	if current.ID == "" || time.Now().Before(current.doneAt) {
		return nil
	}
	n.installing = patchJob{}
	return n.patch(current.PatchInstruction, d)
}
