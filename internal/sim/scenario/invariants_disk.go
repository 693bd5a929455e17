package scenario

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/lifecycle"
)

// DiskBooks are what was said of adopted disks, and done to them.
type diskBooks struct {
	held   map[string]heldDisk // by id
	seen   map[string][]string // by node: the identities of what its host said last
	causes map[string]string   // by disk or node: what was done to it since the last look
	on     map[string]string   // by placement: its disk
	moved  bool                // the feed has, since the last look
}

// A heldDisk is an adopted disk as it was at the last look.
type heldDisk struct {
	name string
	is   api.NodeDisk
}

func newDiskBooks() diskBooks {
	return diskBooks{held: map[string]heldDisk{}, seen: map[string][]string{}, causes: map[string]string{}, on: map[string]string{}}
}

// said notes which disks a host says that it has.
func (b *diskBooks) said(node string, h api.Hardware, err error) {
	if err != nil {
		return
	}
	b.seen[node] = nil
	for _, d := range h.Disks {
		b.seen[node] = append(b.seen[node], d.Identity())
	}
}

// entry notes what may change a disk.
func (b *diskBooks) entry(w *World, e api.AuditEntry) {
	b.moved = true
	kind, id, _ := strings.Cut(e.Subject, "/")
	switch kind {
	case "disk":
		switch api.Event(e.Action) {
		case lifecycle.DecommissionDisk:
			b.causes[id] += "state "
		case lifecycle.AdoptDisk:
			for _, d := range w.disks() {
				if _, known := b.held[d.ID]; !known {
					b.held[d.ID] = heldDisk{w.nameOf(d), d}
				}
			}
		case lifecycle.RemoveDisk, lifecycle.KeepDisk, lifecycle.ExpungeDisk:
			if strings.HasPrefix(e.Actor, "operator:") {
				b.causes[id] += "policy "
			}
		}
	case "node":
		switch api.Event(e.Action) {
		case lifecycle.Expunge:
			b.causes[id] += "policy "
		case lifecycle.DecommissionNode:
			b.causes[id] += "policy state "
		}
	}
}

// look sees that nothing has become of a disk that nobody did: least of all
// because it was pulled.
func (b *diskBooks) look(w *World) {
	if !b.moved || len(b.held) == 0 {
		return
	}
	b.moved = false
	for _, d := range w.disks() {
		was := b.held[d.ID]
		why := b.causes[d.ID] + b.causes[d.NodeID]
		if d.Policy != was.is.Policy && !strings.Contains(why, "policy") {
			w.fail("disk %s is to be %s, and was to be %s: nobody said so", d.ID, d.Policy, was.is.Policy)
		}
		if d.State != was.is.State && !strings.Contains(why, "state") {
			w.fail("disk %s is %s, and was %s: nothing was done to it", d.ID, d.State, was.is.State)
		}
		if d.State != was.is.State && d.State == api.DiskDecommissioned {
			b.decommissioned(w, d)
		}
		was.is = d
		b.held[d.ID] = was
	}
	clear(b.causes)
}

// disks are all that were ever adopted.
func (w *World) disks() []api.NodeDisk {
	all, err := w.plane.anchor.Disks(w.ctx)
	w.must(err)
	return all
}

func (w *World) nameOf(d api.NodeDisk) string {
	for name, k := range w.drives {
		if k.is.Identity() == d.Disk.Identity() {
			return name
		}
	}
	return d.ID
}

// decommissioned sees that nothing uses a disk that is: of a machine that is in the
// fleet its host has said so.
func (b *diskBooks) decommissioned(w *World, d api.NodeDisk) {
	m := w.nodes[d.NodeID]
	if m == nil || m.nodeID != d.NodeID || m.gone {
		return
	}
	for ref, t := range m.node.Resources.Entries {
		if ref.Kind() == resource.KindDisk && t.State[resource.FieldID] == d.ID {
			w.fail("disk %s is decommissioned, and %s has it mounted", d.ID, m.name)
		}
		if _, name, runs := placed(t); runs && b.on[t.From.Container.Environment["PLACEMENT"]] == d.ID {
			w.fail("disk %s is decommissioned, and %s on %s runs on it", d.ID, name, m.name)
		}
	}
}

// placed sees that a placement comes only to a disk that serves and is there, as far
// as its host has said.
func (b *diskBooks) placed(w *World, node string, p *api.BlueprintPlacement) {
	if p.Disk == "" || !p.Declared() || b.on[p.ID] == p.Disk {
		return
	}
	b.on[p.ID] = p.Disk
	all := w.disks()
	i := slices.IndexFunc(all, func(d api.NodeDisk) bool { return d.ID == p.Disk && d.NodeID == node })
	switch {
	case i < 0:
		w.fail("%s is placed on disk %s, which %s does not have", p.Name, p.Disk, node)
	case all[i].Policy != api.DiskPolicyInService || all[i].State != api.DiskInService:
		w.fail("%s is placed on disk %s, which is to be %s and is %s", p.Name, p.Disk, all[i].Policy, all[i].State)
	case !slices.Contains(b.seen[node], all[i].Disk.Identity()):
		w.fail("%s is placed on disk %s, which is not there", p.Name, p.Disk)
	}
}

// settledDisks holds the disks at the end against what operators asked for.
func (w *World) settledDisks(nodes []api.Node, target *api.Blueprint, report api.PlanReport) {
	for _, d := range w.disks() {
		n := slices.IndexFunc(nodes, func(n api.Node) bool { return n.ID == d.NodeID })
		if n < 0 || nodes[n].State == api.NodeDecommissioned {
			continue
		}
		refused := slices.ContainsFunc(report.Refused, func(l api.PlanLine) bool { return l.Node == d.NodeID })
		wants := map[api.DiskPolicy]api.DiskState{api.DiskPolicyInService: api.DiskInService}[d.Policy]
		if wants == "" {
			wants = api.DiskDecommissioned
		}
		if d.State != wants && !refused {
			w.fail("disk %s is %s, and its policy is %s", d.ID, d.State, d.Policy)
		}
		if w.books.wanted["volume"] == nil || d.State != api.DiskInService || d.MissingSince != nil || nodes[n].State != api.NodeInService || refused || target == nil {
			continue
		}
		if !slices.ContainsFunc(target.Nodes, func(b api.BlueprintNode) bool {
			return slices.ContainsFunc(b.Placements, func(p api.BlueprintPlacement) bool {
				return p.Module == "volume" && p.Disk == d.ID && p.State == api.PlacementPlaced
			})
		}) {
			w.fail("there is no volume on disk %s, and nobody says why", d.ID)
		}
	}
}
