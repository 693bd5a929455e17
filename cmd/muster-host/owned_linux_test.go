package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal"
	"muster.internal/resource"
)

const takenFile = "resources:\n- {file: {path: DIR/motd, content: ours, OWNED}, adopt: true, resolve: take}\n"

// restored is a machine whose owner has taken back a file that the host had taken.
func (b *bench) restored(take func()) resource.Ref {
	b.t.Helper()
	path := filepath.Join(b.dir, "motd")
	os.WriteFile(path, []byte("theirs"), 0o644)
	if take(); b.motd() != "ours" {
		b.t.Fatalf("taken, it holds %q", b.motd())
	}
	if code, text := b.run("", "restore", path); code != 0 {
		b.t.Fatal(text)
	}
	return resource.RefOf(path)
}

func TestARestoreIsMirrored(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newBench(t)
	b.restored(func() {
		p.declare(b, 1, takenFile)
		b.start(p)
		p.until("it is mirrored", func() bool { return len(p.owned) == 1 })
	})
	p.until("it is known to be kept", func() bool { return p.owned[0].Resolved == resource.ResolveKeep })
}

func TestARestoreOutlastsAnOlderTake(t *testing.T) {
	t.Parallel()
	p, b := newTruePlane(t, nil), newBench(t)
	id := p.node(b)
	r := b.start(nil)
	holds := func(generation int64, want string) {
		t.Helper()
		r.until(t, "it has said all of it", func() bool {
			d, err := p.admin.Node(t.Context(), id)
			return err == nil && d.Link != nil && d.Link.Holds == generation
		})
		if b.motd() != want {
			t.Fatalf("with generation %d it holds %q", generation, b.motd())
		}
	}
	ref := b.restored(func() { p.declare(b, id, takenFile); holds(1, "ours") })
	p.declare(b, id, takenFile+"- {file: {path: DIR/other, content: x, OWNED}}\n")
	holds(2, "theirs")
	resolve := func(word resource.Resolution) error {
		_, err := p.admin.ResolveConflict(t.Context(), id, muster.ConflictResolution{Ref: ref, Resolve: word})
		return err
	}
	if err := resolve(resource.ResolveTake); err == nil || !strings.Contains(err.Error(), "with keep") {
		t.Fatalf("the same word again: %v", err)
	}
	if err := resolve(resource.ResolveKeep); err != nil {
		t.Fatal(err)
	}
	holds(3, "theirs")
	if err := resolve(resource.ResolveTake); err != nil {
		t.Fatal(err)
	}
	holds(4, "ours")
}
