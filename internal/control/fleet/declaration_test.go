package fleet

import (
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/fleet/delivery"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

const fileSecret = "a planted file's secret"

// declaration returns a parsed declaration that contains a secret.
func declaration(t testing.TB, motd string) resource.Declaration {
	t.Helper()
	return must[resource.Declaration](t)(resource.Parse("test", []byte(`{"values": {"port": "80"}, "resources": [
{"file": {"path": "/etc/motd", "content": "`+motd+`"}},
{"file": {"path": "/etc/secret", "content": "`+fileSecret+`", "secret": true}}]}`)))
}

// linked returns the caller for a node that authenticates with its certificate.
func linked(t testing.TB, s *Fleet, key, node string) api.Caller {
	t.Helper()
	c := must[api.Caller](t)(s.Authenticate(t.Context(), start, key, ""))
	return must[api.Caller](t)(s.AuthenticateNode(t.Context(), start, node, c.KeyID, "192.0.2.7"))
}

func report(at time.Duration, o resource.Outcome, lines ...resource.Line) resource.Report {
	return resource.Report{Generation: 1, Trigger: "timer", Started: start.Add(at), Finished: start.Add(at), Version: "1", Outcome: o, Lines: lines}
}

// linkUp performs each kind of link write once.
func linkUp(t testing.TB, s *Fleet, node string) {
	t.Helper()
	ctx, by := t.Context(), api.Caller{NodeID: node, KeyID: "k", Scope: api.ScopeAgent}
	must[api.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, declaration(t, "hello")))
	for _, err := range []error{
		s.KeepReport(ctx, start, by, report(0, resource.OutcomeFailed, resource.Line{Ref: "file:/etc/motd", Outcome: resource.OutcomeFailed})),
		s.KeepOwned(ctx, start, by, []resource.Owned{{Ref: "file:/etc/motd", Origin: resource.OriginCreated, Since: start, Generation: 1}}),
		s.KeepProfile(ctx, start, by, api.Profile{Facts: map[string]string{"os": "debian"}}),
		keptHealth(s.KeepHealth(ctx, start, by, []api.PlacementHealth{{ID: "p1", Healthy: true, CaughtUp: true, Since: start}}, true)),
		s.KeepLinks(ctx, start, []delivery.NodeSeen{{NodeID: node, At: start, Said: api.LinkPoll{CurrentGeneration: 1, Version: "1", Capability: 1, BootID: "b"}}}),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
}

// actions returns a node's audit actions after a feed position.
func actions(t testing.TB, s *Fleet, node string, after int64) (as []string) {
	t.Helper()
	for _, e := range must[[]api.AuditEntry](t)(s.Audit(t.Context(), api.AuditFilter{After: after, Subject: store.NodeSubject(node)})) {
		as = append(as, e.Action)
	}
	return as
}

func TestDeclare(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		member(t, s, boxNo(1), start)
		node := must[api.Registration](t)(s.Registration(ctx, boxNo(1).uuid)).NodeID
		_, err := s.Declaration(ctx, node)
		wantCode(t, err, api.CodeNotFound)
		if n, err := s.News(ctx, node, 0); n.Generation != 0 || n.Newer != nil || err != nil {
			t.Fatalf("before any declaration: %+v %v", n, err)
		}
		for i := range 2 { // the second declaration is identical
			n := must[api.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, declaration(t, "one")))
			if n.Generation != 1 || n.DeclaredBy != "operator:ada" {
				t.Fatalf("attempt %d: %+v", i+1, n)
			}
		}
		for i := range 20 {
			must[api.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, declaration(t, strings.Repeat("x", i+2))))
		}
		n, err := s.News(ctx, node, 3)
		g, d := n.Generation, n.Newer
		if err != nil || g != 21 || d == nil || d.Generation != 21 || d.Resources[0].File.Content != strings.Repeat("x", 21) || d.Resources[1].File.Content != fileSecret {
			t.Fatalf("the newest: %d %+v %v", g, d, err)
		}
		if n, err := s.News(ctx, node, 21); n.Generation != 21 || n.Newer != nil || err != nil {
			t.Fatalf("nothing newer: %+v %v", n, err)
		}
		stale := declaration(t, "stale")
		stale.Generation = 20
		_, err = s.Declare(ctx, start, ada, node, stale)
		wantCode(t, err, api.CodeConflict)
		var kept int
		if err := s.ReadPool().QueryRow("SELECT count(*) FROM declarations").Scan(&kept); err != nil || kept != store.MaxDeclarations {
			t.Fatalf("%d declarations are kept (%v), want %d", kept, err, store.MaxDeclarations)
		}
		// A restored database may lack the agent's current generation.
		by := api.Caller{NodeID: node}
		if err := s.KeepLinks(ctx, start, []delivery.NodeSeen{{NodeID: node, At: start, Said: api.LinkPoll{CurrentGeneration: 40}}}); err != nil {
			t.Fatal(err)
		}
		if n := must[api.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, declaration(t, "restored"))); n.Generation != 41 {
			t.Fatalf("generation %d, but the agent has 40", n.Generation)
		}
		r := report(0, resource.OutcomeOK)
		r.Generation = 50
		if err := s.KeepReport(ctx, start, by, r); err != nil {
			t.Fatal(err)
		}
		if n := must[api.NodeDeclaration](t)(s.Declare(ctx, start, ada, node, declaration(t, "again"))); n.Generation != 51 {
			t.Fatalf("generation %d, but the agent reported 50", n.Generation)
		}
		if text := dump(t, behind(t, s)); strings.Contains(text, fileSecret) {
			t.Error("the secret is in the database, in the clear")
		}
		must[api.NodeDetail](t)(s.ExpungeNode(ctx, start, ada, node, api.ExpungeRequest{Confirm: boxNo(1).uuid, Reason: "gone"}))
		_, err = s.Declare(ctx, start, ada, node, declaration(t, "too late"))
		wantCode(t, err, api.CodeConflict)
		_, err = s.Declare(ctx, start, ada, "nobody", declaration(t, "x"))
		wantCode(t, err, api.CodeNotFound)
		healthy(t, s)
	})
}

