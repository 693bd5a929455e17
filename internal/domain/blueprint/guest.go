package blueprint

import (
	"muster.internal/api"
	"muster.internal/api/resource"
)

// fillGuest completes the virtual machine among the filled resources of placement p.
func (r *Renderer) fillGuest(p *api.BlueprintPlacement, filled []resource.Resource) {
	g := r.guests[p.Guest]
	for i := 0; g != nil && i < len(filled); i++ {
		if v := filled[i].VM; v != nil {
			v.ID, v.ExistingDisks, v.Migration = g.ID, g.Booted, Instruction(g, p.ID)
		}
	}
}

// DescribeGuest returns the guest that placement p of b runs, without its addresses, or nil if there is none.
func DescribeGuest(b *api.Blueprint, p *api.BlueprintPlacement) *api.GuestDetail {
	g, m := b.Guest(p.Guest), VersionIn(b, p)
	if g == nil || m.Guest() == nil {
		return nil
	}
	v, err := m.GuestOf(g.Number)
	if err != nil {
		return nil
	}
	d := &api.GuestDetail{CPUs: v.CPUs, MemoryMiB: v.MemoryMiB, Stopped: g.Stopped, Placement: g.Placement}
	if m.Guest().Bridge != "" {
		v.ID = g.ID // as in fillGuest
		d.MAC = v.MACAddress()
	}
	for _, disk := range v.Disks {
		described := api.GuestDisk{Name: disk.Name, SizeMiB: disk.SizeMiB}
		if c := disk.Ceph; c != nil {
			described.CephImage = c.Pool + "/" + c.Image
		}
		d.Disks = append(d.Disks, described)
	}
	return d
}

// Instruction returns what a placement of g must do about the guest's move, or nil.
func Instruction(g *api.Guest, placementID string) *resource.Migration {
	switch m := g.Migration; {
	case m != nil && placementID == m.Source.Placement && m.Source.Action != "":
		return &resource.Migration{Attempt: m.Destination.Placement, Role: resource.MigrationSource, Action: m.Source.Action, Peer: m.Destination.Node, Address: m.Destination.Address}
	case m != nil && placementID == m.Destination.Placement && m.Destination.Action != "":
		return &resource.Migration{Attempt: placementID, Role: resource.MigrationDestination, Action: m.Destination.Action, Peer: m.Source.Node}
	}
	return nil
}

// checkGuest checks that a placement of a guest is either its owner or an end of its migration.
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

// noteGuests reports that a restore leaves guests alone. An older placement would start a guest
// on a node that it has left, or from disks that it has outgrown.
func (r *restorer) noteGuests(old, target *api.Blueprint) {
	if len(old.Guests)+len(target.Guests) > 0 {
		r.report.Notes = append(r.report.Notes, api.PlanLine{Text: "virtual machines keep their current nodes and versions; change them with their modules"})
	}
}
