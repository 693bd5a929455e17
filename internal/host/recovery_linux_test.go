package host

import (
	"os"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/host/hosttest"
)

// The control plane's whole state directory goes back, and the agent restarts meanwhile. The
// checkpoint on its disk is then the only evidence.
func TestAgentRevealsRestoredControlPlane(t *testing.T) {
	t.Parallel()
	p, b := newRealPlane(t, nil), newTestHost(t)
	id := p.enrollNode(b)
	p.declare(b, id, strings.ReplaceAll(oneFile, "GENERATION", "one"))
	r := b.start(nil)
	p.awaitReport(r, id, 1, "")
	old := b.motd()
	r.stop()

	snapshot := t.TempDir()
	p.Close()
	hosttest.MustRun(t, "cp", "-aT", p.Config.Dir, snapshot)
	p.Resume()
	p.declare(b, id, strings.ReplaceAll(oneFile, "GENERATION", "two"))
	r = b.start(nil)
	p.awaitReport(r, id, 2, "")
	r.stop()
	p.Close()
	if err := os.RemoveAll(p.Config.Dir); err != nil {
		t.Fatal(err)
	}
	hosttest.MustRun(t, "cp", "-aT", snapshot, p.Config.Dir)
	p.Resume()

	r = b.start(nil)
	var state api.Recovery
	r.waitUntil(t, "the node is held and compared", func() bool {
		state, _ = p.Admin.Recovery(t.Context())
		return len(state.Held) == 1 && state.Held[0].Compared
	})
	if n := state.Held[0]; !state.Active || len(n.Change) != 1 || len(slices.Concat(n.Add, n.Remove)) != 0 || b.motd() == old {
		t.Fatalf("the file is %q; %+v", b.motd(), state)
	}
	r.stop() // a restarted agent polls at once
	if err := p.Admin.ResumeFromRecovery(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := p.Admin.AcceptRollback(t.Context(), api.AcceptRollbackRequest{Nodes: []string{id}}); err != nil {
		t.Fatal(err)
	}
	r = b.start(nil)
	if p.awaitReport(r, id, 3, ""); b.motd() != old {
		t.Errorf("after accepting the rollback the file is %q", b.motd())
	}
}
