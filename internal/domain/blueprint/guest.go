package blueprint

import (
	"slices"

	"muster.internal/api"
	"muster.internal/api/module"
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

// GuestMAC returns the MAC address of the guest that placement p of b runs, or "" if there is none.
func GuestMAC(b *api.Blueprint, p *api.BlueprintPlacement) string {
	g := slices.IndexFunc(b.Guests, func(g api.Guest) bool { return g.ID == p.Guest })
	m := slices.IndexFunc(b.Modules, func(m module.Module) bool { return m.Name == p.Module && m.Version == p.Version })
	if g < 0 || m < 0 || b.Modules[m].Guest() == nil || b.Modules[m].Guest().Bridge == "" {
		return ""
	}
	v, err := b.Modules[m].GuestOf(b.Guests[g].Number)
	if err != nil {
		return ""
	}
	v.ID = p.Guest // as in fillGuest
	return v.MACAddress()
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
