package recovery

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/history"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/proto/checkpoint"
)

// Audit actions, with the subject "store".
const (
	actionEnter  = "enter_recovery"
	actionResume = "resume_from_recovery"
)

var (
	putRecoveryQuery = db.Define("recovery/put", `
INSERT INTO recovery (id, active, since, cause, restored_seq, restored_at, lost, resumed, journaled) VALUES (1, $1, $2, $3, $4, $5, $6, $7, $8)
ON CONFLICT (id) DO UPDATE SET active = excluded.active, since = excluded.since, cause = excluded.cause, restored_seq = excluded.restored_seq,
 restored_at = excluded.restored_at, lost = excluded.lost, resumed = excluded.resumed, journaled = excluded.journaled`)
	lastEntryQuery = db.Define("recovery/last-entry", `SELECT seq, at FROM audit WHERE seq = (SELECT seq FROM audit_head WHERE id = 1)`)

	addLostChangeQuery    = db.Define("lost-changes/add", `INSERT INTO lost_changes (hash, seq, entry) VALUES ($1, $2, $3) ON CONFLICT (hash) DO NOTHING`)
	hasLostChangeQuery    = db.Define("lost-changes/has", `SELECT 1 FROM lost_changes WHERE hash = $1`)
	listLostChangesQuery  = db.Define("lost-changes/list", `SELECT entry FROM lost_changes WHERE seq > 0 ORDER BY seq DESC`)
	clearLostChangesQuery = db.Define("lost-changes/clear", `DELETE FROM lost_changes WHERE seq > 0`)
	// holdAllNodesQuery stores each node's baseline, which is the generation of its newest declaration as
	// of the time $1. A node whose agent reports a higher generation is put on hold and sent nothing. A node
	// with a pending command gets the baseline -1, so it is put on hold whatever its agent reports. If the
	// node already has a baseline, the lower one is kept.
	holdAllNodesQuery = db.Define("node-holds/add-all", `
INSERT INTO node_holds (node_id, baseline, generation, restored, accepted)
SELECT n.node_id, CASE WHEN EXISTS (SELECT 1 FROM node_commands c WHERE c.node_id = n.node_id) THEN -1
 ELSE COALESCE((SELECT max(generation) FROM declarations d WHERE d.node_id = n.node_id AND d.declared_at <= $1), 0) END, -1, TRUE, FALSE
FROM nodes n WHERE n.state <> 'decommissioned'
ON CONFLICT (node_id) DO UPDATE SET restored = TRUE, accepted = FALSE, digests = NULL,
 baseline = CASE WHEN excluded.baseline < node_holds.baseline THEN excluded.baseline ELSE node_holds.baseline END`)
	restoreQuorumsQuery = db.Define("quorums/restore", `UPDATE quorums SET restored = TRUE, due = TRUE, rev = rev + 1`)
	clearReportsQuery   = db.Define("quorum-members/restore", `UPDATE quorum_members SET report = ''`)
	clearReplicasQuery  = db.Define("replicas/clear", `DELETE FROM replicas WHERE replica_id > ''`)
)

func putState(t *store.Tx, st history.State) error {
	_, err := t.Exec(putRecoveryQuery, st.Active, st.Since, st.Cause, st.RestoredSeq, st.RestoredAt, st.Lost.String(), st.Resumed, st.Journaled)
	return err
}

// Evidence shows that the database went back in time.
type Evidence struct {
	// Cause completes "muster is in recovery mode because …".
	Cause string
	// Checkpoint names an audit entry that the database lacks. It is zero for a deliberate restore.
	Checkpoint checkpoint.Checkpoint
	// Changes lists audit entries that the database lacks, oldest first.
	Changes []api.AuditEntry
	// HasJournal is set if Changes comes from a replica's journal, its copy of important audit entries
	// outside the database. Changes then has every such entry from the number JournalStart up to Checkpoint.
	HasJournal   bool
	JournalStart int64
	// OpenedAt is when the process that found the evidence opened the database. The default is the
	// current time. A declaration made after OpenedAt may reuse the generation number of one that the
	// database lost, so an agent that reports that number is not assumed to agree with the database.
	OpenedAt time.Time
}

