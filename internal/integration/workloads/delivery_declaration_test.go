package workloads_test

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

// nodeCaller returns the caller for a node that authenticates with its certificate.
func nodeCaller(t testing.TB, s *Fixture, key, node string) api.Caller {
	t.Helper()
	c := Must[api.Caller](t)(s.CallerOf(t.Context(), StartTime, key, ""))
	return Must[api.Caller](t)(s.Auth.AuthenticateNode(t.Context(), StartTime, node, c.KeyID, "192.0.2.7"))
}

func TestDeclare(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		_, err := s.Delivery.LoadDeclaration(ctx, node)
		WantCode(t, err, api.CodeNotFound)
		if n, err := s.Delivery.PendingUpdates(ctx, node, 0); n.Generation != 0 || n.Declaration != nil || err != nil {
			t.Fatalf("before any declaration: %+v %v", n, err)
		}
		for i := range 2 { // the second declaration is identical
			n := Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, SampleDeclaration(t, "one")))
			if n.Generation != 1 || n.DeclaredBy != "operator:ada" {
				t.Fatalf("attempt %d: %+v", i+1, n)
			}
		}
		for i := range 20 {
			Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, SampleDeclaration(t, strings.Repeat("x", i+2))))
		}
		n, err := s.Delivery.PendingUpdates(ctx, node, 3)
		g, d := n.Generation, n.Declaration
		if err != nil || g != 21 || d == nil || d.Generation != 21 || d.Resources[0].File.Content != strings.Repeat("x", 21) || d.Resources[1].File.Content != FileSecret {
			t.Fatalf("the newest: %d %+v %v", g, d, err)
		}
		if n, err := s.Delivery.PendingUpdates(ctx, node, 21); n.Generation != 21 || n.Declaration != nil || err != nil {
			t.Fatalf("nothing newer: %+v %v", n, err)
		}
		stale := SampleDeclaration(t, "stale")
		stale.Generation = 20
		_, err = s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, stale)
		WantCode(t, err, api.CodeConflict)
		var kept int
		if err := s.ReadPool().QueryRow("SELECT count(*) FROM declarations").Scan(&kept); err != nil || kept != store.MaxDeclarations {
			t.Fatalf("%d declarations are kept (%v), want %d", kept, err, store.MaxDeclarations)
		}
		// An agent's word does not move the generation.
		if err := s.Delivery.WriteLinks(ctx, StartTime, []presence.NodeSeen{{NodeID: node, At: StartTime, Poll: api.LinkPoll{CurrentGeneration: api.MaxGeneration}}}); err != nil {
			t.Fatal(err)
		}
		last := Must[api.NodeDeclaration](t)(s.Delivery.LoadDeclaration(ctx, node)).Generation
		if n := Must[api.NodeDeclaration](t)(s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, SampleDeclaration(t, "again"))); n.Generation != last+1 {
			t.Fatalf("generation %d follows %d", n.Generation, last)
		}
		if text := DumpDB(t, RawDB(t, s)); strings.Contains(text, FileSecret) {
			t.Error("the secret is in the database, in the clear")
		}
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, node, api.ExpungeRequest{Confirm: MachineNo(1).UUID, Reason: "gone"}))
		_, err = s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, node, SampleDeclaration(t, "too late"))
		WantCode(t, err, api.CodeConflict)
		_, err = s.Delivery.SaveOwnDeclaration(ctx, StartTime, Ada, "nobody", SampleDeclaration(t, "x"))
		WantCode(t, err, api.CodeNotFound)
		CheckStore(t, s)
	})
}

// A link time in the future, from a clock that was ahead, counts as a disconnection
// from when it is noticed.
func TestFutureLinkTimeIsReset(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		ahead := StartTime.Add(24 * time.Hour)
		if err := s.Delivery.WriteLinks(ctx, ahead, []presence.NodeSeen{{NodeID: node, At: ahead}}); err != nil {
			t.Fatal(err)
		}
		for _, c := range []struct {
			after time.Duration
			want  int
		}{{0, 0}, {5*time.Minute - time.Second, 0}, {5*time.Minute + time.Second, 1}, {5*time.Minute + time.Minute, 0}} {
			if n := Must[int](t)(s.Delivery.EmitOutages(ctx, StartTime.Add(c.after), 5*time.Minute)); n != c.want {
				t.Errorf("after %v: %d events, want %d", c.after, n, c.want)
			}
		}
		CheckStore(t, s)
	})
}

