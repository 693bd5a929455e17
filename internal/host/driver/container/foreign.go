package container

import (
	"slices"
	"sort"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// Foreign returns the running containers that muster does not manage: they lack the agent's label,
// and isManaged returns false for their name. The result complete is false if a container runtime did
// not respond.
func Foreign(isManaged func(name string) bool) (all []api.ForeignName, complete bool) {
	return foreignContainers(engineSockets, isManaged)
}

func foreignContainers(sockets []string, isManaged func(string) bool) (all []api.ForeignName, complete bool) {
	for _, socket := range sockets {
		if !isSocket(socket) {
			continue
		}
		running, err := listContainers(socket)
		if err != nil {
			return nil, false // the agent tries again with its next inventory
		}
		for _, c := range running {
			if len(c.Names) == 0 {
				continue
			}
			name := inventory.Printable([]byte(strings.TrimPrefix(c.Names[0], "/")))
			if _, declared := c.Labels[declaredLabel]; !declared && !isManaged(name) {
				all = append(all, api.ForeignName{Kind: "container", Name: name})
			}
		}
	}
	sort.Slice(all, func(i, k int) bool { return all[i].Name < all[k].Name })
	return slices.Compact(all), true
}
