package expiry

import (
	"cmp"
	"context"
	"errors"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/burnin"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/delivery"
	"muster.internal/internal/control/erasure"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/nodes"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/domain/work"
)

// Tick expires overdue setups, approval codes, keys, rescue boots, service tag probes and
// enrollment windows. It also ends the boot bus sessions of booters that have stopped
// reporting.
func (s *Service) Tick(ctx context.Context) error {
	s.ticking.Lock()
	defer s.ticking.Unlock()
	s.LogClockStep()
	now := s.Now() // read once, so a clock jump cannot reorder expirations
	done, err := s.Expire(ctx, now)
	if done != (Expired{}) {
		s.Log.Info("expired overdue state", "setups", done.Setups, "approval_codes", done.Codes, "keys", done.Keys, "rescues", done.Rescues, "probes", done.Probes, "windows", done.Windows, "claims", done.Claims,
			"erasures", done.Erasures, "burn_ins", done.BurnIns, "reboots", done.Reboots,
			"nodes", done.Nodes, "conflicts", done.Conflicts, "unapproved", done.Unapproved, "nics", done.NICs,
			"purged_tokens", done.PurgedTokens, "purged_windows", done.PurgedWindows, "purged_claims", done.PurgedClaims)
	}
	excused := s.Presence.Lag.Periods(now).SilenceDeadline(now.Add(-netboot.BooterSilence), netboot.BooterSilence).After(now)
	if err == nil && !excused && now.Sub(s.History.ServingSince()) >= netboot.BooterSilence { // booters have had time to report
		lost := 0
		if lost, err = s.registration.EndSilentSessions(ctx, now); lost > 0 {
			s.Log.Warn("marked machines as disconnected from the boot bus because their booters stopped reporting", "machines", lost)
		}
	}
	return errors.Join(err, s.delivery.EmitFlapSummaries(ctx))
}

// Expired counts the items that one expiry pass ended.
type Expired struct {
	Setups, Codes, Keys, Rescues, Probes, Windows, Nodes int
	Conflicts, Unapproved, NICs, Claims, Erasures        int
	BurnIns, Reboots                                     int
	// Ended records that were deleted after their retention period.
	PurgedTokens, PurgedWindows, PurgedClaims int
}

var (
	overdueSetupsQuery  = db.Define("expiry/setups", `SELECT server_uuid FROM registrations WHERE state = 'setting_up' AND (setup_deadline IS NULL OR setup_deadline <= $1) ORDER BY server_uuid`)
	overdueCodesQuery   = db.Define("expiry/codes", `SELECT server_uuid FROM registrations WHERE code_expires IS NOT NULL AND code_expires <= $1 ORDER BY server_uuid`)
	OverdueKeysQuery    = db.Define("expiry/keys", `SELECT server_uuid FROM registrations WHERE state = 'approved' AND credential = 'undelivered' AND (approved_at IS NULL OR approved_at <= $1) ORDER BY server_uuid`)
	overdueRescuesQuery = db.Define("expiry/rescues", `SELECT mac FROM boot_records WHERE rescue_until IS NOT NULL AND rescue_until <= $1 ORDER BY mac`)
	overdueProbesQuery  = db.Define("expiry/probes", `SELECT mac FROM boot_records WHERE probe_since IS NOT NULL AND probe_since <= $1 ORDER BY mac`)
)

// An expiryRule calls one for each key that q finds to be overdue at until, and counts those that it ends.
type expiryRule struct {
	q     *db.Query
	until time.Time
	count *int
	one   func(t *store.Tx, key string) (bool, error)
}

// Expire ends everything whose deadline has passed. Each item gets its own transaction,
// so that one failure does not block the others.
func (s *Service) Expire(ctx context.Context, now time.Time) (Expired, error) {
	var done Expired
	mayDelete, first := s.MayExpire(ctx)
	// These end a state that must not last, whatever the clock says.
	rules := []expiryRule{
		{overdueSetupsQuery, now, &done.Setups, registration.ExpireSetup},
		{erasure.OverdueErasuresQuery, now, &done.Erasures, erasure.ExpireErasure},
		{burnin.OverdueQuery, now, &done.BurnIns, burnin.Expire},
		{delivery.OldForcedRebootsQuery, now.Add(-work.ForcedRebootDeadline), &done.Reboots, delivery.ExpireForcedReboot},
		{delivery.AbandonedRebootsQuery, now.Add(-work.ForcedRebootDeadline), &done.Reboots, delivery.ExpireAbandonedReboot},
		{overdueRescuesQuery, now, &done.Rescues, netboot.ExpireRescue},
		{registration.ExpiredWindowsQuery, now, &done.Windows, registration.ExpireWindow},
		{overdueProbesQuery, now.Add(-lifecycle.ProbeDeadline), &done.Probes, netboot.ExpireProbe},
	}
	if mayDelete {
		rules = append(rules, []expiryRule{
			{overdueCodesQuery, now, &done.Codes, registration.ExpireApprovalCode},
			{OverdueKeysQuery, now.Add(-lifecycle.CodeDeadline), &done.Keys, registration.ExpireUndeliveredKey},
			{registration.OldTokensQuery, now.Add(-store.EndedRetention), &done.PurgedTokens, registration.PurgeToken},
			{registration.OldWindowsQuery, now.Add(-store.EndedRetention), &done.PurgedWindows, registration.PurgeWindow},
			{nodes.OldClaimsQuery, now.Add(-store.EndedRetention), &done.PurgedClaims, nodes.PurgeClaim},
			{registration.ExpiredConflictsQuery, now.Add(-lifecycle.ConflictDeadline), &done.Conflicts, registration.ExpireConflict},
			{registration.ExpiredRegistrationsQuery, now.Add(-lifecycle.UnapprovedDeadline), &done.Unapproved, registration.ExpireUnapproved},
		}...)
	}
	for _, w := range rules {
		keys, err := db.Load(ctx, s.Read, "finding overdue items", func(r *db.ReadTx) ([]string, error) {
			return db.Select[string](r, w.q, w.until)
		})
		for _, key := range keys {
			ended := false
			e := s.Write(ctx, "expiring an overdue item", now, api.SystemCaller, func(t *store.Tx) (err error) {
				ended, err = w.one(t, key)
				return err
			})
			if e != nil && !api.IsCode(e, api.CodeConflict) {
				err = e
			} else if ended {
				*w.count++
			}
		}
		if err != nil && first == nil {
			first = err
		}
	}
	nodes, err := s.nodes.AdvanceNodes(ctx, now)
	if done.Nodes = nodes; err != nil && first == nil {
		first = err
	}
	if mayDelete {
		done.NICs, err = s.netboot.ExpireUnannouncedNICs(ctx, now)
		first = cmp.Or(first, err)
	}
	claims, err := s.nodes.ExpireClaims(ctx, now)
	if done.Claims = claims; err != nil && first == nil {
		first = err
	}
	return done, first
}
