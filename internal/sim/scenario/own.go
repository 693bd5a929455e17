package scenario

import (
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// This file has the steps and checks for the resources that an operator declares directly on a node,
// not through a module, and for resources that cannot be created.

// ownFile is the file that the scenario step "declare" declares directly on a node, not through a
// module. The step "jam" makes it unwritable.
var ownFile = resource.NewRef(resource.KindFile, "/etc/own.conf")

// declare replaces the resources that are declared directly on the node, not through a module. The
// argument is "nothing" for no resources, "file" for ownFile, or the name of an adopted disk to mount.
func (m *machine) declare(what string) error {
	d := resource.Declaration{Resources: []resource.Resource{}}
	switch what {
	case "nothing":
	case "file":
		d.Resources = []resource.Resource{{File: &resource.File{Path: ownFile.Key(), Content: "own"}}}
	default:
		drive := m.findDrive(what)
		if drive == nil {
			return fmt.Errorf("unknown disk %q", what)
		}
		disk, err := m.findDiskInService(m.w.plane.as(operator), drive)
		if err != nil {
			return err
		}
		mount := &resource.DataDisk{
			ID: disk.ID, Identity: drive.disk.Identity(), Path: "/srv/own", Filesystem: "ext4", Disposable: true,
		}
		d.Resources = []resource.Resource{{Disk: mount}}
	}
	_, err := m.w.plane.as(operator).Declare(m.w.ctx, m.nodeID, d)
	return err
}

// jam makes every later change to ownFile fail. If access is "read", reading the file fails too.
func (m *machine) jam(access string) {
	m.node.Resources.Unwritable = ownFile
	if access == "read" {
		m.node.Resources.Unreadable = ownFile
	}
}

// giveUp has the operator tell the agent to stop managing ownFile without removing it.
func (m *machine) giveUp() error {
	resolution := api.ConflictResolution{Ref: ownFile, Resolve: resource.ResolveForget}
	if _, err := m.w.plane.as(operator).ResolveConflict(m.w.ctx, m.nodeID, resolution); err != nil {
		return err
	}
	m.mayLeaveFile = true
	return nil
}

// awaitsGivingUp reports whether the agent's latest report asks an operator for permission to stop
// managing ownFile. It returns false if the agent can see that the file does not exist, because a
// correct agent then drops the file without an operator's help.
func (m *machine) awaitsGivingUp() bool {
	r := m.node.Resources
	if _, exists := r.Entries[ownFile]; !exists && r.Unreadable != ownFile {
		return false
	}
	newest, err := m.w.plane.as(operator).NodeReport(m.w.ctx, m.nodeID)
	if err != nil {
		return false
	}
	return slices.ContainsFunc(newest.Report.Lines, func(l resource.Line) bool { return l.Ref == ownFile && l.CanGiveUp })
}

// checkOwnFileReleased checks ownFile once the declaration d no longer has it. It fails if the file
// is still in the agent's list of managed resources, or if the file still exists although the agent
// was not allowed to leave it behind.
func (m *machine) checkOwnFileReleased(d *resource.Declaration) {
	if findDeclared(d, ownFile) != nil {
		return
	}
	_, exists := m.node.Resources.Entries[ownFile]
	if _, owned := m.node.Resources.Get(ownFile); owned {
		m.w.fail("%s still owns %s, which is no longer declared", m.name, ownFile)
	} else if exists && !m.mayLeaveFile {
		m.w.fail("%s has forgotten %s, although it exists and nobody gave it up", m.name, ownFile)
	}
}

// findDeclared is d.Find for a declaration that may be nil.
func findDeclared(d *resource.Declaration, ref resource.Ref) *resource.Resource {
	if d == nil {
		return nil
	}
	return d.Find(ref)
}

// pullImage is the sim.FakeResources.Pull hook. It fails for the containers of missingModule, the
// module whose image does not exist.
func pullImage(c *resource.Container) error {
	if c.Environment["MODULE"] == missingModule {
		return fmt.Errorf("pulling %s: no such image", c.Image)
	}
	return nil
}

func isMissingContainer(ref resource.Ref) bool {
	return ref.Kind() == resource.KindContainer && strings.HasPrefix(ref.Key(), missingModule+"-")
}

// isFailedPull reports whether l is about a container of missingModule that could not be created.
func isFailedPull(l resource.Line) bool {
	return l.Outcome == resource.OutcomeFailed && isMissingContainer(l.Ref)
}

// checkMissingIgnored fails if the apply with report r could not stop or remove a container of
// missingModule. Such a container never existed, and a failure to stop it would block a drain.
func (m *machine) checkMissingIgnored(d *resource.Declaration, r resource.Report) {
	for _, l := range r.Lines {
		isFaulty := l.Outcome == resource.OutcomeFailed || l.Outcome == resource.OutcomeUnknown
		if !isFaulty || l.InProgress || !isMissingContainer(l.Ref) {
			continue
		}
		if declared := findDeclared(d, l.Ref); declared == nil || declared.Stopped {
			m.w.fail("%s cannot stop or remove %s, which never existed", m.name, l.Ref)
		}
	}
}

// checkMissingReleased fails if the agent's list of managed resources still has a container of
// missingModule, whose image does not exist, although the declaration d no longer has that container.
func (m *machine) checkMissingReleased(d *resource.Declaration) {
	for _, o := range m.node.Resources.All() {
		if isMissingContainer(o.Ref) && findDeclared(d, o.Ref) == nil {
			m.w.fail("%s still owns %s, which never existed", m.name, o.Ref)
		}
	}
}