// A certificate is revoked with the key that it was issued for, and gets the same
// error.
func TestCertificateIsRevokedWithKey(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		a, b := SetUpNode(t, s, MachineNo(1), StartTime), SetUpNode(t, s, MachineNo(2), StartTime)
		nodeA := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		nodeB := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(2).UUID)).NodeID
		byA, byB := nodeCaller(t, s, a.APIKey, nodeA), nodeCaller(t, s, b.APIKey, nodeB)
		if byA.NodeID != nodeA || byA.ServerUUID != MachineNo(1).UUID || byA.String() != "node:"+nodeA {
			t.Fatalf("caller %+v", byA)
		}
		for name, x := range map[string][2]string{
			"another's node": {nodeB, byA.KeyID}, "no key": {nodeA, "aaaaaaaaaaaa"}, "no node": {"", byA.KeyID},
		} {
			if _, err := s.Auth.AuthenticateNode(ctx, StartTime, x[0], x[1], ""); !api.IsCode(err, api.CodeUnauthenticated) {
				t.Errorf("%s: %v", name, err)
			}
		}
		// A key without a machine cannot back a certificate.
		k := Must[api.CreatedKey](t)(s.At(StartTime, Ada).CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeFull}))
		_, err := s.Auth.AuthenticateNode(ctx, StartTime, "", k.ID, "")
		WantCode(t, err, api.CodeUnauthenticated)

		Must[api.Registration](t)(s.At(StartTime, Ada).TransitionRegistration(ctx, MachineNo(1).UUID, lifecycle.Disable))
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, nodeB, api.ExpungeRequest{Confirm: MachineNo(2).UUID, Reason: "stolen"}))
		for _, x := range []struct {
			node, key, secret string
			code              api.Code
		}{{nodeA, byA.KeyID, a.APIKey, api.CodeUnauthenticated}, {nodeB, byB.KeyID, b.APIKey, api.CodeGone}} {
			_, err := s.Auth.AuthenticateNode(ctx, StartTime, x.node, x.key, "")
			WantCode(t, err, x.code)
			_, keyErr := s.CallerOf(ctx, StartTime, x.secret, "")
			if err.Error() != keyErr.Error() {
				t.Errorf("certificate error %v, key error %v", err, keyErr)
			}
		}
	})
}

