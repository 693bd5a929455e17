package controlplane_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	"muster.internal/internal/control/blob"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/events"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/audit"
)

const pastRetention = store.DefaultAuditRetention + 48*time.Hour

func mustSucceed(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// addEntries appends n audit entries and returns the position of the last.
func addEntries(t *testing.T, c *control.Control, at time.Time, n int) db.Position {
	t.Helper()
	mustSucceed(t, c.Core.Store.Write(t.Context(), "adding entries", at, Root, func(tx *store.Tx) (err error) {
		for i := 0; i < n && err == nil; i++ {
			_, err = tx.Audit("note", fmt.Sprint("node/", i%7), nil)
		}
		return err
	}))
	p, err := c.Core.Store.Position(t.Context())
	mustSucceed(t, err)
	return p
}

func archivedTo(t *testing.T, c *control.Control) db.Archive {
	t.Helper()
	a, err := c.Core.Store.NewestArchive(t.Context())
	mustSucceed(t, err)
	return a
}

func tamper(t *testing.T, c *control.Control, statements ...string) {
	t.Helper()
	mustSucceed(t, c.Core.Store.Write(t.Context(), "tampering", time.Time{}, Root, func(tx *store.Tx) (err error) {
		for _, text := range statements {
			_, failure := tx.Exec(&db.Query{Name: text, Text: text})
			err = errors.Join(err, failure)
		}
		return err
	}))
}

func archiveFile(c *control.Control, a db.Archive) (path string) {
	filepath.WalkDir(filepath.Join(c.Core.Dir, blob.Audit), func(p string, _ os.DirEntry, _ error) error {
		if strings.HasSuffix(p, a.Digest[len(a.Digest)-60:]) {
			path = p
		}
		return nil
	})
	return path
}

func TestArchiveTakesOnlyOldEntries(t *testing.T) {
	t.Parallel()
	c, clock := OpenControl(t)
	ctx := t.Context()
	addEntries(t, c, clock.Now().AddDate(50, 0, 0), 1) // from a wrong clock
	old := addEntries(t, c, clock.Now(), events.MaxArchiveEntries+20)
	clock.Advance(pastRetention)
	addEntries(t, c, clock.Now().Add(-store.DefaultAuditRetention), 1)
	addEntries(t, c, time.Unix(0, 0), 1) // also from a wrong clock
	addEntries(t, c, clock.Now(), 2*events.MinLiveEntries)
	mustSucceed(t, c.Expiry.ApplyRetention(ctx))
	if a := archivedTo(t, c); a.First != events.MaxArchiveEntries+1 || a.Last != old.Seq {
		t.Fatalf("the second archive has entries %d to %d, want the rest up to %d", a.First, a.Last, old.Seq)
	}

	clock.Advance(pastRetention)
	head := addEntries(t, c, time.Unix(0, 0), 1)
	mustSucceed(t, c.Expiry.ApplyRetention(ctx))
	if a := archivedTo(t, c); a.Last != head.Seq-events.MinLiveEntries {
		t.Errorf("archived up to entry %d of %d", a.Last, head.Seq)
	}
	v, err := c.As(Root).VerifyAudit(ctx)
	if err != nil || !v.OK || v.VerifiedTo != head.Seq+1 || v.ArchivedTo != head.Seq-events.MinLiveEntries {
		t.Errorf("%+v, %v", v, err)
	}
	all, err := api.All(ctx, c.As(Root).Audit, api.AuditFilter{Archived: true, Paging: api.AfterSeq(events.MaxArchiveEntries - 1500)})
	for i, e := range all {
		if e.Seq != int64(events.MaxArchiveEntries-1499+i) {
			t.Fatalf("item %d is entry %d", i, e.Seq)
		}
	}
	if err != nil || all[len(all)-1].Seq != v.VerifiedTo {
		t.Errorf("listed %d entries: %v", len(all), err)
	}
	WantMetrics(t, c, fmt.Sprint("muster_audit_archived_entries ", v.ArchivedTo))
}

// A lossyStore acknowledges blobs without storing them.
type lossyStore struct{ blob.Store }

func (lossyStore) Put(context.Context, string, int64, io.Reader) error { return nil }

func TestArchiveDeletesNothingUnverified(t *testing.T) {
	t.Parallel()
	for name, spoil := range map[string]func(t *testing.T, c *control.Control){
		"the storage loses the archive": func(_ *testing.T, c *control.Control) { c.Core.Blobs.Audit = lossyStore{c.Core.Blobs.Audit} },
		"the previous archive is elsewhere": func(t *testing.T, c *control.Control) {
			mustSucceed(t, os.Remove(archiveFile(c, archivedTo(t, c))))
		},
		"an old entry was deleted": func(t *testing.T, c *control.Control) { tamper(t, c, `DELETE FROM audit WHERE seq = 60`) },
		// These entries are consistent with the archive before them, and only later ones disagree.
		"the old entries were rewritten": func(t *testing.T, c *control.Control) {
			es, err := c.Core.Store.AuditAfter(t.Context(), 0, "", 40)
			mustSucceed(t, err)
			for i, prev := 0, es[0].PrevHash; i < len(es); i++ {
				e := es[i]
				e.Actor, e.PrevHash = "system", prev
				prev = audit.Hash(e)
				tamper(t, c, fmt.Sprintf(`UPDATE audit SET actor = 'system', prev_hash = '%s', hash = '%s' WHERE seq = %d`, e.PrevHash, prev, e.Seq))
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			c, clock := OpenControl(t)
			addEntries(t, c, clock.Now(), 150)
			clock.Advance(pastRetention)
			mustSucceed(t, c.Expiry.ApplyRetention(t.Context()))
			addEntries(t, c, clock.Now(), 20)
			before := archivedTo(t, c)
			spoil(t, c)
			if err := c.Expiry.ApplyRetention(t.Context()); err == nil || archivedTo(t, c) != before {
				t.Errorf("archived up to %d, after %d: %v", archivedTo(t, c).Last, before.Last, err)
			}
		})
	}
}

func TestVerifyCoversArchives(t *testing.T) {
	t.Parallel()
	// deleteAsArchive deletes the oldest live entries and claims that they were archived.
	deleteAsArchive := func(t *testing.T, c *control.Control, a db.Archive, seal string) {
		tamper(t, c, fmt.Sprintf(`INSERT INTO audit_archives (first_seq, last_seq, hash, digest, seal) SELECT %d, seq, hash, '%s', '%s' FROM audit WHERE seq = %d`, a.Last+1, a.Digest, seal, a.Last+30),
			fmt.Sprint(`DELETE FROM audit WHERE seq <= `, a.Last+30))
	}
	for name, k := range map[string]struct {
		spoil     func(t *testing.T, c *control.Control, first, second db.Archive)
		reason    string
		contained bool // whether a checkpoint before the boundary still counts
	}{
		"intact":       {func(*testing.T, *control.Control, db.Archive, db.Archive) {}, "", true},
		"missing file": {func(t *testing.T, c *control.Control, a, _ db.Archive) { mustSucceed(t, os.Remove(archiveFile(c, a))) }, "is not in", true},
		"cut file": {func(t *testing.T, c *control.Control, a, _ db.Archive) {
			mustSucceed(t, os.Truncate(archiveFile(c, a), 500))
		}, "is damaged", true},
		"missing row": {func(t *testing.T, c *control.Control, _, _ db.Archive) {
			tamper(t, c, `DELETE FROM audit_archives WHERE first_seq = 1`)
		}, "entry 1 is missing", true},
		"missing rows": {func(t *testing.T, c *control.Control, _, _ db.Archive) { tamper(t, c, `DELETE FROM audit_archives`) }, "entry 1 is missing", false},
		"entry before the boundary": {func(t *testing.T, c *control.Control, _, _ db.Archive) {
			tamper(t, c, `INSERT INTO audit SELECT 0, at, actor, action, subject, detail, prev_hash, hash, '' FROM audit LIMIT 1`)
		}, "found entry 0", true},
		"deletion with an earlier seal": {func(t *testing.T, c *control.Control, _, a db.Archive) { deleteAsArchive(t, c, a, a.Seal) }, "is damaged", false},
		"deletion with a checkpoint as its seal": {func(t *testing.T, c *control.Control, _, a db.Archive) {
			es, err := c.Core.Store.AuditAfter(t.Context(), a.Last+29, "", 1)
			signed, signErr := c.Core.History.SignCheckpoint(db.Position{Seq: es[0].Seq, Hash: es[0].Hash}, 0)
			mustSucceed(t, err, signErr)
			deleteAsArchive(t, c, a, signed)
		}, "is damaged", false},
		"archived by someone else": {func(t *testing.T, c *control.Control, _, _ db.Archive) {
			tamper(t, c, `UPDATE audit_archives SET seal = ''`)
		}, "did not archive them", false},
	} {
		t.Run(name, func(t *testing.T) {
			c, clock := OpenControl(t)
			ctx := t.Context()
			early := addEntries(t, c, clock.Now(), 10)
			var archives []db.Archive
			for range 2 {
				addEntries(t, c, clock.Now(), 120)
				clock.Advance(pastRetention)
				mustSucceed(t, c.Expiry.ApplyRetention(ctx))
				archives = append(archives, archivedTo(t, c))
			}
			k.spoil(t, c, archives[0], archives[1])
			v, err := c.As(Root).VerifyAudit(ctx)
			if err != nil || v.OK != (k.reason == "") || !strings.Contains(v.Reason, k.reason) {
				t.Errorf("%+v, %v; want %q", v, err, k.reason)
			}
			if found, err := c.Core.Store.Contains(ctx, early); err != nil || found != k.contained {
				t.Errorf("Contains(entry %d) = %v, %v", early.Seq, found, err)
			}
			if found, _ := c.Core.Store.Contains(ctx, db.Position{Seq: archives[1].Last, Hash: early.Hash}); found {
				t.Error("the last archived entry matches another hash")
			}
		})
	}
}

// These come from entries that are archived, and are read again after a restart.
func TestExcerptsOutliveTheArchive(t *testing.T) {
	t.Parallel()
	c, clock := OpenControl(t)
	ctx := t.Context()
	mustSucceed(t, c.Core.Store.RecordBackup(ctx, clock.Now(), Root, 1, 1), c.Core.Store.RecordBackup(ctx, clock.Now().Add(time.Hour), Root, 2, 1))
	addEntries(t, c, clock.Now(), 150)
	read := func() string {
		state, stateErr := c.Planning.NewFleetReader().Read(ctx, clock.Now())
		backup, backupErr := c.Core.Store.LastBackup(ctx)
		mustSucceed(t, stateErr, backupErr)
		return fmt.Sprint("planner seed ", state.Seed, ", last backup ", backup)
	}
	before := read()
	clock.Advance(pastRetention)
	mustSucceed(t, c.Expiry.ApplyRetention(ctx))
	if after := read(); after != before || archivedTo(t, c).Last == 0 {
		t.Errorf("before: %s\nafter:  %s", before, after)
	}
}

func TestWebhookFallsBehindTheArchive(t *testing.T) {
	t.Parallel()
	c, clock := OpenControl(t)
	ctx := t.Context()
	_, err := c.Webhooks.SaveWebhook(ctx, clock.Now(), Root, api.AddWebhookRequest{Name: "w", URL: "http://127.0.0.1:1/", Kinds: []string{"key"}})
	NewKey(t, c, api.CreateKeyRequest{Scope: api.ScopeFull})
	mustSucceed(t, err, c.Webhooks.QueueWebhookEvents(ctx, clock.Now(), "w"))
	addEntries(t, c, clock.Now(), 150)
	clock.Advance(pastRetention)
	mustSucceed(t, c.Expiry.ApplyRetention(ctx), c.Webhooks.DeliverEvents(ctx, "w"))
	if d, err := c.Webhooks.WebhookDelivery(ctx, "w", 1); err != nil || d.State != api.DeliveryFailed || !strings.Contains(d.Error, "has been archived") {
		t.Errorf("%+v, %v", d, err)
	}
	if skips, err := c.Events.Audit(ctx, api.AuditFilter{Kind: "webhook.skip_archived"}); err != nil || len(skips.Items) != 1 {
		t.Errorf("entries about skipped events: %+v, %v", skips.Items, err)
	}
}
