package cli

import (
	"context"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// failingFleet reports failures that simulated machines do not produce on demand.
type failingFleet struct{ fleet }

func (f failingFleet) NodeReport(ctx context.Context, id string) (api.NodeReport, error) {
	r, err := f.fleet.NodeReport(ctx, id)
	r.Report.Outcome = resource.OutcomeFailed
	r.Report.Lines = []resource.Line{{Ref: "package:chrony", Outcome: resource.OutcomeFailed}}
	return r, err
}

func (f failingFleet) NodeBriefing(context.Context, string) (resource.Briefing, error) {
	return resource.Briefing{Outcome: resource.OutcomeFailed}, nil
}

func (f failingFleet) NodeHealth(ctx context.Context, id string) (h api.NodeHealth, err error) {
	placements, err := f.Placements(ctx, api.PlacementFilter{Node: id})
	for _, p := range placements {
		h.Placements = append(h.Placements, api.PlacementHealth{ID: p.ID, Reason: "connection refused"})
	}
	return h, err
}

func (f failingFleet) FleetHealth(ctx context.Context) (api.FleetHealth, error) {
	h, err := f.fleet.FleetHealth(ctx)
	for id, n := range h.Nodes {
		h.Nodes[id] = api.NodeStatus{Placements: n.Placements, Outcome: resource.OutcomeFailed, Cause: "package:chrony", FailedResources: 1, Pool: "degraded", AgentOutdated: true}
	}
	for id := range h.Placements {
		h.Placements[id] = api.PlacementStatus{Health: api.Unhealthy, Reason: "connection refused"}
	}
	h.Modules["motd"] = api.ModuleStatus{Desired: 3, Updated: 2, Healthy: 1, Minimum: 2, Rollout: api.RolloutHalted}
	return h, err
}

func (f failingFleet) Booters(ctx context.Context) ([]api.BooterStatus, error) {
	all, err := f.fleet.Booters(ctx)
	return append(all, api.BooterStatus{Booter: "rack2", LastSeen: new(time.Now().Add(-time.Hour))}), err
}

// listOnlyFleet fails the test on a request for a single machine.
type listOnlyFleet struct {
	fleet
	t *testing.T
}

func (f listOnlyFleet) Node(context.Context, string) (_ api.NodeDetail, _ error) {
	f.t.Error("a list requested a single node")
	return
}

func (f listOnlyFleet) NodeReport(context.Context, string) (_ api.NodeReport, _ error) {
	f.t.Error("a list requested a single report")
	return
}

func (f listOnlyFleet) Registration(context.Context, string) (_ api.Registration, _ error) {
	f.t.Error("a list requested a single registration")
	return
}

func TestStatusAndMachineViews(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 2)
	f.addNode("SIM00001", "web1")
	f.eventually("registration approve-setup --dry-run SIM00002", "dry run")
	f.succeed("module add --wait --timeout 2m " + f.moduleFile("motd", "each_node: true"))
	f.succeed("module add --yes " + f.moduleFile("big", "replicas: 1, where: {rack: none}"))
	f.succeed("machine import " + f.writeFile("machines.csv", "serial,hostname\nLATER01,later\n"))
	f.succeed("boot enroll 02:00:00:00:00:77")

	admin := f.vars["MUSTER_KEY"]
	f.vars["MUSTER_KEY"] = strings.TrimSpace(f.succeed("key create --scope read_only"))
	f.succeed("status",
		`machines +4 \(1 awaiting_setup, 1 enrolling, 1 expected, 1 in_service\)`, `nodes +1 \(1 connected\)`, `Needs attention \(2\)`,
		`machine SIM00002: .*\n +muster registration approve-setup SIM00002\n`, `module big: .*\n +muster plan\n`)
	f.succeed("status -o json", `"kind": "awaiting_approval"`)
	f.succeed("machine show web1", `registration +approved`, `boot +enrolled 52:54:00:77:00:01`, `image +simulated-1`, `node +in_service`, `agent +connected`)
	f.succeed("machine show 02:00:00:00:00:77", `registration +none`, `boot +enrolling`)
	f.succeed("machine show later -o yaml", `status: expected`)
	f.expect(exitNotFound, "", "machine show nothing")

	f.wrapClient(func(real fleet) fleet { return listOnlyFleet{real, t} })
	table := f.succeed("machine ls", `web1 +SIM00001 +in_service +enrolled +127\S+ +simulated-1 +connected`, `SIM00002 +awaiting_setup +enrolling`)
	if strings.Count(table, "\n") != 5 || strings.Contains(table, "UUID") {
		t.Errorf("want a row for each of 4 machines, without wide columns:\n%s", table)
	}
	f.succeed("machine ls -o wide", `UUID`, `approved +5ca1ab1e`)
	f.succeed("status")
	f.succeed("module ls", `motd +1 +1 +1 +1 `, `big +1 +1 +0 +0 `)
	f.succeed("module ls -o json", `"updated": 1`)
	f.succeed("node ls", `connected +1/1 `)
	f.succeed("placement ls -o json", `"health": "healthy"`)

	f.wrapClient(func(real fleet) fleet { return failingFleet{real} })
	f.succeed("status", `booter rack2: silent`, `node web1: its pool is degraded`, `node web1: last apply: failed \(package:chrony\)\n +muster node report web1`, `module motd: unhealthy on web1: connection refused`,
		`module motd: below its minimum of 2: 1 of 3 placements healthy`, `node web1: .*update muster-host`)
	f.succeed("module ls", `motd +1 +3 +2 +1 \(minimum 2\) +halted`)
	f.succeed("node ls", `connected +0/1, 1 resource failed`)
	f.succeed("placement ls", `unhealthy: connection refused`)
	f.expect(exitFailed, "", "node report web1", "package:chrony")
	f.expect(exitFailed, "", "node report web1 -o json", `"outcome": "failed"`)
	f.expect(exitFailed, "", "node report web1 --briefing")
	f.expect(exitFailed, "", "node report web1 --health", "connection refused")

	f.vars["MUSTER_KEY"] = admin
	f.succeed("registration disable web1 --yes")
	f.succeed("blueprint disable --reason maintenance")
	f.succeed("status", `node web1: .*registration is disabled`, `planner: stopped by .*\n +muster blueprint enable`)
}

func TestConflictingMachineKeepsItsOwnView(t *testing.T) {
	const mac = "52:54:00:77:00:01"
	views := joinMachineViews(
		[]api.Machine{{ID: "new", State: api.MachineConflict, Serial: "B", MACs: []string{mac}}, {ID: "old", State: api.MachineKnown, ServerUUID: "u"}},
		[]api.Registration{{ServerUUID: "u", Serial: "A", State: api.AwaitingSetup, LastSetupError: "no disk", MACs: []string{mac}}},
		[]api.BootRecord{{MAC: mac, State: api.Enrolling}, {MAC: "02:00:00:00:00:01", State: api.BootDecommissioned}}, nil, nil)
	if len(views) != 2 || len(views[0].BootRecords) != 1 || len(views[1].BootRecords) != 0 {
		t.Fatalf("got %+v, want the boot record with the registered machine", views)
	}
	s := fleetStatus{Machines: map[string]int{}}
	for _, v := range views {
		s.checkMachine(v)
	}
	if len(s.Attention) != 2 || s.Attention[0].Command != "muster registration log A" || s.Attention[1].Command != "muster machine show new" {
		t.Errorf("got %+v, want a failed setup and a conflict", s.Attention)
	}
}