func TestReports(t *testing.T) {
	failed := resource.Line{Ref: "file:/etc/motd", Outcome: resource.OutcomeFailed, Reason: "the disk is full"}
	fought := resource.Line{Ref: "file:/etc/issue", Outcome: resource.OutcomeChanged, RecurringDrift: true}
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		by := api.Caller{NodeID: node}
		_, err := s.Delivery.LoadReport(ctx, node)
		WantCode(t, err, api.CodeNotFound)
		revert := SampleReport(5*time.Minute, resource.OutcomeChanged, resource.Line{Ref: "file:/etc/hosts", Outcome: resource.OutcomeChanged})
		revert.Trigger, revert.Reverts = resource.TriggerRevert, []resource.Revert{{Part: resource.OwnPart, Generation: revert.Generation}}
		newer := SampleReport(2*time.Minute, resource.OutcomeOK)
		newer.Generation++
		older := SampleReport(time.Minute, resource.OutcomeOK, fought)
		older.Generation--
		rolledBack := func(at time.Duration, lines ...resource.Line) resource.Report {
			r := SampleReport(at, resource.OutcomeOK, lines...)
			r.AgentRollback = &resource.AgentRollback{Version: "2.0", Reason: "it crashed", At: StartTime}
			return r
		}
		for _, step := range []struct {
			name    string
			report  resource.Report
			newest  time.Duration
			notable time.Duration
			events  string
		}{
			{"first report", SampleReport(0, resource.OutcomeOK), 0, -1, ""},
			{"a later duplicate is not written", SampleReport(time.Minute, resource.OutcomeOK), 0, -1, ""},
			{"a failure", SampleReport(2*time.Minute, resource.OutcomeFailed, failed), 2 * time.Minute, 2 * time.Minute, "apply_failed"},
			{"doubled", SampleReport(2*time.Minute, resource.OutcomeFailed, failed), 2 * time.Minute, 2 * time.Minute, ""},
			{"the same failure, later", SampleReport(3*time.Minute, resource.OutcomeFailed, failed), 2 * time.Minute, 2 * time.Minute, ""},
			{"recurring drift", SampleReport(4*time.Minute, resource.OutcomeFailed, failed, fought), 4 * time.Minute, 4 * time.Minute, "recurring_drift"},
			{"overtaken by a newer generation's report", older, 4 * time.Minute, 4 * time.Minute, ""},
			{"overtaken, or the clock was set back", SampleReport(time.Minute, resource.OutcomeOK, fought), 4 * time.Minute, 4 * time.Minute, "too_many_requests"},
			{"reverted", revert, 5 * time.Minute, 5 * time.Minute, "reverted"},
			{"ok again", SampleReport(6*time.Minute, resource.OutcomeOK), 6 * time.Minute, 5 * time.Minute, ""},
			{"the agent was rolled back", rolledBack(7 * time.Minute), 7 * time.Minute, 5 * time.Minute, "agent_rolled_back"},
			{"the same rollback in another report", rolledBack(8*time.Minute, resource.Line{Ref: "file:/a", Outcome: resource.OutcomeOK}), 8 * time.Minute, 5 * time.Minute, ""},
			{"newer generation after the clock was set back by minutes", newer, 2 * time.Minute, 5 * time.Minute, ""},
			{"the clock was set back a long way", SampleReport(-time.Hour, resource.OutcomeFailed, failed), -time.Hour, -time.Hour, "apply_failed"},
		} {
			head := Must[int64](t)(s.Head(ctx))
			err := s.At(StartTime, by).LinkReport(ctx, step.report)
			if api.IsCode(err, api.Code(step.events)) {
				step.events = ""
			} else if err != nil {
				t.Fatal(err)
			}
			r := Must[api.NodeReport](t)(s.Delivery.LoadReport(ctx, node))
			if got := r.Report.Finished.Sub(StartTime); got != step.newest {
				t.Errorf("%s: the latest report is from %v, want %v", step.name, got, step.newest)
			}
			got := time.Duration(-1)
			if r.Notable != nil {
				got = r.Notable.Finished.Sub(StartTime)
			}
			if got != step.notable {
				t.Errorf("%s: the notable report is from %v, want %v", step.name, got, step.notable)
			}
			if got := strings.Join(NodeAuditActions(t, s, node, head), " "); got != step.events {
				t.Errorf("%s: events %q, want %q", step.name, got, step.events)
			}
		}
		// The clock was set back by minutes: no report can have been in transit for
		// this long.
		if err := s.At(StartTime.Add(planning.LateReportWindow), by).LinkReport(ctx, SampleReport(-time.Hour-time.Minute, resource.OutcomeOK)); err != nil {
			t.Fatal(err)
		}
		if r := Must[api.NodeReport](t)(s.Delivery.LoadReport(ctx, node)); r.Report.Outcome != resource.OutcomeOK {
			t.Errorf("a report after the clock was set back was not stored: %+v", r.Report)
		}
		for _, e := range Must[[]api.AuditEntry](t)(api.All(ctx, s.Audit, api.AuditFilter{Subject: store.NodeSubject(node)})) {
			if strings.Contains(string(e.Detail), "disk is full") {
				t.Errorf("an event quotes text from the agent: %s", e.Detail)
			}
		}
		CheckStore(t, s)
	})
}

func TestMirrors(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		by := api.Caller{NodeID: node}
		if o := Must[api.NodeOwned](t)(s.Delivery.LoadOwned(ctx, node)); len(o.Owned) != 0 {
			t.Fatalf("before any report: %+v", o)
		}
		_, err := s.Delivery.NodeProfile(ctx, node)
		WantCode(t, err, api.CodeNotFound)
		for i := range 3 { // the third report repeats the second
			owned := make([]resource.Owned, min(i+1, 2))
			for k := range owned {
				owned[k] = resource.Owned{Ref: resource.NewRef(resource.KindFile, "/etc/"+strings.Repeat("f", k+1)), Origin: resource.OriginCreated, Since: StartTime}
			}
			at := StartTime.Add(time.Duration(i) * time.Minute)
			if err := s.At(at, by).SetLinkOwnedJSON(ctx, EncodeOwned(owned...), len(owned)); err != nil {
				t.Fatal(err)
			}
			if err := s.At(at, by).LinkProfile(ctx, api.Profile{Facts: map[string]string{"os": strings.Repeat("x", len(owned))}}); err != nil {
				t.Fatal(err)
			}
			o, p := Must[api.NodeOwned](t)(s.Delivery.LoadOwned(ctx, node)), Must[api.NodeProfile](t)(s.Delivery.NodeProfile(ctx, node))
			want := StartTime.Add(time.Duration(min(i, 1)) * time.Minute)
			if len(o.Owned) != len(owned) || !o.MirroredAt.Equal(want) || !p.ProfiledAt.Equal(want) || len(p.Facts["os"]) != len(owned) {
				t.Errorf("report %d: %+v %+v", i+1, o, p)
			}
		}
	})
}

