package workloads_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/testbed"
)

func TestZoneIsDeliveredAsDifferences(t *testing.T) {
	ForEachServerWithReplicas(t, func(p *Server) {
		ctx := p.Context()
		p.AddBootImage()
		server, other := p.NewAgent(1), p.NewAgent(2)
		MustCall(p, func(ctx context.Context) (api.BlueprintTarget, error) {
			return p.Admin.SetPlanning(ctx, api.PlanningChange{Reason: "the test sets the targets"})
		})
		dns, err := module.Parse("test", []byte(`{"module":"web","version":1,"place":{"each_node":true},"dns":{"domain":"a","ttl":"5s"},
			"resources":[{"file":{"path":"/zone","template":"{{ dns.zone }}"}}]}`))
		p.OK(err)
		var target *api.Blueprint
		withdraw := func(count int) { // of 100 records
			b := ChildBlueprint(target, fmt.Sprint("b", count), []string{server.Node}, []string{"p1 placed"})
			b.Modules, b.DNS = []module.Module{dns}, &api.DNSZone{}
			for i := range 100 {
				r := api.DNSRecord{Module: "app", Name: fmt.Sprint("app-", i), Address: fmt.Sprint("192.0.2.", i), Port: 80, Published: i >= count}
				if !r.Published {
					r.Withdrawal = &api.Withdrawal{}
				}
				b.DNS.Records = append(b.DNS.Records, r)
			}
			blueprint.VersionShared(target, b, nil)
			_, err := p.Control.Planning.SetTargetManually(ctx, p.Clock(), AdminCaller, b, api.PlanReport{}, planning.Override{})
			target = b
			p.OK(err)
		}
		var has shared.Set
		request := func() api.LinkPoll {
			zone := api.SharedCopy{SharedVersion: has.SharedVersion, Loaded: has.Version}
			return api.LinkPoll{CurrentGeneration: 1, Capability: api.Capability, Shared: api.SharedCopies{Zone: zone}}
		}
		receive := func(a api.LinkResponse, err error) (size int) {
			p.Helper()
			if err != nil || len(a.Shared) != 1 || a.Declaration != nil || a.Checkpoint == "" {
				p.Fatalf("the poll returned %+v, %v", a, err)
			}
			has, err = has.Apply(a.Shared[0])
			p.OK(err)
			return len(ToJSON(p, a))
		}
		withdraw(0)
		p.OK(p.Control.Planning.RunPlanner(ctx))
		receive(server.Client.LinkNext(ctx, request()))

		// check polls without waiting.
		check := func(node string, poll api.LinkPoll) api.LinkResponse {
			q, err := p.Control.Delivery.BeginPoll(ctx, api.Caller{NodeID: node}, poll)
			p.OK(err)
			defer q.End()
			a, _, err := q.Check(ctx)
			p.OK(err)
			return a
		}
		if a := check(other.Node, api.LinkPoll{Capability: api.Capability}); len(a.Shared) > 0 {
			p.Error("a node got the zone although its declaration does not name it")
		}
		var woken api.LinkResponse
		ended := make(chan error)
		go func() {
			var err error
			woken, err = server.Client.LinkNext(ctx, request())
			ended <- err
		}()
		testbed.WaitFor(p, "the agent polls", func() bool { return p.Control.Core.Presence.CountPolling() == 1 })
		p.OK(p.Control.Delivery.SaveLinks(ctx))
		withdraw(1)
		err = <-ended
		for node, want := range map[string]string{server.Node: "dns.zone version 1 (the current one is 2)", other.Node: ""} {
			if d, err := p.Admin.Node(ctx, node); err != nil || d.SharedData() != want {
				p.Errorf("the shared data is described as %q, want %q: %v", d.SharedData(), want, err)
			}
		}
		if size := receive(woken, err); size > 2000 || strings.Contains(has.Text(""), "app A 192.0.2.0\n") {
			p.Errorf("after a response of %d bytes, the zone is\n%s", size, has.Text(""))
		}

		// Only another replica needs the acknowledgement in the database.
		head, changes := p.AuditHead(), p.Control.Core.ChangeCount()
		check(server.Node, request())
		if unsaved := p.Control.Core.Presence.UnsavedNodes(p.Clock()); p.StoreURL == "" && len(unsaved) > 0 {
			p.Errorf("the acknowledgement causes a write: %+v", unsaved)
		}
		p.OK(p.Control.Delivery.SaveLinks(ctx))
		if p.AuditHead() != head || p.Control.Core.ChangeCount() != changes {
			p.Error("the acknowledgement was audited, or woke the planner")
		}
		server.Keepalive(p, nil)
		if n, err := p.OtherReplica().Nodes.LinkedNode(ctx, server.Node); err != nil || n.Link.Shared.Zone != has.Version {
			p.Errorf("want version %d acknowledged; got %+v, %v", has.Version, n.Link, err)
		}

		// A full queue delays no version.
		withdraw(2)
		check(other.Node, api.LinkPoll{Capability: api.Capability}) // loads the target
		queue := p.Control.Core.FleetQueue
		for i := range ratelimit.FleetSlots {
			p.OK(queue.Acquire(ctx, fmt.Sprint(i), time.Minute))
		}
		checkWithoutTurn := func() (api.LinkResponse, bool) {
			q, err := p.Control.Delivery.BeginPoll(ctx, api.Caller{NodeID: server.Node}, request())
			p.OK(err)
			defer q.End()
			a, hasUpdate, err := q.CheckInTurnForTest(ctx, time.Now().Add(-time.Minute))
			p.OK(err)
			return a, hasUpdate
		}
		a, hasUpdate := checkWithoutTurn()
		if !hasUpdate || len(a.Shared) != 1 {
			p.Fatalf("without a turn, the poll returned %+v", a)
		}
		has = Must[shared.Set](p)(has.Apply(a.Shared[0]))
		checkWithoutTurn()
		p.OK(p.Control.Delivery.SaveLinks(ctx))
		if n, err := p.OtherReplica().Nodes.LinkedNode(ctx, server.Node); err != nil || p.StoreURL != "" && n.Link.Shared.Zone != has.Version {
			p.Errorf("want version %d acknowledged without a turn; got %+v, %v", has.Version, n.Link, err)
		}
		for i := range ratelimit.FleetSlots {
			queue.Release(fmt.Sprint(i))
		}

		failing := request()
		failing.Shared.Error = "cannot load it"
		check(server.Node, failing)
		testbed.WaitFor(p, "the status shows the failure", func() bool { return strings.Contains(p.Attention(api.AttentionApplyFailed), "cannot load it") })

		own := resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: "/zone", Template: "{{ dns.zone }}"}}}}
		_, err = p.Full.Declare(ctx, other.Node, own)
		p.WantErrorText(err, "only the module that provides")
	})
}
