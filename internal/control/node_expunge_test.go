package control_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/domain/lifecycle"
)

// A node expunged while powered off gets no key, certificate, link or declaration when
// it starts, and cannot re-enroll itself. It receives its tombstone, and no state
// changes.
func TestExpungedStarts(t *testing.T) {
	t.Parallel()
	p := newTestServer(t, postgresURL(t))
	f := p.newWorkers()
	f.addModules(timeModule)
	w := f.add(nil)
	f.waitFor("node is in service", func() bool { _, s := w.state(); return s == api.NodeInService })
	w.powerOff()
	w.expunge()
	f.waitFor("decommissioned", func() bool { _, s := w.state(); return s == api.NodeDecommissioned })
	declared, err := f.s.Declaration(t.Context(), w.node)
	f.ok(err)
	received := w.updates.Load()
	head, err := f.s.Head(t.Context())
	f.ok(err)

	w.powerOn()
	f.waitFor("agent has received its tombstone", func() bool { f.mu.Lock(); defer f.mu.Unlock(); return w.cutOff != "" })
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
		"a new key":           func() error { _, err := line.LinkKey(t.Context()); return err },
		"a poll":              func() error { _, err := line.LinkNext(t.Context(), api.LinkPoll{}); return err },
		"the owned resources": func() error { _, err := line.LinkOwned(t.Context()); return err },
	} {
		p := f.wantGone(what, call())
		if p != nil && (p.Type != api.TypeExpunged || !w.Expunged(p.Tombstone)) {
			t.Errorf("%s: %+v", what, p)
		}
	}
	if now, err := f.s.Declaration(t.Context(), w.node); err != nil || now.Generation != declared.Generation || w.updates.Load() != received {
		t.Errorf("generation %d was delivered after %d, %v", now.Generation, declared.Generation, err)
	}
	entries, err := api.All(t.Context(), f.s.Audit, api.AuditFilter{Paging: api.AfterSeq(head)})
	f.ok(err)
	for _, e := range entries {
		if e.Subject == "node/"+w.node || strings.HasSuffix(e.Subject, w.uuid) {
			t.Errorf("unexpected audit entry: %s %s", e.Action, e.Subject)
		}
	}
}

// wantGone checks that err is a 410 problem and returns it.
func (f *workerFleet) wantGone(what string, err error) *api.Problem {
	f.Helper()
	if p, ok := err.(*api.Problem); ok && p.Code == api.CodeGone && p.Status == 410 {
		return p
	}
	f.Errorf("%s: got %v, want 410 Gone", what, err)
	return nil
}

// A disk that is adopted and expunged before the first blueprint is still
// decommissioned.
func TestDiskBeforeAnyBlueprint(t *testing.T) {
	t.Parallel()
	f := newTestServer(t, postgresURL(t)).newWorkers()
	w := f.add(nil)
	f.waitFor("node is in service", func() bool { _, s := w.state(); return s == api.NodeInService })
	by := api.Caller{NodeID: w.node, ServerUUID: w.uuid}
	f.ok(f.s.SaveHardware(t.Context(), time.Now(), by, api.Hardware{Disks: []api.HardwareDisk{{Disk: api.Disk{Path: "/dev/sdx", Serial: "X1", Model: "m", Size: 1 << 40}}}}))
	d, err := f.admin().AdoptDisk(t.Context(), w.node, api.AdoptDiskRequest{Disk: "X1"})
	f.ok(err)
	_, err = f.admin().ExpungeDisk(t.Context(), d.ID, api.ExpungeRequest{Confirm: d.ID, Reason: "reads fail"})
	f.ok(err)
	f.waitFor("decommissioned", func() bool {
		n, err := f.s.Node(t.Context(), w.node)
		f.ok(err)
		return len(n.Disks) == 1 && n.Disks[0].State == api.DiskDecommissioned
	})
	w.transition(lifecycle.GracefulRemove)
	f.waitFor("node is decommissioned", func() bool { _, s := w.state(); return s == api.NodeDecommissioned })
}
