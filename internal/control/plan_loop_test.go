package control

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/presence"
	"muster.internal/internal/proto/enrolltoken"
)

// An idle fleet is replanned only after a change, such as a new module or a change in a
// node's link.
func TestPlanSkipsIdleFleet(t *testing.T) {
	t.Parallel()
	clock := &testClock{start: time.Date(2026, 5, 4, 10, 0, 0, 0, time.UTC)}
	c, err := Open(t.Context(), Config{Budget: &api.Budget{}, Dir: migratedDir(t), Now: clock.now})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	operator := c.As(api.Caller{Operator: "ada", Role: api.Admin})
	want := func(name string) {
		t.Helper()
		m, err := module.Parse(name, []byte(`{"module": "`+name+`", "version": 1, "place": {"replicas": 1}, "resources": [{"file": {"path": "/x", "content": "x"}}]}`))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := operator.AddModule(t.Context(), api.AddModuleRequest{Module: m}); err != nil {
			t.Fatal(err)
		}
	}
	replanned := func() (again bool) {
		t.Helper()
		c.Planning.Report.Parent = "not replanned"
		if err := c.Planning.RunPlanner(t.Context()); err != nil {
			t.Fatal(err)
		}
		return c.Planning.Report.Parent != "not replanned"
	}
	// A plan's own writes trigger another pass, and so does a rollout's deadline.
	settle := func() {
		t.Helper()
		for range 20 {
			if !replanned() {
				return
			}
			wait, _ := c.Planning.NextPlan()
			clock.advance(wait)
		}
		t.Fatalf("planning never becomes idle: %+v", c.Planning.Report)
	}
	want("web")
	node := enrollNode(t, c)
	if !replanned() {
		t.Fatal("a new fleet was not planned")
	}
	settle()
	if _, at := c.Planning.LastPlan(); !at.Equal(clock.now()) {
		t.Errorf("last plan time = %v", at)
	}
	for _, step := range []struct {
		name string
		do   func()
	}{
		{"a module is added", func() { want("db") }},
		{"a node connects", func() {
			poll, err := c.Core.Presence.BeginPoll(c.Core.Now, node, api.LinkPoll{CurrentGeneration: 1}, 0)
			if err != nil {
				t.Fatal(err)
			}
			poll.End()
		}},
		{"a node disconnects", func() { clock.advance(2 * presence.Grace) }},
	} {
		step.do()
		if !replanned() {
			t.Errorf("%s, but the fleet was not replanned", step.name)
		}
		settle()
	}
}

// enrollNode enrolls a machine and returns its node ID.
func enrollNode(t *testing.T, c *Control) (node string) {
	t.Helper()
	issued, err := c.As(api.Caller{Operator: "ada", Role: api.Admin}).IssueEnrollmentToken(t.Context(), api.IssueEnrollmentTokenRequest{})
	if err != nil {
		t.Fatal(err)
	}
	token, err := enrolltoken.Decode(issued.Token)
	if err != nil {
		t.Fatal(err)
	}
	r, err := c.As(api.Caller{Source: "192.0.2.9"}).Enroll(t.Context(), api.EnrollRequest{TokenID: token.ID, Secret: base64.RawURLEncoding.EncodeToString(token.Secret),
		Nonce: fmt.Sprintf("%032x", 1), ServerUUID: "6d757374-6572-4000-8000-000000000001", Hostname: "n1", Sysinfo: []byte(`{"UUID":"6d757374-6572-4000-8000-000000000001"}`)})
	if err != nil {
		t.Fatal(err)
	}
	return r.NodeID
}

// The pause grows with planning time, is shorter while the target is changing, and is
// bounded.
func TestPauseAfter(t *testing.T) {
	for took, want := range map[time.Duration][2]time.Duration{
		0: {planning.MinPlanPause, planning.MinPlanPause}, time.Millisecond: {planning.MinPlanPause, planning.MinPlanPause}, 300 * time.Millisecond: {3 * time.Second, 900 * time.Millisecond}, time.Hour: {planning.MaxPlanPause, planning.MaxPlanPause},
	} {
		if got := [2]time.Duration{planning.PauseAfter(took, false), planning.PauseAfter(took, true)}; got != want {
			t.Errorf("pauses after %v = %v, want %v", took, got, want)
		}
	}
}

func TestRefusedOrDryRunAcceptChangesNothing(t *testing.T) {
	f := newEvidenceFixture(t)
	m, err := module.Parse("web", []byte(`{"module": "web", "version": 1, "place": {"replicas": 1}, "resources": [{"file": {"path": "/x", "content": "x"}}]}`))
	f.ok(err)
	_, err = f.a.As(root).AddModule(t.Context(), api.AddModuleRequest{Module: m})
	f.ok(err)
	accept := func(ctx context.Context, nodes ...string) error {
		err := f.a.As(root).AcceptRollback(ctx, api.AcceptRollbackRequest{Nodes: nodes})
		if _, at := f.a.Planning.LastPlan(); !at.IsZero() {
			t.Fatalf("accepting %v ran a planning pass", nodes)
		}
		return err
	}
	if err := accept(t.Context(), f.node.NodeID); !api.IsCode(err, api.CodeConflict) {
		t.Errorf("accepting a node that is not held: %v, want a conflict", err)
	}
	_, err = f.a.Delivery.CheckHold(t.Context(), f.now(), f.node, 7, true)
	f.ok(err)
	if err := accept(t.Context(), f.node.NodeID, "00000000-0000-4000-8000-000000000000"); !api.IsCode(err, api.CodeNotFound) {
		t.Errorf("accepting a held node and an unknown one: %v, want not found", err)
	}
	if err := accept(api.WithDryRun(t.Context()), f.node.NodeID); !errors.Is(err, api.ErrDryRun) {
		t.Errorf("a dry run of accepting a held node: %v", err)
	}
}
