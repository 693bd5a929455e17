package workloads_test

import (
	"reflect"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/domain/planner"
)

// Nodes that run the same modules differ in hashes and times, which the fleet's state leaves out.
func TestFleetReaderSharesEqualOutlines(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		longRef := resource.Ref("file:/" + strings.Repeat("x", 100))
		line := resource.Line{Ref: longRef, Outcome: resource.OutcomeFailed, Reason: "the disk is full"}
		for i, id := range TwoNodes(t, s) {
			agent, at := s.At(StartTime, api.Caller{NodeID: id}), StartTime.Add(time.Duration(i)*time.Second)
			detailed := line
			detailed.Differences = []resource.Difference{{Field: "content", Want: id}}
			report := resource.Report{Generation: int64(i), Finished: at, Lines: []resource.Line{detailed}}
			MustSucceed(t, agent.LinkReport(ctx, report))
			MustSucceed(t, agent.SetLinkOwnedJSON(ctx, EncodeOwned(resource.Owned{Ref: longRef, Since: at, Conflict: true}), 1))
		}
		nodes := Must[planning.FleetState](t)(s.Planning.NewFleetReader().ReadAll(ctx, StartTime)).Nodes
		a, b := nodes[0], nodes[1]
		if !reflect.DeepEqual(a.Report.Lines, []resource.Line{line}) || a.Report.Generation == b.Report.Generation {
			t.Fatalf("reports: %+v and %+v", a.Report, b.Report)
		}
		owned := planner.Owned{Conflict: true}
		MustSucceed(t, owned.Ref.UnmarshalText([]byte(longRef)))
		if !reflect.DeepEqual(a.Owned, []planner.Owned{owned}) {
			t.Fatalf("owned resources: %+v", a.Owned)
		}
		if &a.Report.Lines[0] != &b.Report.Lines[0] || &a.Owned[0] != &b.Owned[0] {
			t.Error("the nodes do not share their lists")
		}
	})
}

func TestConcurrentReadersShareOneDecodedTarget(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		s.MustSetTarget(t, ChildBlueprint(nil, "b1", TwoNodes(t, s), []string{"p1 placed"}, nil))
		s.CachedTarget.Store(nil)
		loaded := make([]*api.Blueprint, 8)
		var readers sync.WaitGroup
		for i := range loaded {
			readers.Go(func() {
				var err error
				if _, loaded[i], err = s.Planning.LoadTarget(t.Context()); err != nil {
					t.Error(err)
				}
			})
		}
		readers.Wait()
		for _, b := range loaded {
			if b != loaded[0] {
				t.Fatal("the blueprint was decoded more than once")
			}
		}
	})
}