// A link time in the future, from a clock that was ahead, counts as a disconnection
// from when it is noticed.
func TestAwaySinceAClockWasAhead(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		member(t, s, boxNo(1), start)
		node := must[api.Registration](t)(s.Registration(ctx, boxNo(1).uuid)).NodeID
		ahead := start.Add(24 * time.Hour)
		if err := s.KeepLinks(ctx, ahead, []delivery.NodeSeen{{NodeID: node, At: ahead}}); err != nil {
			t.Fatal(err)
		}
		for _, c := range []struct {
			after time.Duration
			want  int
		}{{0, 0}, {delivery.AwayAfter[0] - time.Second, 0}, {delivery.AwayAfter[0] + time.Second, 1}, {delivery.AwayAfter[0] + time.Minute, 0}} {
			if n := must[int](t)(s.TellAway(ctx, start.Add(c.after))); n != c.want {
				t.Errorf("after %v: %d events, want %d", c.after, n, c.want)
			}
		}
		healthy(t, s)
	})
}

// A certificate is revoked with the key that it was issued for, and gets the same
// error.
func TestACertificateDiesWithItsKey(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		a, b := member(t, s, boxNo(1), start), member(t, s, boxNo(2), start)
		nodeA := must[api.Registration](t)(s.Registration(ctx, boxNo(1).uuid)).NodeID
		nodeB := must[api.Registration](t)(s.Registration(ctx, boxNo(2).uuid)).NodeID
		byA, byB := linked(t, s, a.APIKey, nodeA), linked(t, s, b.APIKey, nodeB)
		if byA.NodeID != nodeA || byA.ServerUUID != boxNo(1).uuid || byA.String() != "node:"+nodeA {
			t.Fatalf("caller %+v", byA)
		}
		for what, x := range map[string][2]string{
			"another's node": {nodeB, byA.KeyID}, "no key": {nodeA, "aaaaaaaaaaaa"}, "no node": {"", byA.KeyID},
		} {
			if _, err := s.AuthenticateNode(ctx, start, x[0], x[1], ""); !api.IsCode(err, api.CodeUnauthenticated) {
				t.Errorf("%s: %v", what, err)
			}
		}
		// A key without a machine cannot back a certificate.
		k := must[api.CreatedKey](t)(s.CreateKey(ctx, start, ada, api.CreateKeyRequest{Scope: api.ScopeFull}))
		_, err := s.AuthenticateNode(ctx, start, "", k.ID, "")
		wantCode(t, err, api.CodeUnauthenticated)

		must[api.Registration](t)(s.RaiseRegistration(ctx, start, ada, boxNo(1).uuid, lifecycle.Disable))
		must[api.NodeDetail](t)(s.ExpungeNode(ctx, start, ada, nodeB, api.ExpungeRequest{Confirm: boxNo(2).uuid, Reason: "stolen"}))
		for _, x := range []struct {
			node, key, secret string
			code              api.Code
		}{{nodeA, byA.KeyID, a.APIKey, api.CodeUnauthenticated}, {nodeB, byB.KeyID, b.APIKey, api.CodeGone}} {
			_, err := s.AuthenticateNode(ctx, start, x.node, x.key, "")
			wantCode(t, err, x.code)
			_, keyErr := s.Authenticate(ctx, start, x.secret, "")
			if err.Error() != keyErr.Error() {
				t.Errorf("certificate error %v, key error %v", err, keyErr)
			}
		}
	})
}

