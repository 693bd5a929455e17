package host

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/state"
)

const takenFile = "resources:\n- {file: {path: DIR/motd, content: ours, OWNED}, adopt: true, resolve: take}\n"

// takeAndRestore has the agent take over a file, then restores the original.
func (b *testHost) takeAndRestore(take func()) resource.Ref {
	b.t.Helper()
	path := filepath.Join(b.dir, "motd")
	os.WriteFile(path, []byte("theirs"), 0o644)
	if take(); b.motd() != "ours" {
		b.t.Fatalf("after take, the file contains %q", b.motd())
	}
	if code, text := b.run("", "restore", path); code != 0 {
		b.t.Fatal(text)
	}
	return resource.ParseRef(path)
}

func TestRestoreIsMirrored(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	b.takeAndRestore(func() {
		p.declare(b, 1, takenFile)
		b.start(p)
		p.waitUntil("the ledger is mirrored", func() bool { return len(p.owned) == 1 })
		n := 0
		p.waitUntil("the agent is idle", func() bool { n = cmp.Or(n, len(p.polls)); return len(p.polls) > n+1 })
	})
	p.waitUntil("the mirror shows the file as kept", func() bool { return p.owned[0].Resolved == resource.ResolveKeep })
}

func TestRestoreOverridesEarlierTake(t *testing.T) {
	t.Parallel()
	p, b := newRealPlane(t, nil), newTestHost(t)
	id := p.enrollNode(b)
	r := b.start(nil)
	holds := func(generation int64, want string) {
		t.Helper()
		p.awaitGeneration(r, id, generation)
		if b.motd() != want {
			t.Fatalf("at generation %d the file contains %q", generation, b.motd())
		}
	}
	ref := b.takeAndRestore(func() { p.declare(b, id, takenFile); holds(1, "ours") })
	p.declare(b, id, takenFile+"- {file: {path: DIR/other, content: x, OWNED}}\n")
	holds(2, "theirs")
	// The control plane judges a resolution by its mirror of the ledger, which follows the report.
	awaitMirror := func(overruled bool) {
		t.Helper()
		r.waitUntil(t, "the mirror shows the file as kept", func() bool {
			mirror, err := p.Admin.NodeOwned(t.Context(), id)
			return err == nil && slices.ContainsFunc(mirror.Owned, func(o resource.Owned) bool {
				return o.Ref == ref && o.Resolved == resource.ResolveKeep && o.Overruled == overruled
			})
		})
	}
	awaitMirror(true)
	resolve := func(word resource.Resolution) error {
		_, err := p.Admin.ResolveConflict(t.Context(), id, api.ConflictResolution{Ref: ref, Resolve: word})
		return err
	}
	if err := resolve(resource.ResolveTake); err == nil || !strings.Contains(err.Error(), "with keep") {
		t.Fatalf("repeating the resolution: %v", err)
	}
	if err := resolve(resource.ResolveKeep); err != nil {
		t.Fatal(err)
	}
	holds(3, "theirs")
	awaitMirror(false)
	if err := resolve(resource.ResolveTake); err != nil {
		t.Fatal(err)
	}
	holds(4, "ours")
}

// The control plane's mirror is then the only copy of the ledger, and removal still
// works from it.
func TestLedgerLostWhileRunning(t *testing.T) {
	t.Parallel()
	for name, idle := range map[string]bool{"idle": true, "removal declared": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p, b := newRealPlane(t, nil), newTestHost(t)
			id := p.enrollNode(b)
			p.declare(b, id, oneFile)
			r := b.start(nil)
			p.awaitGeneration(r, id, 1)
			r.waitUntil(t, "the ledger is mirrored", func() bool { // this follows the report
				mirror, err := p.Admin.NodeOwned(t.Context(), id)
				return err == nil && len(mirror.Owned) > 0
			})
			os.Remove(filepath.Join(b.state, "owned.a"))
			os.Remove(filepath.Join(b.state, "owned.b"))
			if idle { // a command that ends the poll without an apply
				p.SendNodeCommand(id, api.CommandRekey)
				// The agent skips its check while a local command holds the lock, so run none yet.
				r.waitUntil(t, "a ledger is written", func() bool {
					found, _ := filepath.Glob(filepath.Join(b.state, "owned.[ab]"))
					return len(found) > 0
				})
				r.waitUntil(t, "it is recovered", func() bool { _, text := b.run("", "owned"); return strings.Contains(text, "motd") })
			}
			p.declare(b, id, "resources: []")
			r.waitUntil(t, "its file is removed", func() bool { return b.motd() == "" })
		})
	}
}

func TestMirrorDoesNotWaitForLocalCommand(t *testing.T) {
	t.Parallel()
	b := newTestHost(t)
	newRealPlane(t, nil).enrollNode(b)
	l := b.certifiedNode(nil)
	if err := l.Mirror(); err != nil {
		t.Fatal(err)
	}
	b.run(oneFile, "apply", "-")
	d, err := state.Open(b.state, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	if err := l.Mirror(); err != nil {
		t.Error(err)
	}
}

// awaitGeneration waits until the agent has reported a generation and polls for the
// next.
func (p *realPlane) awaitGeneration(r *process, id string, generation int64) {
	p.Helper()
	r.waitUntil(p.T, "it polls for the next generation", func() bool {
		d, err := p.Admin.Node(p.Context(), id)
		return err == nil && d.Link != nil && d.Link.CurrentGeneration == generation
	})
}

// A refresh is audited, so the log shows whether a restarted agent has sent one.
func TestRestartedAgentSendsNoRefresh(t *testing.T) {
	t.Parallel()
	p, b := newRealPlane(t, nil), newTestHost(t)
	id := p.enrollNode(b)
	// The agent describes the real machine, on which other tests may start a container in between.
	for start := 1; start <= 5; start++ {
		p.declare(b, id, strings.ReplaceAll(oneFile, "GENERATION", fmt.Sprint(start)))
		r := b.start(nil)
		p.awaitGeneration(r, id, int64(start))
		r.stop()
		entries, err := api.All(t.Context(), p.Admin.Audit, api.AuditFilter{})
		if err != nil {
			t.Fatal(err)
		}
		refreshes := len(slices.DeleteFunc(entries, func(e api.AuditEntry) bool { return e.Action != "refresh" }))
		if refreshes == 0 {
			t.Fatal("the first start sent no refresh")
		} else if refreshes < start {
			return
		}
	}
	t.Error("every start sent a refresh")
}
