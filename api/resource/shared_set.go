package resource

import "slices"

// The names of the shared sets. A shared set is a list that many nodes need: the DNS zone, or the
// overlay network's peers. A file's template refers to a set by using its name as a variable, and
// the agent fills in its own copy of the set. A change to a set thus changes no declaration.
const (
	SharedZone  = "dns.zone"
	SharedPeers = "overlay.peers"
)

// SharedSets lists the template variables that the agent fills in from data that it receives apart
// from its declaration: the DNS zone and the overlay network's peer list.
var SharedSets = []string{SharedZone, SharedPeers}

// IsSharedSet reports whether a template variable names the DNS zone or the overlay's peer list.
func IsSharedSet(name string) bool { return slices.Contains(SharedSets, name) }

// SharedSets returns the variables in r's template that stand for the DNS zone or the overlay's
// peer list. It returns nil if r is not a file.
func (r *Resource) SharedSets() (names []string) {
	if r.File == nil {
		return nil
	}
	eachVariable(r.File.Template, func(name string) {
		if IsSharedSet(name) {
			names = append(names, name)
		}
	})
	return names
}

// NamesSharedSet reports whether d, which may be nil, has a file whose template uses the variable
// with the given name, which is SharedZone or SharedPeers.
func (d *Declaration) NamesSharedSet(name string) bool {
	if d == nil {
		return false
	}
	for i := range d.Resources {
		if slices.Contains(d.Resources[i].SharedSets(), name) {
			return true
		}
	}
	return false
}
