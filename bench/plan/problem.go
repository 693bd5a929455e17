//go:build linux

package main

import (
	"fmt"
	"math"
	"os"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/bench/measure"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/planner"
)

const racks = 50

// newProblem returns a planner input with identical nodes in 50 racks, and one module that has the
// given number of replicas.
func newProblem(nodes, count int) planner.Input {
	minimum := count - 1
	in := planner.Input{ID: "first", CreatedAt: time.Unix(0, 0).UTC(), Seed: 1, Budget: api.DefaultBudget, Modules: []module.Module{{
		Name: "job", Version: 1, Place: module.Rule{Replicas: count, Spread: "rack", Minimum: &minimum}, Moves: module.Surge,
		Needs:     module.Needs{"arch": {"amd64"}},
		Requests:  module.Capacity{CPUMillis: 100, MemoryMiB: 64, DiskMiB: 10},
		Resources: []resource.Resource{{Container: &resource.Container{Name: "{{ placement.name }}", Image: "job"}}},
	}}}
	for i := range nodes {
		in.Nodes = append(in.Nodes, planner.Node{
			ID:           nodeID(i),
			Hostname:     fmt.Sprintf("node-%d", i),
			Address:      fmt.Sprintf("10.%d.%d.%d", i>>16, i>>8&255, i&255),
			Registration: api.Approved, Policy: api.PolicyInService, State: api.NodeInService,
			Labels: map[string]string{"rack": fmt.Sprintf("r%02d", i%racks)},
			Seen: &planner.Seen{
				Profile:  inventory.Profile{Arch: "amd64", OS: "debian"},
				Capacity: module.Capacity{CPUMillis: 4000, MemoryMiB: 32_000, DiskMiB: 100 << 10},
			},
		})
	}
	return in
}

// nodeID returns a realistic node ID. IDs sort in the order of i.
func nodeID(i int) string { return fmt.Sprintf("019a0000-%04x-7%03x-8000-%012x", i>>12, i&0xfff, i) }

// afterApply returns the planner's next input, in which every node has applied b and reports its
// placements as healthy.
func afterApply(in planner.Input, b *api.Blueprint) planner.Input {
	in.Parent, in.ID = b, "next"
	nodes := make([]planner.Node, len(in.Nodes))
	for i, n := range in.Nodes {
		s := *n.Seen
		s.CurrentGeneration, s.Reconciled = b.Nodes[i].Generation, b.Nodes[i].Generation
		for _, p := range b.Nodes[i].Placements {
			s.Placements = append(s.Placements, planner.SeenPlacement{ID: p.ID, Healthy: true, CaughtUp: true})
		}
		n.Seen = &s
		nodes[i] = n
	}
	in.Nodes = nodes
	return in
}

// bareScan is the minimal algorithm with which the planner is compared. For each replica it checks
// every node's capacity, rack and replica count. It produces no IDs, explanations or blueprint, and
// returns the number of replicas that it has placed.
func bareScan(nodes, count int) int {
	type node struct{ cpu, memory, disk, rack, n int32 }
	all := make([]node, nodes)
	for i := range all {
		all[i] = node{4000, 32_000, 100 << 10, int32(i % racks), 0}
	}
	var rack [racks]int32
	for k := range count {
		best, least := -1, int64(math.MaxInt64)
		for i := range all {
			n := &all[i]
			if n.cpu < 100 || n.memory < 64 || n.disk < 10 {
				continue
			}
			// The key orders nodes by the number of replicas in their rack, and breaks ties by the
			// number of replicas on the node.
			if key := int64(rack[n.rack])<<32 | int64(n.n); key < least {
				best, least = i, key
			}
		}
		if best < 0 {
			return k
		}
		n := &all[best]
		n.cpu, n.memory, n.disk, n.n = n.cpu-100, n.memory-64, n.disk-10, n.n+1
		rack[n.rack]++
	}
	return count
}

// checkGoals prints whether each goal was met. Every goal is a ratio of two times from
// this run, so that it does not depend on the speed of the machine.
func checkGoals(all []result) error {
	var goals measure.Goals
	for _, r := range all {
		switch r.nodes {
		case 1000:
			goals.Add(r.first/r.bare, 10, "Planner places 1,000 replicas: CPU, in bare scans")
		case 10_000:
			goals.Add(r.first/r.bare, 1, "The same with 10,000")
			goals.Add(r.none/r.bare, 0.05, "It plans those again, unchanged")
			goals.Add(r.expunged/r.bare, 0.2, "The same after an expunge")
		}
	}
	smallest, largest := all[0], all[len(all)-1]
	growth := largest.first / smallest.first / (nLogN(largest.nodes) / nLogN(smallest.nodes))
	goals.Add(growth, 1.5, "Its growth up to %d nodes / n log n", largest.nodes)
	return goals.Judge(os.Stdout)
}

func nLogN(n int) float64 { return float64(n) * math.Log2(float64(n)) }
