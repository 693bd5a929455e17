package netboot

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/images"
	"muster.internal/internal/control/store"
)

var (
	runningInstallsQuery = db.Define("feed/installs", `
SELECT server_uuid, setup_attempt, setup_session, bundle, setup_deadline, operation_id,
 coalesce(i.name, ''), coalesce(i.digest, ''), session_booter
FROM registrations r LEFT JOIN images i ON i.digest = r.pi_digest AND i.kind = 'cloud'
WHERE state = 'setting_up' ORDER BY server_uuid`)

	busTasksQuery = db.Define("feed/burn-ins", `
SELECT b.burn_in_id, b.seconds, '', '', '', r.session, r.server_uuid, r.session_booter
FROM burn_ins b JOIN registrations r ON r.server_uuid = b.server_uuid
WHERE b.node_id = '' AND b.deadline IS NOT NULL AND r.session <> ''
UNION ALL SELECT s.run_id, 0, s.step, s.state, s.boot_key, r.session, r.server_uuid, r.session_booter
FROM step_runs s JOIN registrations r ON r.server_uuid = s.server_uuid
WHERE s.state IN `+store.OpenStepStates+` AND r.session <> ''`)

	setStatusQuery    = db.Define("booters/set", `UPDATE booters SET document = $2, addresses = $3, last_seen = $4 WHERE name = $1`)
	booterStatusQuery = db.Define("booters/get", `SELECT document FROM booters WHERE name = $1 AND document <> ''`)
)

// readFeed calls BooterFeed for the calling booter. It first waits in a queue that limits how many
// booters read the feed at once.
func (op Operations) readFeed(ctx context.Context, after int64) (api.BooterFeed, error) {
	if err := op.feedReads.AwaitTurn(ctx, op.by.KeyID); err != nil {
		return api.BooterFeed{}, err
	}
	defer op.feedReads.Release(op.by.KeyID)
	return op.BooterFeed(ctx, op.by, after)
}

// BooterFeed returns a consistent snapshot of what has changed for a booter after a position in the
// change feed. It returns everything, as for position 0, in two cases: if the position is beyond the end
// of the feed, which happens when the database was restored from a backup, and if the booter's networks
// have changed since that position.
func (s *Service) BooterFeed(ctx context.Context, by api.Caller, after int64) (api.BooterFeed, error) {
	var f api.BooterFeed
	err := s.Snapshot(ctx, "reading the booter feed", func(r *db.ReadTx) error {
		f = api.BooterFeed{}
		from := after
		if _, err := r.Get(db.ChangeHeadQuery, nil, &f.Seq); err != nil {
			return err
		}
		scope, err := findScope(r, by)
		if err != nil {
			return err
		}
		if from > f.Seq || from < scope.since {
			from = 0
		}
		found, err := store.FindBootRecords(r, recordsAfterQuery, from)
		if err != nil {
			return err
		}
		f.Records = apiRecords(found)
		if err := markForBooter(r, f.Records); err != nil {
			return err
		}
		// Replace the records on networks that this booter does not serve with stubs.
		scope.hideForeign(found, f.Records)
		if from == 0 || scope.policy.Seq > from {
			f.Policy = &scope.policy
		}

		// The images to prefetch, the burn-ins and the setups are always sent in full.
		if f.Prefetch, err = images.FindRolloutImages(r); err != nil {
			return err
		}
		if f.Tasks, err = scope.findTasks(); err != nil {
			return err
		}
		f.Installs, err = scope.findInstalls()
		return err
	})
	return f, err
}

// findTasks returns the burn-ins and steps of the new machines that are not foreign.
func (s booterScope) findTasks() ([]api.BusTask, error) {
	machines := map[string]scopedMachine{} // by the ID of the order
	all, err := db.Collect(s.from, busTasksQuery, nil, func(scan db.Scan) (b api.BusTask, err error) {
		var m scopedMachine
		err = scan(&b.ID, &b.Seconds, &b.Step.Name, &b.Step.State, &b.Step.BootKey, &b.Session, &m.uuid, &m.booter)
		machines[b.ID] = m
		return b, err
	})
	if err != nil {
		return nil, err
	}
	err = removeWhere(&all, func(b api.BusTask) (bool, error) {
		return s.isForeignWork(machines[b.ID].uuid, machines[b.ID].booter)
	})
	return all, err
}

// findInstalls returns the running setups of the machines that are not foreign. The list is never nil.
func (s booterScope) findInstalls() ([]api.Install, error) {
	announcers := map[string]string{} // by the machine's UUID
	all, err := db.Collect(s.from, runningInstallsQuery, nil, func(scan db.Scan) (i api.Install, err error) {
		var bundle, booter string
		var deadline *time.Time
		err = scan(&i.ServerUUID, &i.Attempt, &i.Session, &bundle, &deadline, &i.OperationID, &i.CloudImage.Name, &i.CloudImage.Digest, &booter)
		announcers[i.ServerUUID] = booter
		i.Taken = bundle == "taken" // the booter has fetched the machine's credentials
		if deadline != nil {
			i.Deadline = *deadline
		}
		return i, err
	})
	if err != nil {
		return nil, err
	}
	err = removeWhere(&all, func(i api.Install) (bool, error) { return s.isForeignWork(i.ServerUUID, announcers[i.ServerUUID]) })
	return append([]api.Install{}, all...), err
}

