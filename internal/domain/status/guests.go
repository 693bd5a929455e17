package status

import (
	"slices"

	"muster.internal/api"
)

func (f *Fleet) guests() []api.Guest {
	if f.Target == nil {
		return nil
	}
	return f.Target.Guests
}

// checkLostGuests adds an item for each virtual machine that was lost together with its local disks. It reads the
// target blueprint and not the plan's report, so that a loss stays visible while planning is stopped.
func (f *Fleet) checkLostGuests(l *itemList) {
	for _, g := range f.guests() {
		if g.Lost == "" || g.Retired {
			continue
		}
		message := "was lost " + g.Lost + ", and so were its local disks; "
		if m := g.Migration; m != nil && m.SourceLost && m.Source.Placement == g.Placement {
			message += "if its migration to " + f.nodeTitle(m.Destination.Node) + " left a copy, " +
				"the agent's log there names the directory; "
		}
		// Advise removing the module only if none of its guests has survived, because that would shut them down.
		advice, command := "remove its module and add it again", "module rm "+g.Module+" --wait"
		if slices.ContainsFunc(f.guests(), func(o api.Guest) bool { return o.Module == g.Module && o.Lost == "" && !o.Retired }) {
			advice, command = "lower the replicas in its module and raise them again", "module show "+g.Module+" -o yaml"
		}
		l.add(api.AttentionGuestLost, newSubject("guest "+g.Name, api.RefModule, g.Module),
			message+"for an empty guest, "+advice, command)
	}
}

// checkStoppedGuests adds an item for each virtual machine that an operator has stopped, as a reminder that it is off.
func (f *Fleet) checkStoppedGuests(l *itemList) {
	for _, g := range f.guests() {
		if !g.Stopped || g.Retired || g.Lost != "" {
			continue
		}
		about := newSubject("guest "+g.Name, api.RefPlacement, g.Placement)
		message, command := "was stopped by an operator", "module start "+g.Name
		if g.Placement == "" {
			about.object = api.ObjectRef{Kind: api.RefModule, ID: g.Module}
		} else if h := f.Health.Placements[g.Placement].Health; h != "" && h != api.HealthStopped {
			message, command = "an operator has asked to stop it, which is not confirmed", "module explain "+g.Name
		}
		l.add(api.AttentionGuestStopped, about, message, command)
	}
}

// nodeTitle returns the display name of a node, using its hostname in the target blueprint.
func (f *Fleet) nodeTitle(id string) string {
	if f.Target == nil {
		return id
	}
	hostname := ""
	if i := slices.IndexFunc(f.Target.Nodes, func(n api.BlueprintNode) bool { return n.ID == id }); i >= 0 {
		hostname = f.Target.Nodes[i].Hostname
	}
	return api.NodeTitle(id, hostname, "")
}

// addStuckGuest adds an attention item for a line of the plan report in which the planner refuses to act on a
// virtual machine. It skips a virtual machine that is lost, which checkLostGuests reports.
func (f *Fleet) addStuckGuest(l *itemList, line api.PlanLine) {
	if slices.ContainsFunc(f.guests(), func(g api.Guest) bool { return g.Name == line.Guest && g.Lost != "" }) {
		return
	}
	about, command := newSubject("guest "+line.Guest, api.RefPlacement, line.Placement), "module explain "+line.Placement
	if line.Placement == "" {
		about.object, command = api.ObjectRef{Kind: api.RefModule, ID: line.Module}, "rollout plan"
	}
	l.add(api.AttentionGuestStuck, about, line.Text, command)
}
