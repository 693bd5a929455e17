//go:build linux

package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/planner"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/domain/shipped"
)

// measureDNS prints what it costs when one replica of a module becomes unhealthy: the planner's CPU
// time, and the size of the update to the DNS zone. The arguments are the numbers of nodes and of
// replicas. Every node also runs the dns module that comes with muster.
func measureDNS(nodes, count int) error {
	source, _ := shipped.Find("dns")
	dns, err := source.Parse()
	if err != nil {
		return err
	}
	in := newProblem(nodes, count)
	in.Modules[0].Health = &module.Health{Port: 80}
	dns.Version, dns.Needs = 1, nil
	in.Modules = append(in.Modules, dns)

	// Plan and apply until the planner makes no more changes.
	var b api.Blueprint
	var report api.PlanReport
	for step := range 10 {
		b, report = planner.Plan(in)
		for i := range in.Nodes {
			in.Nodes[i].Seen.Placements = nil
		}
		in = afterApply(in, new(b))
		in.ID, in.CreatedAt = fmt.Sprint(step), in.CreatedAt.Add(time.Minute)
	}
	if report.Blueprint != "" {
		return errors.New("the fleet with DNS did not converge")
	}
	none := measureCPU(func() { planner.Plan(in) })

	// Make the placements of one node unhealthy. A node with two placements has dns and a replica.
	hasReplica := func(n planner.Node) bool { return len(n.Seen.Placements) == 2 }
	seen := in.Nodes[slices.IndexFunc(in.Nodes, hasReplica)].Seen
	for i := range seen.Placements {
		seen.Placements[i].Healthy = false
	}
	failed := measureCPU(func() { b, _ = planner.Plan(in) })

	// Compute the update that takes a node from the old zone to the new zone.
	var log shared.Log
	for _, version := range []*api.Blueprint{in.Parent, &b} {
		entries := blueprint.SharedEntries(version, resource.SharedZone)
		log = log.Append(shared.New(version.Shared[resource.SharedZone].Version, entries))
	}
	update, _ := log.Update(resource.SharedZone, in.Parent.Shared[resource.SharedZone])
	sent, err := json.Marshal(update)
	fmt.Printf("with DNS on %d nodes and %d replicas: nothing changed %.1f ms, "+
		"one replica unhealthy %.1f ms and %d bytes for each node\n", nodes, count, none*1e3, failed*1e3, len(sent))
	return err
}
