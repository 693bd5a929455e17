package module

import (
	"cmp"
	"encoding/json"
	"fmt"
	"path"
	"slices"

	"muster.internal/api/resource"
)

// An Occupancy is a resource, path or port that a placement occupies on its node. Two
// placements can share it only if their Want is equal and not empty.
type Occupancy struct {
	Name string // such as "file:/etc/motd" or "port 80/tcp"
	Want string // desired state; empty means exclusive
}

// sharedPortRange is the Occupancy.Want of each port in a module's Ports. The ranges of two modules
// may overlap, because the planner assigns only ports that are free on the node.
const sharedPortRange = "one for each placement"

// Occupies returns the resources, paths and ports that a made-up placement of m occupies, and every
// port in the range m.Ports, since a placement may be assigned any of them.
func (m *Module) Occupies() []Occupancy {
	all := m.sampleOccupancy(m.Name+"-1", "1")
	if r := m.Ports; r != nil {
		for port := r.From; port <= r.To; port++ {
			for _, protocol := range []string{"tcp", "udp"} {
				all = append(all, portOccupancy(port, protocol, sharedPortRange))
			}
		}
	}
	return all
}

func portOccupancy(port int, protocol, want string) Occupancy {
	return Occupancy{fmt.Sprintf("port %d/%s", port, cmp.Or(protocol, "tcp")), want}
}

// pathOccupancy returns the implicit occupancies of a resource at the given path, which may be "".
// They make it conflict with a resource of another kind at the same path, and make a file or link
// conflict with any resource below it.
func pathOccupancy(at string, kind resource.Kind) (all []Occupancy) {
	if at == "" {
		return nil
	}
	all = append(all, Occupancy{"the path " + at, string(kind)})
	if kind.IsLeaf() {
		all = append(all, Occupancy{"the paths below " + at, "nothing"})
	}
	for dir := path.Dir(at); len(dir) > 1; dir = path.Dir(dir) {
		all = append(all, Occupancy{"the paths below " + dir, "something"})
	}
	return all
}

// sampleOccupancy returns the resources, paths and ports that a made-up placement with the given
// name and number occupies. It leaves out the port that would be assigned from the range m.Ports.
func (m *Module) sampleOccupancy(name, number string) (all []Occupancy) {
	all = m.portOccupancies()
	for _, list := range m.ResourceLists() {
		filled, _ := Fill(list, m.sampleValues(name, number)) // validated by Parse
		for i := range filled {
			text, _ := json.Marshal(filled[i])
			all = append(all, Occupancy{string(filled[i].Ref()), string(text)})
			all = append(all, pathOccupancy(filled[i].Path(), filled[i].Kind())...)
			if c := list[i].Container; c != nil {
				for _, p := range c.Ports {
					if p.Host != 0 {
						all = append(all, portOccupancy(p.Host, p.Protocol, ""))
					}
				}
			}
		}
	}
	return all
}

// AllowsTwoPerNode reports whether one node can run two placements of m: they do not conflict, and
// they are not identical.
func (m *Module) AllowsTwoPerNode() bool {
	occupiedByFirst := map[string]bool{}
	for _, o := range m.sampleOccupancy(m.Name+"-1", "1") {
		occupiedByFirst[o.Name] = true
	}
	secondDiffers := slices.ContainsFunc(m.sampleOccupancy(m.Name+"-2", "2"), func(o Occupancy) bool {
		return !occupiedByFirst[o.Name]
	})
	return secondDiffers && m.selfConflict() == ""
}

// selfConflict returns the name of a resource, path or port that two placements of m on one node
// would conflict over, or "".
func (m *Module) selfConflict() string {
	if m.Ports != nil && m.Ports.From == m.Ports.To {
		return fmt.Sprintf("port %d", m.Ports.From)
	}
	wantedByFirst := map[string]string{}
	for _, o := range m.sampleOccupancy(m.Name+"-1", "1") {
		wantedByFirst[o.Name] = o.Want
	}
	for _, o := range m.sampleOccupancy(m.Name+"-2", "2") {
		if want, taken := wantedByFirst[o.Name]; taken && (want == "" || want != o.Want) {
			return o.Name
		}
	}
	return ""
}
