package workloads_test

import (
	"encoding/json"
	"fmt"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/store"
)

// Health is stored when it changes, and events list the placements that became healthy
// or unhealthy. One that was never healthy is only starting.
func TestHealth(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		SetUpNode(t, s, MachineNo(2), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		by := api.Caller{NodeID: node}
		if h := Must[api.NodeHealth](t)(s.Delivery.LoadHealth(ctx, node)); len(h.Placements) != 0 || !h.ReportedAt.IsZero() {
			t.Fatalf("before any report: %+v", h)
		}
		p := func(id string, healthy bool) api.PlacementHealth {
			h := api.PlacementHealth{ID: id, Healthy: healthy, CaughtUp: healthy, Since: StartTime}
			if !healthy {
				h.Reason = "nothing listens at port 80"
			}
			return h
		}
		for i, c := range []struct {
			report []api.PlacementHealth
			want   string
		}{
			{[]api.PlacementHealth{p("a", false), p("b", true)}, "[placement_healthy [b]]"},
			{[]api.PlacementHealth{p("a", false), p("b", true)}, "[]"},
			{[]api.PlacementHealth{p("a", true), p("b", false)}, "[placement_healthy [a] placement_unhealthy [b] [nothing listens at port 80]]"},
			{[]api.PlacementHealth{p("b", false)}, "[]"},
			{[]api.PlacementHealth{}, "[]"},
		} {
			last := Must[int64](t)(s.Head(ctx))
			if _, err := s.Delivery.SaveHealth(ctx, StartTime.Add(time.Duration(i)*time.Minute), by, c.report, true); err != nil {
				t.Fatal(err)
			}
			events := []string{}
			for _, e := range Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Paging: api.AfterSeq(last), Subject: store.NodeSubject(node)})) {
				var d struct{ Placements, Reasons []string }
				if err := json.Unmarshal(e.Detail, &d); err != nil {
					t.Fatal(err)
				}
				events = append(events, e.Action, fmt.Sprint(d.Placements))
				if d.Reasons != nil {
					events = append(events, fmt.Sprint(d.Reasons))
				}
			}
			if got := fmt.Sprint(events); got != c.want {
				t.Errorf("report %d: got %s, want %s", i+1, got, c.want)
			}
			h := Must[api.NodeHealth](t)(s.Delivery.LoadHealth(ctx, node))
			want := StartTime.Add(time.Duration(i) * time.Minute)
			if i == 1 {
				want = StartTime // a repeated report is not stored
			}
			if fmt.Sprint(h.Placements) != fmt.Sprint(c.report) || !h.ReportedAt.Equal(want) {
				t.Errorf("report %d: node health %+v", i+1, h)
			}
		}
	})
}

// Suppressed health changes are still stored and counted. A flapping event gives their
// number and the current health.
func TestFlapping(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		by := api.Caller{NodeID: node}
		last := Must[int64](t)(s.Head(ctx))
		report := func(a, b bool, changes int) {
			t.Helper()
			if n, err := s.Delivery.SaveHealth(ctx, StartTime, by, []api.PlacementHealth{{ID: "a", Healthy: a}, {ID: "b", Healthy: b}}, false); err != nil || n != changes {
				t.Fatalf("%d changes, want %d: %v", n, changes, err)
			}
		}
		report(true, true, 2)
		report(false, false, 2)
		report(false, false, 0)
		report(true, false, 1)
		if h := Must[api.NodeHealth](t)(s.Delivery.LoadHealth(ctx, node)); !h.Placements[0].Healthy || h.Placements[1].Healthy {
			t.Errorf("stored health: %+v", h)
		}
		if err := s.Delivery.EmitFlapping(ctx, StartTime.Add(time.Hour), node, 5, StartTime); err != nil {
			t.Fatal(err)
		}
		all := Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Paging: api.AfterSeq(last), Subject: store.NodeSubject(node)}))
		if len(all) != 1 || all[0].Action != delivery.ActionFlapping || string(all[0].Detail) != `{"changes":5,"healthy":1,"since":"2026-05-04T10:00:00Z","unhealthy":1,"unhealthy_placements":["b"]}` {
			t.Errorf("%+v %s", all, all[0].Detail)
		}
		if err := s.Delivery.EmitFlapping(ctx, StartTime, "nobody", 1, StartTime); err != nil {
			t.Errorf("for a deleted node: %v", err)
		}
		CheckStore(t, s)
	})
}

// A warning keeps its age, and only a command that has answered clears it.
func TestWarningEvents(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		full := func(level api.WarningLevel, text string) []api.Warning {
			return []api.Warning{{Level: level, Code: "FULL", Text: text, Since: StartTime.Add(-time.Hour)}}
		}
		for i, c := range []struct {
			warnings []api.Warning
			pending  bool
			want     string // the events, and each stored code with the minute of its start
		}{
			{nil, true, "placement_healthy "},
			{full(api.LevelWarning, "80%"), false, "warning_raised FULL@1 "},
			{full(api.LevelWarning, "90%"), false, "FULL@1 "},
			{nil, true, "FULL@1 "},
			{full(api.LevelError, "99%"), false, "warning_raised FULL@1 "},
			{[]api.Warning{{Level: api.LevelWarning, Code: api.WarningUnchecked}}, false, "warning_raised FULL@1 UNCHECKED@5 "},
			{[]api.Warning{{Level: "fatal", Code: "X"}, {Level: api.LevelError, Code: "<b>"}}, false, "warning_cleared "},
		} {
			last := Must[int64](t)(s.Head(ctx))
			report := []api.PlacementHealth{{ID: "p", Healthy: true, Since: StartTime, Warnings: c.warnings, WarningsPending: c.pending}}
			Must[int](t)(s.Delivery.SaveHealth(ctx, StartTime.Add(time.Duration(i)*time.Minute), api.Caller{NodeID: node}, report, true))
			got := ""
			for _, e := range Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Paging: api.AfterSeq(last), Subject: store.NodeSubject(node)})) {
				got += e.Action + " "
			}
			h := Must[api.NodeHealth](t)(s.Delivery.LoadHealth(ctx, node))
			for _, w := range h.Placements[0].Warnings {
				got += fmt.Sprintf("%s@%v ", w.Code, w.Since.Sub(StartTime).Minutes())
			}
			if got != c.want || !h.ReportedAt.Equal(StartTime) {
				t.Errorf("report %d: got %q at %v, want %q", i, got, h.ReportedAt, c.want)
			}
			if a := Must[api.LinkResponse](t)(s.Delivery.As(api.Caller{NodeID: node}).LinkNext(ctx, skipping(report))); len(a.Missing) > 0 {
				t.Errorf("report %d: the agent would send it again", i)
			}
		}
	})
}