func TestHugeReportKeepsItsOutcomesInOutline(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		reason := strings.Repeat("x", 1<<20)
		report := resource.Report{Generation: 3, Outcome: resource.OutcomeFailed, Lines: []resource.Line{
			{Ref: "file:/a", Outcome: resource.OutcomeFailed, Reason: reason}, {Ref: "file:/b", Outcome: resource.OutcomeChanged, Action: "removed"}}}
		if err := s.At(StartTime, api.Caller{NodeID: node}).LinkReport(ctx, report); err != nil {
			t.Fatal(err)
		}
		if full := Must[api.NodeReport](t)(s.Delivery.LoadReport(ctx, node)); !reflect.DeepEqual(full.Report.Lines, report.Lines) {
			t.Error("the stored report differs")
		}
		report.Lines[0].Reason = ""
		if err := s.Read(ctx, "reading a report", func(r *db.ReadTx) error {
			outline, err := planning.FindReportOutline(r, node)
			if outline.Report.Generation != 3 || !reflect.DeepEqual(outline.Report.Lines, report.Lines) {
				t.Errorf("outline: %.50v", outline.Report)
			}
			return err
		}); err != nil {
			t.Fatal(err)
		}
	})
}

func TestDisconnectAndReconnectEvents(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		SetUpNode(t, s, MachineNo(1), StartTime)
		node := Must[api.Registration](t)(s.Registration.Registration(ctx, MachineNo(1).UUID)).NodeID
		seen := func(at time.Time) {
			t.Helper()
			if err := s.Delivery.WriteLinks(ctx, at, []presence.NodeSeen{{NodeID: node, At: at, Poll: api.LinkPoll{CurrentGeneration: 3, Version: "1.2", Capability: 4}}}); err != nil {
				t.Fatal(err)
			}
		}
		if n := Must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{})); n[0].Link != nil {
			t.Fatalf("before connecting: %+v", n[0].Link)
		}
		seen(StartTime.Add(24 * time.Hour)) // from a clock that was ahead; must not override the next time
		seen(StartTime)
		for _, n := range []api.Node{Must[[]api.Node](t)(api.All(ctx, s.Nodes.ListNodes, api.NodeFilter{}))[0], Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, node)).Node} {
			if l := n.Link; l == nil || !l.LastLinked.Equal(StartTime) || l.CurrentGeneration != 3 || l.Version != "1.2" || l.Capability != 4 {
				t.Fatalf("link: %+v", l)
			}
		}
		var events []string
		for _, after := range []time.Duration{time.Minute, 5 * time.Minute, 6 * time.Minute, time.Hour, 24 * time.Hour, 7 * 24 * time.Hour, 70 * 24 * time.Hour} {
			head := Must[int64](t)(s.Head(ctx))
			Must[int](t)(s.Delivery.EmitOutages(ctx, StartTime.Add(after), 5*time.Minute))
			events = append(events, strings.Join(NodeAuditActions(t, s, node, head), "+"))
		}
		if got := strings.Join(events, " "); got != " outage_began     " {
			t.Errorf("events %q", got)
		}
		seen(StartTime.Add(71 * 24 * time.Hour))
		seen(StartTime.Add(71*24*time.Hour + time.Minute))
		Must[int](t)(s.Delivery.EmitOutages(ctx, StartTime.Add(71*24*time.Hour+time.Minute), 5*time.Minute))
		if n := Must[int](t)(s.Delivery.EmitOutages(ctx, StartTime.Add(73*24*time.Hour), 5*time.Minute)); n != 1 {
			t.Errorf("%d events, want 1", n)
		}
		if got := strings.Join(NodeAuditActions(t, s, node, 0), " "); !strings.HasSuffix(got, "outage_began outage_ended outage_began") {
			t.Errorf("audit actions: %s", got)
		}
		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, node, api.ExpungeRequest{Confirm: MachineNo(1).UUID, Reason: "gone"}))
		if n := Must[int](t)(s.Delivery.EmitOutages(ctx, StartTime.Add(173*24*time.Hour), 5*time.Minute)); n != 0 {
			t.Errorf("an expunged node was reported as disconnected")
		}
		CheckStore(t, s)
	})
}

// Resource names from an agent cannot fill the audit log.
func TestReportedNamesAreTruncated(t *testing.T) {
	long := resource.Ref("file:/" + strings.Repeat("ä", 1<<20))
	names := delivery.EventRefs(slices.Repeat([]resource.Ref{long, "file:/etc/motd"}, 20))
	if len(names) != delivery.MaxEventRefs || names[1] != "file:/etc/motd" || names[0] != "file:/"+strings.Repeat("ä", 125)+"…" {
		t.Errorf("%d names, the first %q", len(names), names[0])
	}
}
