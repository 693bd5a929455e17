package host

import (
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control"
	"muster.internal/internal/testbed"
)

// The control plane's whole state directory goes back, and the agent restarts meanwhile. The
// checkpoint on its disk is then the only evidence.
func TestAgentRevealsRestoredControlPlane(t *testing.T) {
	t.Parallel()
	p, b := newRealPlaneWith(t, control.Config{Listen: testbed.Address(), Budget: &api.Budget{}}), newTestHost(t)
	id := p.enrollNode(b)
	p.declare(b, id, strings.ReplaceAll(oneFile, "GENERATION", "one"))
	r := b.start(nil)
	p.awaitReport(r, id, 1, "")
	old := b.motd()
	r.stop()

	snapshot := t.TempDir()
	p.Close()
	must(t, exec.Command("cp", "-aT", p.config.Dir, snapshot))
	p.start()
	p.declare(b, id, strings.ReplaceAll(oneFile, "GENERATION", "two"))
	r = b.start(nil)
	p.awaitReport(r, id, 2, "")
	r.stop()
	p.Close()
	if err := os.RemoveAll(p.config.Dir); err != nil {
		t.Fatal(err)
	}
	must(t, exec.Command("cp", "-aT", snapshot, p.config.Dir))
	p.start()

	r = b.start(nil)
	var state api.Recovery
	r.waitUntil(t, "the node is held and compared", func() bool {
		state, _ = p.admin.Recovery(t.Context())
		return len(state.Held) == 1 && state.Held[0].Compared
	})
	if n := state.Held[0]; !state.Active || len(n.Change) != 1 || len(slices.Concat(n.Add, n.Remove)) != 0 || b.motd() == old {
		t.Fatalf("the file is %q; %+v", b.motd(), state)
	}
	r.stop() // a restarted agent polls at once
	if err := p.admin.ResumeFromRecovery(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := p.admin.AcceptRollback(t.Context(), api.AcceptRollbackRequest{Nodes: []string{id}}); err != nil {
		t.Fatal(err)
	}
	r = b.start(nil)
	if p.awaitReport(r, id, 3, ""); b.motd() != old {
		t.Errorf("after accepting the rollback the file is %q", b.motd())
	}
}