func TestReports(t *testing.T) {
	failed := resource.Line{Ref: "file:/etc/motd", Outcome: resource.OutcomeFailed, Reason: "the disk is full"}
	fought := resource.Line{Ref: "file:/etc/issue", Outcome: resource.OutcomeChanged, Fought: true}
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		member(t, s, boxNo(1), start)
		node := must[api.Registration](t)(s.Registration(ctx, boxNo(1).uuid)).NodeID
		by := api.Caller{NodeID: node}
		_, err := s.NodeReport(ctx, node)
		wantCode(t, err, api.CodeNotFound)
		revert := report(5*time.Minute, resource.OutcomeChanged, resource.Line{Ref: "file:/etc/hosts", Outcome: resource.OutcomeChanged})
		revert.Trigger = resource.TriggerRevert
		newer := report(2*time.Minute, resource.OutcomeOK)
		newer.Generation++
		older := report(time.Minute, resource.OutcomeOK, fought)
		older.Generation--
		for _, step := range []struct {
			what    string
			say     resource.Report
			newest  time.Duration
			notable time.Duration
			events  string
		}{
			{"first report", report(0, resource.OutcomeOK), 0, -1, ""},
			{"a later duplicate is not written", report(time.Minute, resource.OutcomeOK), 0, -1, ""},
			{"a failure", report(2*time.Minute, resource.OutcomeFailed, failed), 2 * time.Minute, 2 * time.Minute, "apply_failed"},
			{"doubled", report(2*time.Minute, resource.OutcomeFailed, failed), 2 * time.Minute, 2 * time.Minute, ""},
			{"the same failure, later", report(3*time.Minute, resource.OutcomeFailed, failed), 2 * time.Minute, 2 * time.Minute, ""},
			{"recurring drift", report(4*time.Minute, resource.OutcomeFailed, failed, fought), 4 * time.Minute, 4 * time.Minute, "recurring_drift"},
			{"overtaken by a newer generation's report", older, 4 * time.Minute, 4 * time.Minute, ""},
			{"overtaken, or the clock was set back", report(time.Minute, resource.OutcomeOK, fought), 4 * time.Minute, 4 * time.Minute, "too_many_requests"},
			{"reverted", revert, 5 * time.Minute, 5 * time.Minute, "reverted"},
			{"ok again", report(6*time.Minute, resource.OutcomeOK), 6 * time.Minute, 5 * time.Minute, ""},
			{"newer generation after the clock was set back by minutes", newer, 2 * time.Minute, 5 * time.Minute, ""},
			{"the clock was set back a long way", report(-time.Hour, resource.OutcomeFailed, failed), -time.Hour, -time.Hour, "apply_failed"},
		} {
			head := must[int64](t)(s.Head(ctx))
			err := s.KeepReport(ctx, start, by, step.say)
			if api.IsCode(err, api.Code(step.events)) {
				step.events = ""
			} else if err != nil {
				t.Fatal(err)
			}
			r := must[api.NodeReport](t)(s.NodeReport(ctx, node))
			if got := r.Report.Finished.Sub(start); got != step.newest {
				t.Errorf("%s: the latest report is from %v, want %v", step.what, got, step.newest)
			}
			got := time.Duration(-1)
			if r.Notable != nil {
				got = r.Notable.Finished.Sub(start)
			}
			if got != step.notable {
				t.Errorf("%s: the notable report is from %v, want %v", step.what, got, step.notable)
			}
			if got := strings.Join(actions(t, s, node, head), " "); got != step.events {
				t.Errorf("%s: events %q, want %q", step.what, got, step.events)
			}
		}
		// The clock was set back by minutes: no report can have been in transit for
		// this long.
		if err := s.KeepReport(ctx, start.Add(store.LateReportWindow), by, report(-time.Hour-time.Minute, resource.OutcomeOK)); err != nil {
			t.Fatal(err)
		}
		if r := must[api.NodeReport](t)(s.NodeReport(ctx, node)); r.Report.Outcome != resource.OutcomeOK {
			t.Errorf("a report after the clock was set back was not stored: %+v", r.Report)
		}
		for _, e := range must[[]api.AuditEntry](t)(s.Audit(ctx, api.AuditFilter{Subject: store.NodeSubject(node)})) {
			if strings.Contains(string(e.Detail), "disk is full") {
				t.Errorf("an event quotes text from the agent: %s", e.Detail)
			}
		}
		healthy(t, s)
	})
}