// ReportBooter stores a booter's latest status. The status itself is not audited and
// does not advance the change feed. A newly detected DHCP server and the end of a
// new machine's connection to the booter are audited.
func (op Operations) ReportBooter(ctx context.Context, b api.BooterStatus) error {
	b.ClockSkewSeconds = int64(api.ClockSkew(b.Time, op.Now()) / time.Second)
	b.Time = time.Time{}
	return op.Write(ctx, "saving a booter's status", op.Now(), op.by, func(t *store.Tx) error {
		// Accept the report even if the booter has used up its allowance of audit entries. That cannot
		// flood the log: notices are left out while the allowance is spent, and every other entry
		// ends a machine's connection whose start was counted against the allowance.
		t.AllowOverAuditBudget()
		// Record the machines' connections that the booter no longer lists as lost.
		if err := reconcileBusSessions(t, b); err != nil {
			return err
		}
		b := b                            // a copy, because the transaction may run again
		b.LastSeen, b.Networks = nil, nil // only the control plane sets these
		b.SessionCount = len(b.Sessions)
		b.Sessions = nil
		if err := explainRejectedSteps(t, &b); err != nil {
			return err
		}
		if err := auditOtherDHCPServers(t, b); err != nil {
			return err
		}
		document, err := json.Marshal(b)
		if err != nil {
			return err
		}
		if len(document) > maxStatusBytes {
			return api.Invalid("body", "a booter's status may take at most %d KiB, and this one takes %d",
				maxStatusBytes>>10, len(document)>>10)
		}
		return t.UpdateOne(setStatusQuery, b.Booter, string(document), strings.Join(b.Addresses(), " "), t.Now)
	})
}

// explainRejectedSteps replaces the errors that a booter of version 0.1.0 reports for images with
// steps. It drops the steps from the manifest, and can then only say that the digest is wrong.
func explainRejectedSteps(from db.Querier, b *api.BooterStatus) error {
	if b.Capability >= api.ImageNeedsCapability {
		return nil
	}
	for digest, text := range b.StagingErrors {
		image, _, err := store.FindImage(from, store.ImageByDigestQuery, digest)
		if err != nil {
			return err
		}
		if image.Build == nil || len(image.Build.Steps) == 0 {
			continue
		}
		advice := "this booter is too old to serve image " + image.Name + ", which has steps; upgrade muster-booter"
		b.StagingErrors[digest] = advice
		if i := slices.Index(b.Errors, text); i >= 0 {
			b.Errors[i] = advice
		}
	}
	return nil
}

// auditOtherDHCPServers audits each competing DHCP server that was absent from the booter's
// previous report.
func auditOtherDHCPServers(t *store.Tx, b api.BooterStatus) error {
	unwanted := b.ConflictingServers()
	if len(unwanted) == 0 {
		return nil
	}
	var prev api.BooterStatus
	var document string
	found, err := t.Get(booterStatusQuery, []any{b.Booter}, &document)
	if err != nil {
		return err
	}
	if found {
		if err := json.Unmarshal([]byte(document), &prev); err != nil {
			return err
		}
	}
	for _, server := range unwanted {
		isSameServer := func(known api.OtherDHCPServer) bool { return known.Address == server.Address }
		if slices.ContainsFunc(prev.ConflictingServers(), isSameServer) {
			continue
		}
		detail := db.Detail{"server": server.Address, "offered": server.Offered, "mac": server.MAC}
		if err := t.AuditNotice("second_dhcp_server", "booter/"+b.Booter, detail); err != nil {
			return err
		}
	}
	return nil
}

// Booters returns every booter that has reported and has not been removed.
func (s *Service) Booters(ctx context.Context) ([]api.BooterStatus, error) {
	return db.Load(ctx, s.Read, "listing booters", func(r *db.ReadTx) ([]api.BooterStatus, error) {
		return store.FindBooters(r)
	})
}

// Booters returns the status of every booter. Unlike Service.Booters, it includes those that have joined
// but never reported, because an operator needs to see that they hold a name and keys.
func (op Operations) Booters(ctx context.Context) ([]api.BooterStatus, error) {
	return db.Load(ctx, op.Read, "listing booters", func(r *db.ReadTx) ([]api.BooterStatus, error) {
		return store.FindBooterStatuses(r)
	})
}

// Feed returns the changes that a booter needs after the given change feed position. If there are
// none, it waits for a change for at most the given duration. It returns early if the server shuts
// down or the booter disconnects.
func (op Operations) Feed(ctx context.Context, booter string, after int64, wait time.Duration) (api.BooterFeed, error) {
	if after > 0 { // the booter has processed the feed up to this position
		op.Seen.RecordBooter(booter, after, op.Now())
	}
	waiting, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	f, err := op.readFeed(ctx, after)
	if err != nil {
		return f, err
	}
	if wait > 0 && f.Seq == after {
		if err := op.Wait(waiting, after); err != nil {
			return f, err
		}
		if ctx.Err() == nil {
			if f, err = op.readFeed(ctx, after); err != nil {
				return f, err
			}
		}
	}
	// The booter uses the checkpoint, a signed position in the audit log, to notice a restored
	// database. So include it even if a shutdown of the server has canceled ctx.
	f.Checkpoint, err = op.History.Checkpoint(context.WithoutCancel(ctx))
	return f, err
}

// maxStatusBytes limits the stored status of a booter, because every request for the fleet's status reads it.
const maxStatusBytes = 256 << 10
