package workloads_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/planning"
)

// fileDeclaration returns a declaration of one file.
func fileDeclaration(path, content string) resource.Declaration {
	return resource.Declaration{Resources: []resource.Resource{{File: &resource.File{Path: path, Content: content}}}}
}

// A mixedNode is a node with a placement of module web, which writes /etc/web.
type mixedNode struct {
	*testing.T
	s       *Fixture
	id      string
	target  *api.Blueprint
	reports time.Duration
}

func forEachMixedNode(t *testing.T, f func(n *mixedNode)) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		n := &mixedNode{T: t, s: s, id: TwoNodes(t, s)[0]}
		n.plan(1, "v1")
		n.publish()
		f(n)
		CheckStore(t, s)
	})
}

func (n *mixedNode) next(generation int64, content string) *api.Blueprint {
	b := ChildBlueprint(n.target, fmt.Sprint("b", generation), []string{n.id}, []string{"p1 placed"})
	b.Nodes[0].Generation, b.Modules[0].Resources = generation, fileDeclaration("/etc/web", content).Resources
	return b
}

func (n *mixedNode) plan(generation int64, content string) {
	n.Helper()
	n.target = n.s.MustSetTarget(n, n.next(generation, content))
}

func (n *mixedNode) publish() {
	n.Helper()
	d := resource.Declaration{Generation: n.target.Nodes[0].Generation, Resources: n.target.Modules[0].Resources}
	if err := n.s.Planning.PublishDeclaration(n.Context(), StartTime, api.SystemCaller, n.id, n.target.ID, d); err != nil {
		n.Fatal(err)
	}
}

// declare declares /etc/own and returns the generation that carries it.
func (n *mixedNode) declare(content string) int64 {
	n.Helper()
	return Must[api.NodeDeclaration](n)(n.s.Delivery.SaveOwnDeclaration(n.Context(), StartTime, Ada, n.id, fileDeclaration("/etc/own", content))).Generation
}

func (n *mixedNode) report(trigger string, generation, reverted int64) {
	n.Helper()
	n.reports += time.Second
	r := SampleReport(n.reports, resource.OutcomeOK)
	if r.Trigger, r.Generation = trigger, generation; reverted != 0 {
		r.Reverts = []resource.Revert{{Part: resource.OwnPart, Generation: reverted}}
	}
	if err := n.s.At(StartTime.Add(n.reports), api.Caller{NodeID: n.id}).LinkReport(n.Context(), r); err != nil {
		n.Fatal(err)
	}
}

// wantDelivered checks the generation and the file contents that the agent receives.
func (n *mixedNode) wantDelivered(want string) {
	n.Helper()
	d := Must[delivery.PendingUpdates](n)(n.s.Delivery.PendingUpdates(n.Context(), n.id, 0)).Declaration
	got := fmt.Sprint(d.Generation)
	for _, r := range d.Resources {
		got += " " + r.File.Content
	}
	if got != want {
		n.Errorf("the agent receives %q, want %q", got, want)
	}
}

func (n *mixedNode) plannerView() planning.FleetNode {
	return Must[planning.FleetState](n)(n.s.Planning.NewFleetReader().Read(n.Context(), StartTime)).Nodes[0]
}

func TestOwnResourcesAndModulesAreMerged(t *testing.T) {
	forEachMixedNode(t, func(n *mixedNode) {
		n.declare("a")
		n.wantDelivered("2 v1 a")
		n.plan(3, "v2")
		n.publish()
		n.publish()
		n.wantDelivered("3 v2 a")
		n.declare("a")
		n.wantDelivered("3 v2 a")

		_, err := n.s.Delivery.SaveOwnDeclaration(n.Context(), StartTime, Ada, n.id, fileDeclaration("/etc/web", "mine"))
		WantCode(n.T, err, api.CodeConflict)
		if !strings.Contains(fmt.Sprint(err), "module web") || !strings.Contains(fmt.Sprint(err), "file:/etc/web") {
			n.Errorf("the error does not name the module and the resource: %v", err)
		}

		// A module's change does not outdate an edit of the own declaration.
		d := resource.Declaration{Generation: 2, Values: map[string]string{"port": "81"}}
		Must[api.NodeDeclaration](n)(n.s.Delivery.SaveOwnDeclaration(n.Context(), StartTime, Ada, n.id, d))
		n.wantDelivered("4 v2")
		if v := n.plannerView(); v.Own.Values["port"] != "81" || v.DeclaredGeneration != 4 || v.PlannedGeneration != 3 {
			n.Errorf("the planner sees %v, generation %d planned as %d", v.Own, v.DeclaredGeneration, v.PlannedGeneration)
		}
		_, err = n.s.Delivery.SaveOwnDeclaration(n.Context(), StartTime, Ada, n.id, d)
		WantCode(n.T, err, api.CodeConflict)
	})
}