func TestMirrors(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		member(t, s, boxNo(1), start)
		node := must[api.Registration](t)(s.Registration(ctx, boxNo(1).uuid)).NodeID
		by := api.Caller{NodeID: node}
		if o := must[api.NodeOwned](t)(s.NodeOwned(ctx, node)); len(o.Owned) != 0 {
			t.Fatalf("before any report: %+v", o)
		}
		_, err := s.NodeProfile(ctx, node)
		wantCode(t, err, api.CodeNotFound)
		for i := range 3 { // the third report repeats the second
			owned := make([]resource.Owned, min(i+1, 2))
			for k := range owned {
				owned[k] = resource.Owned{Ref: resource.NewRef(resource.KindFile, "/etc/"+strings.Repeat("f", k+1)), Origin: resource.OriginCreated, Since: start}
			}
			at := start.Add(time.Duration(i) * time.Minute)
			if err := s.KeepOwned(ctx, at, by, owned); err != nil {
				t.Fatal(err)
			}
			if err := s.KeepProfile(ctx, at, by, api.Profile{Facts: map[string]string{"os": strings.Repeat("x", len(owned))}}); err != nil {
				t.Fatal(err)
			}
			o, p := must[api.NodeOwned](t)(s.NodeOwned(ctx, node)), must[api.NodeProfile](t)(s.NodeProfile(ctx, node))
			want := start.Add(time.Duration(min(i, 1)) * time.Minute)
			if len(o.Owned) != len(owned) || !o.MirroredAt.Equal(want) || !p.ProfiledAt.Equal(want) || len(p.Facts["os"]) != len(owned) {
				t.Errorf("report %d: %+v %+v", i+1, o, p)
			}
		}
	})
}

func TestAwayAndBack(t *testing.T) {
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		member(t, s, boxNo(1), start)
		node := must[api.Registration](t)(s.Registration(ctx, boxNo(1).uuid)).NodeID
		seen := func(at time.Time) {
			t.Helper()
			if err := s.KeepLinks(ctx, at, []delivery.NodeSeen{{NodeID: node, At: at, Said: api.LinkPoll{CurrentGeneration: 3, Version: "1.2", Capability: 4}}}); err != nil {
				t.Fatal(err)
			}
		}
		if n := must[[]api.Node](t)(s.Nodes(ctx)); n[0].Link != nil {
			t.Fatalf("before connecting: %+v", n[0].Link)
		}
		seen(start.Add(24 * time.Hour)) // from a clock that was ahead; must not override the next time
		seen(start)
		for _, n := range []api.Node{must[[]api.Node](t)(s.Nodes(ctx))[0], must[api.NodeDetail](t)(s.Node(ctx, node)).Node} {
			if l := n.Link; l == nil || !l.LastLinked.Equal(start) || l.CurrentGeneration != 3 || l.Version != "1.2" || l.Capability != 4 {
				t.Fatalf("link: %+v", l)
			}
		}
		var told []string
		for _, after := range []time.Duration{time.Minute, 5 * time.Minute, 6 * time.Minute, time.Hour, 24 * time.Hour, 7 * 24 * time.Hour, 70 * 24 * time.Hour} {
			head := must[int64](t)(s.Head(ctx))
			must[int](t)(s.TellAway(ctx, start.Add(after)))
			told = append(told, strings.Join(actions(t, s, node, head), "+"))
		}
		if got := strings.Join(told, " "); got != " away  away away away " {
			t.Errorf("events %q", got)
		}
		seen(start.Add(71 * 24 * time.Hour))
		seen(start.Add(71*24*time.Hour + time.Minute))
		// A node that passes several thresholds between checks gets one event.
		if n := must[int](t)(s.TellAway(ctx, start.Add(73*24*time.Hour))); n != 1 {
			t.Errorf("%d events, want 1", n)
		}
		if got := strings.Join(actions(t, s, node, 0), " "); !strings.HasSuffix(got, "disconnected reconnected disconnected") {
			t.Errorf("audit actions: %s", got)
		}
		must[api.NodeDetail](t)(s.ExpungeNode(ctx, start, ada, node, api.ExpungeRequest{Confirm: boxNo(1).uuid, Reason: "gone"}))
		if n := must[int](t)(s.TellAway(ctx, start.Add(173*24*time.Hour))); n != 0 {
			t.Errorf("an expunged node was reported as disconnected")
		}
		healthy(t, s)
	})
}

// Resource names from an agent cannot fill the audit log.
func TestReportedNamesAreCut(t *testing.T) {
	long := resource.Ref("file:/" + strings.Repeat("ä", 1<<20))
	names := delivery.EventRefs(slices.Repeat([]resource.Ref{long, "file:/etc/motd"}, 20))
	if len(names) != delivery.MaxEventRefs || names[1] != "file:/etc/motd" || names[0] != "file:/"+strings.Repeat("ä", 125)+"…" {
		t.Errorf("%d names, the first %q", len(names), names[0])
	}
}
