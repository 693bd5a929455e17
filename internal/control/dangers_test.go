package control_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/domain/lifecycle"
)

// TestExpungedStarts: a node that was expunged while it was off, and starts, gets
// neither key nor certificate nor link nor declaration, nor is it let in anew by its
// own word: it is told that it was cut off, and nothing becomes of it.
func TestExpungedStarts(t *testing.T) {
	t.Parallel()
	p := newPlace(t, postgresURL(t))
	f := p.newWorkers()
	f.want(timeModule)
	w := f.add(nil)
	f.until("it serves", func() bool { _, s := w.state(); return s == api.NodeInService })
	w.cut()
	w.expunge()
	f.until("it is decommissioned", func() bool { _, s := w.state(); return s == api.NodeDecommissioned })
	told, err := f.s.Declaration(t.Context(), w.node)
	f.ok(err)
	heard := w.told.Load()
	head, err := f.s.Head(t.Context())
	f.ok(err)

	w.on()
	f.until("it has heard that it was cut off", func() bool { f.mu.Lock(); defer f.mu.Unlock(); return w.cutOff != "" })
	byKey, err := client.New(p.c.URL(), w.key, client.Trust{CA: f.ca})
	f.ok(err)
	defer byKey.Close()
	line, err := client.New(p.c.URL(), "", client.Trust{CA: f.ca, Pair: w.identity.TLS()})
	f.ok(err)
	defer line.Close()
	csr, err := w.identity.Request()
	f.ok(err)
	for what, call := range map[string]func() error{
		"a refresh": func() error { _, err := byKey.Refresh(t.Context(), api.RefreshRequest{}); return err },
		"a certificate": func() error {
			_, err := byKey.LinkCertificate(t.Context(), api.CertificateRequest{CSR: csr})
			return err
		},
		"another key": func() error { _, err := line.LinkKey(t.Context()); return err },
		"the link":    func() error { _, err := line.LinkNext(t.Context(), api.LinkPoll{}); return err },
		"the mirror":  func() error { _, err := line.LinkOwned(t.Context()); return err },
	} {
		p := f.gone(what, call())
		if p != nil && (p.Type != api.TypeExpunged || !w.Expunged(p.Tombstone)) {
			t.Errorf("%s: %+v", what, p)
		}
	}
	if now, err := f.s.Declaration(t.Context(), w.node); err != nil || now.Generation != told.Generation || w.told.Load() != heard {
		t.Errorf("it was told generation %d after %d, %v", now.Generation, told.Generation, err)
	}
	entries, err := f.s.Audit(t.Context(), api.AuditFilter{After: head})
	f.ok(err)
	for _, e := range entries {
		if e.Subject == "node/"+w.node || strings.HasSuffix(e.Subject, w.uuid) {
			t.Errorf("something became of it: %s %s", e.Action, e.Subject)
		}
	}
}

// gone is the problem of a call that must be answered with 410.
func (f *workers) gone(what string, err error) *api.Problem {
	f.Helper()
	if p, is := err.(*api.Problem); is && p.Code == api.CodeGone && p.Status == 410 {
		return p
	}
	f.Errorf("%s: %v, and it should be told that it is gone", what, err)
	return nil
}

// TestDiskBeforeAnyBlueprint: a disk that was adopted and expunged before anything was
// ever planned is decommissioned all the same.
func TestDiskBeforeAnyBlueprint(t *testing.T) {
	t.Parallel()
	f := newPlace(t, postgresURL(t)).newWorkers()
	w := f.add(nil)
	f.until("it serves", func() bool { _, s := w.state(); return s == api.NodeInService })
	by := api.Caller{NodeID: w.node, ServerUUID: w.uuid}
	f.ok(f.s.SaveHardware(t.Context(), time.Now(), by, api.Hardware{Disks: []api.HardwareDisk{{Disk: api.Disk{Path: "/dev/sdx", Serial: "X1", Model: "m", Size: 1 << 40}}}}))
	d, err := f.admin().AdoptDisk(t.Context(), w.node, api.AdoptDiskRequest{Disk: "X1"})
	f.ok(err)
	_, err = f.admin().ExpungeDisk(t.Context(), d.ID, api.ExpungeRequest{Confirm: d.ID, Reason: "reads fail"})
	f.ok(err)
	f.until("it is decommissioned", func() bool {
		n, err := f.s.Node(t.Context(), w.node)
		f.ok(err)
		return len(n.Disks) == 1 && n.Disks[0].State == api.DiskDecommissioned
	})
	w.raise(lifecycle.GracefulRemove)
	f.until("its node goes", func() bool { _, s := w.state(); return s == api.NodeDecommissioned })
}
