package api

import (
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strings"
)

// MaxUnits limits each list of a Services report.
const MaxUnits = 4096

// Services is a node's report on its systemd units, by which a turn of a reboot or patch is verified.
// It leaves out what comes and goes by itself, such as logins and the jobs of timers. Each list is sorted by name.
type Services struct {
	BootID string `json:"boot_id"` // the kernel's boot ID
	// Unchecked is why the units could not be read. The lists are then empty.
	Unchecked string           `json:"unchecked,omitempty"`
	Running   []RunningService `json:"running,omitempty"`
	// Starting has the services that wait to start, or have not finished starting.
	Starting []string `json:"starting,omitempty"`
	// Failed has the units of any type that have failed, or that systemd keeps restarting.
	Failed []string `json:"failed,omitempty"`
	// Installed has the services and templates that have a unit file, other than those that a socket or timer starts.
	Installed []string `json:"installed,omitempty"`
	// Declared has the units that the declaration in effect keeps running.
	Declared []string `json:"declared,omitempty"`
}

// A RunningService is a service that has a process, or a oneshot that keeps something up.
type RunningService struct {
	Name string `json:"name"`
	// StartedAt is when it last started, in microseconds of the node's monotonic clock.
	StartedAt int64 `json:"started_at,omitempty"`
	// For is the declared unit for whose sake it runs, which may be itself.
	For string `json:"for,omitempty"`
	// Manual is set if nothing would start it after a reboot.
	Manual bool `json:"manual,omitempty"`
}

// Losses returns what a reboot would stop for good on a node, in sorted order: the names of its manual
// services, and KIND:NAME for each foreign workload.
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

// DifferenceCode returns the short code by which a person accepts exactly n.Difference on this node,
// or "" if there is none.
func (n RolloutNode) DifferenceCode() string {
	if len(n.Difference) == 0 {
		return ""
	}
	sum := sha256.Sum256([]byte(n.ID + "\n" + strings.Join(n.Difference, "\n")))
	return hex.EncodeToString(sum[:5])
}

// AcceptingDifference returns n with its Difference given up.
func (n RolloutNode) AcceptingDifference() RolloutNode {
	n.GivenUp = slices.Concat(n.GivenUp, n.Difference)
	slices.Sort(n.GivenUp)
	n.GivenUp = slices.Compact(n.GivenUp)
	return n
}

// Losses returns each node's Lost by its ID, as RebootRequest.GiveUp takes them. It is nil if nothing is lost.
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