// EnterRecovery enters recovery mode, or adds evidence if the mode is active. It reports whether
// it entered the mode. A checkpoint whose loss an admin has already accepted does not start the mode again.
func (s *Service) EnterRecovery(ctx context.Context, now time.Time, by api.Caller, e Evidence) (entered bool, err error) {
	err = s.Write(ctx, "entering recovery mode", now, by, func(t *store.Tx) error {
		t.Essential = true // musterd cannot start without this write, so allow it even on a full disk
		entered = false
		st, err := history.FindState(t, s.Signer)
		if err != nil {
			return err
		}
		isDeliberate := e.Checkpoint.Seq == 0
		if !isDeliberate && e.Checkpoint.Incarnation < st.Incarnation {
			// The evidence is from before a recovery that has ended, for example from a replica that was
			// stopped the whole time. Do not enter the mode again, but repeat any lost revocations of access
			// that the evidence lists and that are not known yet.
			return s.saveLostChanges(t, e.Changes)
		}
		entered = !st.Active
		switch {
		case entered:
			st, err = enter(t, st, e)
		case isDeliberate || e.Checkpoint.Incarnation > max(st.Incarnation, st.Lost.Incarnation):
			// The database went back again, to a time at which it was already in recovery mode.
			st.Journaled = false
			err = distrustState(t, st, e)
		}
		if err != nil {
			return err
		}
		if err := putState(t, withEvidence(st, e)); err != nil {
			return err
		}
		return s.saveLostChanges(t, e.Changes)
	})
	if err != nil {
		return false, err
	}
	return entered, nil
}

// withEvidence returns st with two fields updated from e: Lost, the newest checkpoint that the database
// lacks, and Journaled, which says that some replica's journal covers all the lost changes.
func withEvidence(st history.State, e Evidence) history.State {
	isNewest := e.Checkpoint.Incarnation > st.Lost.Incarnation
	if e.Checkpoint.Incarnation == st.Lost.Incarnation {
		isNewest = e.Checkpoint.Seq > st.Lost.Seq
	}
	// The journal in e is complete if it begins no later than the first lost entry, and reaches about as far
	// as the newest checkpoint known to be lost.
	coversStart := e.HasJournal && e.JournalStart <= st.RestoredSeq+1
	coversEnd := isNewest || !isMuchLater(st.Lost, e.Checkpoint)
	switch {
	case coversStart && coversEnd:
		st.Journaled = true
	case isNewest && isMuchLater(e.Checkpoint, st.Lost):
		st.Journaled = false // more was lost than the earlier journals cover
	}
	if isNewest {
		st.Lost = e.Checkpoint
	}
	return st
}

// isMuchLater reports whether checkpoint a is more than two seconds later than b. A smaller difference does
// not show a gap in a journal: if musterd is killed, its saved checkpoint can be that far behind the journal.
func isMuchLater(a, b checkpoint.Checkpoint) bool { return a.At.Sub(b.At) > 2*time.Second }

// enter starts a new recovery, and returns its state for the caller to store. prev is the state before.
func enter(t *store.Tx, prev history.State, e Evidence) (history.State, error) {
	st := history.State{Active: true, Since: t.Now, Cause: e.Cause, Resumed: prev.Resumed}
	var at int64
	if _, err := t.Get(lastEntryQuery, nil, &st.RestoredSeq, &at); err != nil {
		return st, err
	}
	st.RestoredAt = db.FromMicros(at)
	if _, err := t.Exec(clearLostChangesQuery); err != nil {
		return st, err
	}
	return st, distrustState(t, st, e)
}

// distrustState invalidates the state that the lost changes may have made obsolete. Every node and quorum
// member must be checked again, and single-use permissions are withdrawn.
func distrustState(t *store.Tx, st history.State, e Evidence) error {
	if _, err := t.Audit(actionEnter, "store", db.Detail{"cause": e.Cause, "restored_seq": st.RestoredSeq, "lost_seq": e.Checkpoint.Seq}); err != nil {
		return err
	}
	if err := clearReplicas(t); err != nil {
		return err
	}
	// A declaration that was made after the rollback may have the same generation as a lost declaration,
	// so holdAllNodes must ignore it. The time of the rollback is unknown. Use the earlier of
	// the times at which this process opened the database and at which the lost checkpoint was signed.
	asOf := cmp.Or(e.OpenedAt, t.Now)
	signed := e.Checkpoint.At.Add(time.Second) // At is rounded down to a second
	if !e.Checkpoint.At.IsZero() && signed.Before(asOf) {
		asOf = signed
	}
	if err := holdAllNodes(t, asOf); err != nil {
		return err
	}
	if err := distrustQuorums(t); err != nil {
		return err
	}
	// Nodes' accounts at credential providers may have been created after the backup was made.
	if _, err := t.Exec(distrustGrantsQuery); err != nil {
		return err
	}
	if !e.HasJournal {
		// A lost change may have removed a single sign-on operator. End their sessions, because only a
		// new login asks the identity provider again.
		if _, err := t.Exec(dropSSOSessionsQuery); err != nil {
			return err
		}
	}
	return withdrawSingleUse(t)
}