// A declaration never takes a generation that the planner has given to other content.
func TestDeclareDuringPlanning(t *testing.T) {
	forEachMixedNode(t, func(n *mixedNode) {
		stale := n.next(2, "v2")
		for _, content := range []string{"a", "b"} {
			n.declare(content)
			_, err := n.s.Planning.AdvanceTarget(n.Context(), StartTime, Ada, stale, api.PlanReport{}, time.Time{})
			WantCode(n.T, err, api.CodeConflict)
		}
		n.plan(4, "v2")
		if g := n.declare("c"); g != 4 {
			n.Errorf("declared as generation %d, want the planned 4", g)
		}
		n.wantDelivered("3 v1 b")
		n.publish()
		n.wantDelivered("4 v2 c")
	})
}

// A module that cannot be delivered does not hold back the node's own resources, and the
// planner can tell that the agent still lacks the module's change.
func TestOwnResourcesPassFailedDelivery(t *testing.T) {
	forEachMixedNode(t, func(n *mixedNode) {
		fail := func(generation int64) {
			Must[api.DeliveryFailure](n)(n.s.Planning.RecordDeliveryFailure(n.Context(), StartTime, api.SystemCaller, n.id, generation, errors.New("the agent is too old")))
		}
		n.plan(2, "v2")
		n.declare("a")
		fail(2)
		n.wantDelivered("3 v1 a")
		n.plan(4, "v2")
		fail(4)
		n.declare("b")
		n.wantDelivered("5 v1 b")
		n.plan(6, "v2")
		n.publish()
		n.wantDelivered("6 v2 b")
		if got := fmt.Sprint(n.plannerView().Lagging); got != "map[3:1 5:1]" {
			n.Errorf("lagging generations: %s", got)
		}
	})
}

func TestRevertedOwnDeclarationIsNotSentAgain(t *testing.T) {
	forEachMixedNode(t, func(n *mixedNode) {
		n.report("declaration", n.declare("good"), 0)
		n.declare("bad")
		n.report(resource.TriggerRevert, 3, 3)
		n.report("reconnect", 3, 3)
		n.plan(4, "v2")
		n.publish()
		n.wantDelivered("4 v2 good")
		if own := Must[api.NodeDeclaration](n)(n.s.Delivery.LoadDeclaration(n.Context(), n.id)).Own; !own.Reverted || own.Generation != 3 {
			n.Errorf("shown as %+v", own)
		}

		// An operator retries, and the module changes while the agent is cut off.
		n.declare("bad")
		n.plan(6, "v3")
		n.publish()
		n.wantDelivered("6 v3 bad")
		n.report(resource.TriggerRevert, 5, 5)
		n.wantDelivered("7 v3 good")

		// Reverting a module's change does not withdraw own resources that were confirmed.
		n.report("declaration", n.declare("better"), 0)
		n.plan(9, "v4")
		n.publish()
		n.report(resource.TriggerRevert, 9, 9)
		n.plan(10, "v3")
		n.publish()
		n.wantDelivered("10 v3 better")
	})
}

func TestRequestedReportRetriesOwnDeclaration(t *testing.T) {
	forEachMixedNode(t, func(n *mixedNode) {
		ExerciseLink(n.T, n.s, n.id)
		n.report("declaration", n.declare("good"), 0)
		n.declare("bad")
		n.report(resource.TriggerRevert, 4, 4)
		n.plan(5, "v2")
		n.publish()
		if !n.plannerView().OwnReverted {
			n.Error("the status does not know of the revert")
		}
		for range 2 {
			Must[api.NodeCommand](n)(n.s.Delivery.EnqueueCommand(n.Context(), StartTime, Ada, n.id, api.CommandReportNow))
			n.wantDelivered("6 v2 bad")
		}
	})
}

func TestRetryOfOwnDeclarationIsChecked(t *testing.T) {
	forEachMixedNode(t, func(n *mixedNode) {
		ExerciseLink(n.T, n.s, n.id)
		bad := n.declare("bad")
		n.report(resource.TriggerRevert, bad, bad)
		b := n.next(bad+1, "v2")
		b.Modules[0].Resources = fileDeclaration("/etc/own", "the module's").Resources
		n.target = n.s.MustSetTarget(n, b)
		n.publish()
		_, err := n.s.Delivery.EnqueueCommand(n.Context(), StartTime, Ada, n.id, api.CommandReportNow)
		WantCode(n.T, err, api.CodeConflict)
		WantErrorText(n.T, err, "file:/etc/own")
		n.wantDelivered("4 the module's")
	})
}

