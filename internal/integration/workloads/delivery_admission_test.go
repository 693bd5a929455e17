package workloads_test

import (
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/lifecycle"
)

// declareChecks gives a node health checks with the given IDs.
func declareChecks(p *Server, node string, ids ...string) {
	p.Helper()
	d := MotdDeclaration(p, "checked")
	for _, id := range ids {
		d.Checks = append(d.Checks, resource.Check{ID: id, Port: 80})
	}
	p.OK(ErrorOf(p.Full.Declare(p.Context(), node, d)))
}

func TestEveryMessageOfNodesHasAnAdmissionRule(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	s := p.Control.As(api.Caller{NodeID: p.NewAgent(1).Node})
	bodiless := []string{"RegisterStatus", "LinkPackage", "LinkPackageFile", "SetLinkOwned"} // the last is bounded while it is decoded
	for _, service := range []reflect.Type{reflect.TypeFor[api.LinkService](), reflect.TypeFor[api.AgentService](), reflect.TypeFor[api.ReplicaLinkService]()} {
		for m := range service.Methods() {
			if m.Type.NumIn() > 1 && !slices.Contains(bodiless, m.Name) {
				p.OK(s.Admit(p.Context(), reflect.New(m.Type.In(1)).Interface()))
			}
		}
	}
	p.WantErrorText(s.Admit(p.Context(), new(api.MachineChange)), "there is no rule")
}

func TestReportsAreBoundedAndComparedWithWhatWasIssued(t *testing.T) {
	t.Parallel()
	p := NewServer(t, "")
	ctx, h, other := p.Context(), p.NewAgent(1), p.NewAgent(2)
	declareChecks(p, h.Node, "own")
	declareChecks(p, other.Node, "another")
	long := "forged\nline " + strings.Repeat("x", 1<<20)
	p.OK(h.Client.LinkReport(ctx, resource.Report{Generation: 1, Reverts: []resource.Revert{{Generation: 9}}, Finished: p.Clock(), Outcome: resource.Outcome(long),
		Lines: []resource.Line{{Ref: resource.Ref(long), Outcome: resource.Outcome(long), Reason: long}}}))
	r, err := p.Admin.NodeReport(ctx, h.Node)
	if text := ToJSON(p, r.Report); err != nil || len(text) > 8<<10 || strings.Contains(text, `\n`) || len(r.Report.Reverts) > 0 {
		t.Errorf("stored %d bytes: %.300s, %v", len(text), text, err)
	}
	p.OK(h.Client.SetLinkHealth(ctx, []api.PlacementHealth{{ID: "another", Healthy: true}, {ID: "own", Reason: "a\x1b[2J\nb"}}))
	if health, err := p.Admin.NodeHealth(ctx, h.Node); err != nil || len(health.Placements) != 1 || health.Placements[0].Reason != "a b" {
		t.Errorf("health: %+v, %v", health, err)
	}
}

func TestReportedNamesWaitForAnAdmin(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		db1, edge := p.EnrollByToken(1, "db1", SampleSysinfo(1)), p.EnrollByToken(2, "edge", SampleSysinfo(2))
		withSerial := func(n int, serial string) json.RawMessage {
			return json.RawMessage(strings.Replace(string(SampleSysinfo(n)), fmt.Sprintf(`"D-%d"`, n), fmt.Sprintf("%q", serial), 1))
		}
		report := func(hostname, serial string) {
			p.Helper()
			p.OK(ErrorOf(p.Anonymous.WithToken(edge.APIKey).Refresh(ctx, api.RefreshRequest{Hostname: hostname, Sysinfo: withSerial(2, serial)})))
		}
		// want checks the names of edge, and returns the only item of the status about them.
		want := func(hostname, serial, command string) (item api.AttentionItem) {
			p.Helper()
			if n, err := p.Admin.Node(ctx, edge.NodeID); err != nil || n.Hostname != hostname || n.Serial != serial {
				p.Fatalf("the node is %s with serial number %s, want %s and %s: %v", n.Hostname, n.Serial, hostname, serial, err)
			}
			status, err := p.Admin.FleetStatus(ctx, api.StatusFilter{})
			p.OK(err)
			for _, a := range status.Attention {
				if a.Kind == api.AttentionNameReported {
					item = a
				}
			}
			if !strings.HasPrefix(item.Command, command) || command == "" && item.Command != "" {
				p.Fatalf("the status has %+v, want the command %q", item, command)
			}
			return item
		}
		report("edge.example.org", "D-2")
		want("edge", "D-2", "")
		report("db2.example.org", "D-2")
		want("edge", "D-2", "muster machine set "+edge.NodeID+" --name db2.example.org")
		p.OK(ErrorOf(p.Admin.ChangeMachines(ctx, api.MachineChange{IDs: []string{edge.NodeID}, Hostname: new("db2.example.org")})))
		want("db2.example.org", "D-2", "")

		d := resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: "/etc/hostname", Content: "edge\n"}}}}
		p.OK(ErrorOf(p.Full.Declare(ctx, edge.NodeID, d)))
		report("edge", "D-2")
		want("edge", "D-2", "")

		for _, taken := range []string{"DB1", db1.NodeID} {
			report("edge", taken)
			machine := want("edge", "D-2", "muster machine identity accept ").Machine
			p.WantErrorText(ErrorOf(p.Admin.TransitionMachine(ctx, machine, lifecycle.Accept)), "belongs to node "+db1.NodeID)
			p.OK(ErrorOf(p.Admin.TransitionMachine(ctx, machine, lifecycle.Forget)))
			want("edge", "D-2", "")
		}
		report("edge", "NEW-BOARD")
		report("edge", "swapped-before-the-admin-accepts")
		p.OK(ErrorOf(p.Admin.TransitionMachine(ctx, want("edge", "D-2", "muster machine identity accept ").Machine, lifecycle.Accept)))
		want("edge", "NEW-BOARD", "")

		// Repeating an enrollment renames nothing.
		q := p.TokenRequest(4, "web4", SampleSysinfo(4))
		p.OK(ErrorOf(p.Anonymous.Enroll(ctx, q)))
		q.Hostname = "db4"
		if p.OK(ErrorOf(p.Anonymous.Enroll(ctx, q))); p.Registration(SampleUUID(4)).Hostname != "web4" {
			p.Errorf("a retry renamed the node")
		}

		// A new machine gets no name that selects a node either.
		n, err := p.Admin.Node(ctx, p.EnrollByToken(3, "D-1", withSerial(3, "db1")).NodeID)
		if err != nil || strings.EqualFold(n.Hostname, "D-1") || n.Serial != "" {
			p.Errorf("the new node is %s with serial number %s: %v", n.Hostname, n.Serial, err)
		}
	})
}