// saveLostChanges stores lost audit entries for the admin's review, and repeats the revocations among
// them. It skips the entries that are already stored.
func (s *Service) saveLostChanges(t *store.Tx, changes []api.AuditEntry) error {
	for _, e := range changes {
		known, err := t.Get(hasLostChangeQuery, []any{e.Hash}, new(int))
		if err != nil {
			return err
		}
		if known {
			continue
		}
		lost, err := s.repeat(t, e)
		if err != nil {
			return fmt.Errorf("repeating the lost audit entry %d (%s of %s): %w", e.Seq, e.Action, e.Subject, err)
		}
		text, err := json.Marshal(lost)
		if err != nil {
			return err
		}
		if _, err := t.Exec(addLostChangeQuery, e.Hash, e.Seq, string(text)); err != nil {
			return err
		}
	}
	return nil
}

// SaveResumption ends recovery mode. It raises the incarnation number that new checkpoints carry, so
// that an older checkpoint, which may name a lost change, no longer starts recovery mode.
func (s *Service) SaveResumption(ctx context.Context, now time.Time, by api.Caller) error {
	return s.Write(ctx, "resuming from recovery mode", now, by, func(t *store.Tx) error {
		st, err := history.FindState(t, s.Signer)
		if err != nil {
			return err
		}
		if !st.Active {
			return nil
		}
		// A reboot or patch cannot be taken back, so a person has to say that it is still wanted.
		if err := s.planning.PauseReboots(t, "the database went back in time, and may have lost what became of this rollout"); err != nil {
			return err
		}
		e, row, err := t.NextAuditEntry(actionResume, "store", db.Detail{"restored_seq": st.RestoredSeq, "lost_seq": st.Lost.Seq})
		if err != nil {
			return err
		}
		// The database may also have lost recoveries that no checkpoint has revealed yet. Using the current
		// time makes the new incarnation higher than theirs.
		incarnation := max(t.Now.Unix(), st.Incarnation+1, st.Lost.Incarnation+1)
		if st.Resumed, err = s.Signer.Sign(checkpoint.Checkpoint{Seq: e.Seq, Hash: e.Hash, Incarnation: incarnation, At: t.Now}); err != nil {
			return err
		}
		st.Active = false
		if err := t.WriteAuditRows(row); err != nil {
			return err
		}
		return putState(t, st)
	})
}

// LatestRecovery describes the latest recovery, without the held nodes.
func (s *Service) LatestRecovery(ctx context.Context) (out api.Recovery, err error) {
	err = s.Snapshot(ctx, "reading the latest recovery", func(r *db.ReadTx) error {
		st, err := history.FindState(r, s.Signer)
		if err != nil {
			return err
		}
		out = api.Recovery{
			Active: st.Active, Since: st.Since, Cause: st.Cause,
			RestoredSeq: st.RestoredSeq, RestoredAt: st.RestoredAt,
			LostSeq: st.Lost.Seq, LostAt: st.Lost.At, LostChanges: []api.LostChange{},
			RevocationsUnknown: !st.Since.IsZero() && !st.Journaled,
		}
		// List the newest lost changes, and all those whose revocation an admin must repeat manually.
		return r.Each(listLostChangesQuery, nil, func(scan db.Scan) error {
			c, err := db.Document[api.LostChange](scan)
			if err != nil {
				return err
			}
			if len(out.LostChanges) < api.MaxRecoveryItems || c.Revocation == api.RevocationNotRepeated {
				out.LostChanges = append(out.LostChanges, c)
			}
			return nil
		})
	})
	slices.Reverse(out.LostChanges)
	return out, err
}

// holdAllNodes records each node's generation as of a time. A node whose agent turns out to
// have a higher generation has a declaration that the database lost.
func holdAllNodes(t *store.Tx, asOf time.Time) error {
	_, err := t.Exec(holdAllNodesQuery, asOf)
	return err
}

// distrustQuorums marks every trust quorum as restored and discards its members' reports, so that the
// members must report again.
func distrustQuorums(t *store.Tx) error {
	if _, err := t.Exec(restoreQuorumsQuery); err != nil {
		return err
	}
	_, err := t.Exec(clearReportsQuery)
	return err
}

// clearReplicas deletes the records of all control plane replicas; the running ones report again
// within seconds. A restored copy of a database must not send its clients to the replicas of the
// original.
func clearReplicas(t *store.Tx) error {
	if _, err := t.Exec(selfhost.DetachReplicasQuery, ""); err != nil {
		return err
	}
	_, err := t.Exec(clearReplicasQuery)
	return err
}