func TestOwnVersionAdvancesAfterTheClockIsSetBack(t *testing.T) {
	forEachMixedNode(t, func(n *mixedNode) {
		declareAt := func(now time.Time) time.Time {
			d := fileDeclaration("/etc/own", now.String())
			return Must[api.NodeDeclaration](n)(n.s.Delivery.SaveOwnDeclaration(n.Context(), now, Ada, n.id, d)).Own.DeclaredAt
		}
		first := declareAt(StartTime.AddDate(1, 0, 0))
		if second := declareAt(StartTime); !second.After(first) {
			n.Errorf("the version %v follows %v", second, first)
		}
	})
}

func TestLeavingNodeGetsNoOwnData(t *testing.T) {
	forEachMixedNode(t, func(n *mixedNode) {
		Must[api.Node](n)(n.s.At(StartTime, Ada).RemoveNode(n.Context(), n.id, api.RemoveNodeRequest{}))
		d := resource.Declaration{Resources: []resource.Resource{{Disk: &resource.DataDisk{Path: "/srv/data", Identity: "serial A1"}}}}
		WantErrorText(n.T, ErrorOf(n.s.Delivery.SaveOwnDeclaration(n.Context(), StartTime, Ada, n.id, d)), "it is being removed")
	})
}

func TestRevertToOwnDataHoldsTheRetirement(t *testing.T) {
	forEachMixedNode(t, func(n *mixedNode) {
		ctx := n.Context()
		ExerciseLink(n.T, n.s, n.id)
		mounts := []resource.Mount{{Source: "store", Target: "/data"}}
		d := resource.Declaration{Resources: []resource.Resource{{Container: &resource.Container{Name: "db", Image: "db", Mounts: mounts}}}}
		n.report("declaration", Must[api.NodeDeclaration](n)(n.s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, n.id, d)).Generation, 0)
		without := n.declare("no data")
		Must[api.NodeCommand](n)(n.s.Delivery.EnqueueCommand(ctx, StartTime, Ada, n.id, api.CommandRetire))
		n.report(resource.TriggerRevert, without, without)

		q := Must[*delivery.Poll](n)(n.s.Delivery.BeginPoll(ctx, api.Caller{NodeID: n.id}, api.LinkPoll{Capability: api.Capability}))
		defer q.End()
		response, _, err := q.Check(ctx)
		if err != nil {
			n.Fatal(err)
		}
		if slices.Contains(response.Commands, api.CommandRetire) {
			n.Error("the agent is told to retire, which removes the data")
		}
	})
}

func TestGivingUpLastsWhileTheAgentWaits(t *testing.T) {
	forEachMixedNode(t, func(n *mixedNode) {
		const web resource.Ref = "container:web"
		ctx, by := n.Context(), api.Caller{NodeID: n.id}
		giveUp := func(stopped bool) error {
			_, err := n.s.Delivery.As(Root).ResolveConflict(ctx, n.id, api.ConflictResolution{Ref: web, Resolve: resource.ResolveForget, Stopped: stopped})
			return err
		}
		wantPending := func(want string) {
			n.Helper()
			if got := fmt.Sprint(Must[delivery.PendingUpdates](n)(n.s.Delivery.PendingUpdates(ctx, n.id, 1)).GiveUp); got != want {
				n.Errorf("the agent is told to give up %s, want %s", got, want)
			}
		}
		WantCode(n.T, giveUp(true), api.CodeConflict) // the agent does not wait for it

		r := SampleReport(0, resource.OutcomeUnknown, resource.Line{Ref: web, Outcome: resource.OutcomeUnknown, CanGiveUp: true})
		ledger := `[{"ref":"container:web","origin":"created","exclusive":true}]`
		if err := errors.Join(n.s.At(StartTime, by).LinkReport(ctx, r), n.s.At(StartTime, by).SetLinkOwnedJSON(ctx, ledger, 1)); err != nil {
			n.Fatal(err)
		}
		WantCode(n.T, giveUp(false), api.CodeConflict) // its replacement would start
		deployKey := n.s.Delivery.As(api.Caller{KeyID: "ci", Scope: api.ScopeDeploy})
		vouch := api.ConflictResolution{Ref: web, Resolve: resource.ResolveForget, Stopped: true}
		WantCode(n.T, ErrorOf(deployKey.ResolveConflict(ctx, n.id, vouch)), api.CodeForbidden)
		wantPending("[]")
		if err := errors.Join(giveUp(true), giveUp(true)); err != nil {
			n.Fatal(err)
		}
		wantPending("[container:web]")
		n.report("give_up", 1, 0)
		wantPending("[]")
	})
}
