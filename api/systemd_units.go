package api

import (
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strings"
)

// MaxUnits limits each list of a Services report.
const MaxUnits = 4096

// Services is a node's report on its systemd units and network interfaces. A rollout verifies a reboot
// or patch by comparing the reports from before and after. The report leaves out units that come and go by
// themselves, such as logins and the jobs of timers. Each list is sorted by name.
type Services struct {
	BootID string `json:"boot_id"` // the kernel's boot ID
	// Unchecked is why the units could not be read. The lists of units are then empty.
	Unchecked string           `json:"unchecked,omitempty"`
	Running   []RunningService `json:"running,omitempty"`
	// Starting has the services that wait to start, or have not finished starting.
	Starting []string `json:"starting,omitempty"`
	// Failed has the units of any type that have failed, or that systemd keeps restarting.
	Failed []string `json:"failed,omitempty"`
	// Blocked maps each stopped unit that needs a failed unit, directly or not, to that unit.
	Blocked map[string]string `json:"blocked,omitempty"`
	// Installed has the services, templates and mounts that have a unit file, other than those that a socket or timer starts.
	Installed []string `json:"installed,omitempty"`
	// Declared has the units that the node's current declaration says must be running.
	Declared []string `json:"declared,omitempty"`
	// Leftovers is part of this report because the preview of a reboot or patch asks for a fresh one.
	Leftovers Leftovers `json:"leftovers,omitzero"`
	// Interfaces has the network interfaces that have a carrier, and an address or a bond or bridge. It leaves out
	// those that come and go with workloads. An agent of version 0.1.0 reports none.
	Interfaces []NetworkInterface `json:"interfaces,omitempty"`
}

// A NetworkInterface is the part of an interface's state that must survive a reboot or patch.
type NetworkInterface struct {
	Name   string `json:"name"`
	PortOf string `json:"port_of,omitempty"` // the bond or bridge that it belongs to
	// Addresses has its permanent, routable addresses, such as 192.0.2.7/24.
	Addresses []string `json:"addresses,omitempty"`
	// Leases has the networks in which it has an address from DHCP or a router advertisement, such as 192.0.2.0/24.
	Leases []string `json:"leases,omitempty"`
}

// A RunningService is a service that has a running process, or a oneshot service that stays active
// after it has set something up.
type RunningService struct {
	Name string `json:"name"`
	// StartedAt is when the service last started, in microseconds of the node's monotonic clock.
	StartedAt int64 `json:"started_at,omitempty"`
	// For names the unit in the node's declaration that needs this service. It may be the service
	// itself, and is empty if no declared unit needs the service.
	For string `json:"for,omitempty"`
	// Manual is set if nothing would start the service after a reboot.
	Manual bool `json:"manual,omitempty"`
}

// Losses returns the sorted names of what would not start again after a reboot of the node: each
// service with Manual set, and each of the given workloads that muster does not manage. Those
// workloads are written as KIND:NAME.
func (s Services) Losses(foreign []ForeignName) (names []string) {
	for _, service := range s.Running {
		if service.Manual {
			names = append(names, service.Name)
		}
	}
	for _, w := range foreign {
		names = append(names, w.Kind+":"+w.Name)
	}
	slices.Sort(names)
	return names
}

// DifferenceCode returns a short hash of the node's ID and of n.Difference, the services and
// workloads that a reboot or patch would lose or has lost. It returns "" if there are none. An
// operator passes the code back to accept exactly those losses on this node.
func (n RolloutNode) DifferenceCode() string {
	if len(n.Difference) == 0 {
		return ""
	}
	sum := sha256.Sum256([]byte(n.ID + "\n" + strings.Join(n.Difference, "\n")))
	return hex.EncodeToString(sum[:5])
}

// AcceptingDifference returns a copy of n that records an operator's consent to losing the services
// and workloads in n.Difference, by adding them to GivenUp.
func (n RolloutNode) AcceptingDifference() RolloutNode {
	n.GivenUp = slices.Concat(n.GivenUp, n.Difference)
	slices.Sort(n.GivenUp)
	n.GivenUp = slices.Compact(n.GivenUp)
	return n
}

// Losses returns, by node ID, the services and workloads that would not start again after a reboot.
// The result can be passed as RebootRequest.GiveUp. It is nil if nothing would be lost.
func (p ImpactPreview) Losses() (all map[string][]string) {
	for _, n := range p.Nodes {
		if len(n.Lost) == 0 {
			continue
		}
		if all == nil {
			all = map[string][]string{}
		}
		all[n.ID] = n.Lost
	}
	return all
}
