package status

import (
	"time"

	"muster.internal/api"
)

// StateCounts counts registrations and boot records by state, and nodes by state, policy and boot
// source. The maps omit counts of zero.
type StateCounts struct {
	Registrations, BootRecords map[string]int
	NodeStates, NodePolicies   map[string]int // without decommissioned nodes
	BootSources                map[string]int // without expunged nodes
}

// CountStates counts the records of all servers.
func (s *Snapshot) CountStates() StateCounts {
	c := StateCounts{counts{}, counts{}, counts{}, counts{}, counts{}}
	for _, e := range s.entries() {
		if e.Registration != "" {
			c.Registrations[string(e.Registration)]++
		}
		for i := range e.Boots {
			c.BootRecords[string(e.Boots[i].State)]++
		}
		if e.NodeID != "" && e.NodeState != api.NodeDecommissioned {
			c.NodeStates[string(e.NodeState)]++
			c.NodePolicies[string(e.NodePolicy)]++
			if source := s.facts.Nodes[e.NodeID].BootSource; source != "" && e.NodePolicy != api.PolicyExpunged {
				c.BootSources[source]++
			}
		}
	}
	return c
}

// MaxClockSkew returns the largest absolute skew of a connected node's clock.
func (s *Snapshot) MaxClockSkew() (largest time.Duration) {
	for _, e := range s.entries() {
		if e.Connected {
			largest = max(largest, e.clockSkew.Abs())
		}
	}
	return largest
}

// Budget returns the disruption budget and how much of it is in use.
func (s *Snapshot) Budget() api.BudgetStatus { return s.facts.Budget }

// Quorums returns the trust quorums that are not closed.
func (s *Snapshot) Quorums() []api.Quorum { return s.facts.Quorums }
