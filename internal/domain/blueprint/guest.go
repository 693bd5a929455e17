package blueprint

import (
	"muster.internal/api"
	"muster.internal/api/resource"
)

// fillGuest completes the virtual machine (guest) among the given rendered resources of placement p. It
// sets the guest's ID, whether its disks must already exist, and its migration instruction. It does nothing
// if p has no guest.
func (r *Renderer) fillGuest(p *api.BlueprintPlacement, filled []resource.Resource) {
	g := r.guests[p.Guest]
	if g == nil {
		return
	}
	for i := range filled {
		if vm := filled[i].VM; vm != nil {
			vm.ID = g.ID
			vm.ExistingDisks = g.Booted
			vm.Migration = Instruction(g, p.ID)
		}
	}
}

// DescribeGuest returns the guest that placement p of b runs, without its IP addresses, or nil if there
// is none.
func DescribeGuest(b *api.Blueprint, p *api.BlueprintPlacement) *api.GuestDetail {
	g, m := b.Guest(p.Guest), VersionIn(b, p)
	if g == nil || m.Guest() == nil {
		return nil
	}
	vm, err := m.GuestOf(g.Number)
	if err != nil {
		return nil
	}
	d := &api.GuestDetail{CPUs: vm.CPUs, MemoryMiB: vm.MemoryMiB, Stopped: g.Stopped, Placement: g.Placement}
	if m.Guest().Bridge != "" {
		vm.ID = g.ID // the MAC address is derived from the ID
		d.MAC = vm.MACAddress()
	}
	for _, disk := range vm.Disks {
		described := api.GuestDisk{Name: disk.Name, SizeMiB: disk.SizeMiB}
		if c := disk.Ceph; c != nil {
			described.CephImage = c.Pool + "/" + c.Image
		}
		d.Disks = append(d.Disks, described)
	}
	return d
}

// Instruction returns what the given placement must do for the migration of the virtual machine g, as its
// source or its destination. It returns nil if that placement has nothing to do for a migration.
func Instruction(g *api.Guest, placementID string) *resource.Migration {
	m := g.Migration
	switch {
	case m == nil:
	case placementID == m.Source.Placement && m.Source.Action != "":
		return &resource.Migration{
			Attempt: m.Destination.Placement,
			Role:    resource.MigrationSource,
			Action:  m.Source.Action,
			Peer:    m.Destination.Node,
			Address: m.Destination.Address,
		}
	case placementID == m.Destination.Placement && m.Destination.Action != "":
		return &resource.Migration{
			Attempt: placementID,
			Role:    resource.MigrationDestination,
			Action:  m.Destination.Action,
			Peer:    m.Source.Node,
		}
	}
	return nil
}

// checkGuest checks that p is either the placement to which the blueprint assigns p's virtual machine, or
// the source or destination of that machine's migration. It reports a violation by calling add.
func (l *linter) checkGuest(p *api.BlueprintPlacement, add func(string, ...any)) {
	switch g := l.r.guests[p.Guest]; {
	case p.HasEnded():
	case g == nil:
		add("its guest %s is not in the blueprint", p.Guest)
	case p.InMigration() && !g.IsMigrating():
		add("part of a migration that has ended")
	case p.ID != g.Placement && Instruction(g, p.ID) == nil:
		add("would run a guest that belongs to placement %s", g.Placement)
	}
}

// noteGuests adds a note to the report, saying that restoring an old blueprint does not change virtual
// machines. They are exempt because an older placement would start a virtual machine on a node that it has
// left, or from stale disks.
func (r *restorer) noteGuests(old, target *api.Blueprint) {
	if len(old.Guests)+len(target.Guests) > 0 {
		const text = "virtual machines keep their current nodes and versions; change them with their modules"
		r.report.Notes = append(r.report.Notes, api.PlanLine{Text: text})
	}
}
