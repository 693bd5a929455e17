package host

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/planetest"
)

// A realPlane is a real control plane, with helpers for its only node.
type realPlane struct{ *planetest.Plane }

func newRealPlane(t *testing.T, now func() time.Time) *realPlane {
	t.Helper()
	return &realPlane{planetest.Start(t, control.Config{Listen: testbed.Address(), Now: now, Budget: &api.Budget{}})}
}

// enroll runs the enroll command with a token on standard input.
func (b *testHost) enroll(token string, more ...string) (int, string) {
	var out bytes.Buffer
	code := runCommand(b.t.Context(), append([]string{"enroll", "--token", "-", "--state", b.state, "--uuid", machine}, more...), strings.NewReader(token), &out, &out)
	return code, out.String()
}

// enrollNode enrolls the machine and returns its node ID.
func (p *realPlane) enrollNode(b *testHost) string {
	p.Helper()
	if code, out := b.enroll(p.IssueToken("")); code != 0 {
		p.Fatal(out)
	}
	return p.activeNode()
}

// activeNode returns the only node that is not decommissioned, or "".
func (p *realPlane) activeNode() (id string) {
	p.Helper()
	nodes, err := api.All(p.Context(), p.Admin.Nodes, api.NodeFilter{})
	if err != nil {
		p.Fatal(err)
	}
	for _, n := range nodes {
		if n.State == api.NodeDecommissioned {
			continue
		}
		if id != "" {
			p.Fatalf("%d nodes", len(nodes))
		}
		id = n.ID
	}
	return id
}

// declare sets a node's declaration.
func (p *realPlane) declare(b *testHost, id, text string) {
	p.Helper()
	d, err := resource.Parse("test", []byte(b.expand(text)))
	if err != nil {
		p.Fatal(err)
	}
	if _, err := p.Admin.Declare(p.Context(), id, d); err != nil {
		p.Fatal(err)
	}
}

// waitUntil waits for a condition, and shows the agent's output on timeout.
func (r *process) waitUntil(t *testing.T, what string, cond func() bool) {
	t.Helper()
	if !testbed.Poll(cond) {
		_, text := r.stop()
		t.Fatalf("timed out waiting until %s: %s", what, text)
	}
}

// awaitReport waits for the report of a generation.
func (p *realPlane) awaitReport(r *process, id string, generation int64, trigger string) (got api.NodeReport) {
	p.Helper()
	r.waitUntil(p.T, fmt.Sprintf("generation %d is reported, by %s", generation, trigger), func() bool {
		n, err := p.Admin.NodeReport(p.Context(), id)
		got = n
		return err == nil && n.Report.Generation == generation && (trigger == "" || n.Report.Trigger == trigger)
	})
	return got
}

// This test enrolls with a real control plane, applies a declaration and removes it.
func TestLinkWithControlPlane(t *testing.T) {
	t.Parallel()
	p, b := newRealPlane(t, nil), newTestHost(t)
	id := p.enrollNode(b)
	p.declare(b, id, strings.ReplaceAll(oneFile, "GENERATION", "one"))
	r := b.start(nil)
	if n := p.awaitReport(r, id, 1, ""); n.Report.Outcome != resource.OutcomeChanged {
		t.Errorf("%+v", n.Report)
	}
	r.waitUntil(t, "the ledger is mirrored", func() bool {
		n, err := p.Admin.NodeOwned(t.Context(), id)
		return err == nil && len(n.Owned) == 1 && !n.Owned[0].Pending
	})
	p.declare(b, id, "resources: []")
	r.waitUntil(t, "it is removed", func() bool { return b.motd() == "" })
}

// The agent's state directory is lost. After re-enrolling as the same node, the agent
// recovers its ledger from the control plane and removes what was undeclared in the
// meantime. Resources that were changed externally stay.
func TestLostStoreWithControlPlane(t *testing.T) {
	t.Parallel()
	p, b := newRealPlane(t, nil), newTestHost(t)
	id := p.enrollNode(b)
	theirs := filepath.Join(b.dir, "theirs")
	p.declare(b, id, `resources: [{file: {path: DIR/motd, content: "one\n", OWNED}}, {file: {path: DIR/theirs, content: "ours\n", OWNED}}]`)
	r := b.start(nil)
	p.awaitReport(r, id, 1, "")
	r.waitUntil(t, "the ledger is mirrored", func() bool {
		n, err := p.Admin.NodeOwned(t.Context(), id)
		return err == nil && len(n.Owned) == 2 && !n.Owned[0].Pending && !n.Owned[1].Pending
	})
	r.stop()
	if err := os.RemoveAll(b.state); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(theirs, []byte("theirs\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	p.declare(b, id, "resources: []")
	code, out := b.enroll(p.IssueToken(id))
	if code != 0 || p.activeNode() != id {
		t.Fatalf("status %d: %s", code, out)
	}
	r = b.start(nil)
	n := p.awaitReport(r, id, 2, "")
	_, text := r.stop()
	t.Logf("agent output:\n%s", text)
	t.Logf("briefing on the control plane:\n%s", n.Report.Briefing().Text())
	if !strings.Contains(text, "lists 2 resources, of which 1 were recovered") {
		t.Error("the recovery was not logged")
	}
	if b.motd() != "" {
		t.Error("the managed file was not removed")
	}
	if left, _ := os.ReadFile(theirs); string(left) != "theirs\n" {
		t.Errorf("the externally changed file contains %q", left)
	}
}
