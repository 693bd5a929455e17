package recovery

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/images"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/clock"
	"muster.internal/internal/domain/lifecycle"
)

// This file corrects, in one place, the times that a clock stored while it was ahead, so that no reader
// has to allow for them. A test fails for a column of times that it does not consider.

// actionRewindTimes is the audit action for that correction.
const actionRewindTimes = "rewind_times"

// A rewindRule corrects one column. In its query, $1 is the new time and $2 the latest plausible one.
type rewindRule struct {
	column  string        // as TABLE.COLUMN
	longest time.Duration // how far ahead of the clock the time can rightly be
	forget  bool          // the new time is 0, and not the latest that it can rightly be
	query   *db.Query
	shift   *db.Query // if set, it runs first, and moves the times back by $1
}

// newRewindRule returns the rule for a column, which also makes the assignments in more.
func newRewindRule(column, more string) rewindRule {
	table, name, _ := strings.Cut(column, ".")
	text := fmt.Sprintf(`UPDATE %s SET %s = $1%s WHERE %[2]s > $2`, table, name, more)
	return rewindRule{column: column, query: db.Define("rewind/"+column, text)}
}

// restarted returns the rules for times that become the present: waits begin again, and schedules are due.
func restarted(columns string) (rules []rewindRule) {
	for column := range strings.FieldsSeq(columns) {
		rules = append(rules, newRewindRule(column, ""))
	}
	return rules
}

// forgotten returns the rules for times that prove something, and so must not become recent.
func forgotten(columns string) []rewindRule {
	rules := restarted(columns)
	for i := range rules {
		rules[i].forget = true
	}
	return rules
}

// deadline returns the rule for a time that is at most longest ahead when it is stored.
func deadline(column string, longest time.Duration) rewindRule {
	rule := newRewindRule(column, "")
	rule.longest = longest
	return rule
}

// lifetime returns the rule for the start of something that ends at another column. Both move back by the
// clock's lead, so that what had ended by the wrong clock stays ended. What is still ahead then starts now.
func lifetime(start, end string) rewindRule {
	table, name, _ := strings.Cut(start, ".")
	rule := newRewindRule(start, fmt.Sprintf(`, %s = %[1]s - (%s - $1)`, end, name))
	rule.shift = db.Define("rewind/shift/"+start, fmt.Sprintf(`UPDATE %s SET %s = %[2]s - $1, %s = %[3]s - $1 WHERE %[2]s > $2`, table, name, end))
	return rule
}

var rewindRules = slices.Concat(
	// A forced reboot of unknown age must expire, and not become recent like the other commands.
	[]rewindRule{{column: "node_commands.requested_at", forget: true, query: db.Define("rewind/forced-reboots", `
UPDATE node_commands SET requested_at = $1 WHERE kind = 'reboot' AND requested_at > $2`)}},
	restarted(`api_keys.last_used idempotency_keys.created_at enrollment_tokens.used_at
		boot_records.probe_since boot_records.last_seen booters.last_seen boot_traces.at
		registrations.last_seen registrations.approved_at registrations.refreshed_at machines.last_seen tombstones.at
		nodes.created_at nodes.last_seen nodes.fence_since nodes.disconnected_since disks.missing_since disk_health.checked_at
		conditions.since conditions.observed_at conditions.phase_since condition_checks.checked_at claims.since
		bmcs.due_at bmc_refusals.refused_at node_links.restarted_at bmcs.check_due_at bmcs.inventory_due_at
		node_commands.requested_at node_commands.delivered_at node_reports.reported_at node_mirrors.reported_at
		grants.changed_at budget.patch_due_from`),
	forgotten(`bmcs.observed_at node_links.polled_at node_links.broken_at node_links.probed_at
		nodes.restarted_at budget.patched_at budget.patch_obstacle_at`),
	[]rewindRule{
		lifetime("tokens.created_at", "expires_at"),
		lifetime("api_keys.created_at", "expires_at"),
		lifetime("enrollment_tokens.created_at", "expires_at"),
		lifetime("windows.opened_at", "closes_at"),
		lifetime("api_keys.rotated_at", "old_until"),
		deadline("blob_leases.expires_at", images.BlobGrace),
		deadline("boot_records.rescue_until", lifecycle.MaxRescue),
		deadline("registrations.code_expires", lifecycle.CodeDeadline),
		deadline("registrations.setup_deadline", api.SetupDeadline),
		deadline("bmcs.leased_until", time.Minute),
		deadline("grants.recheck_until", time.Hour),
		{column: "claims.expires_at", query: db.Define("rewind/claims.expires_at", `
UPDATE claims SET expires_at = $1 + lease_seconds * 1000000 WHERE expires_at > $2 + lease_seconds * 1000000`)},
	},
)

// apply corrects the times of a clock that was ahead by lead, and returns the number of corrections.
func (rule rewindRule) apply(t *store.Tx, lead time.Duration) (shifted int64, err error) {
	latest := t.Now.Add(rule.longest)
	plausible := db.Micros(clock.Horizon(t.Now, rule.longest))
	if rule.shift != nil && lead > 0 {
		if shifted, err = t.Exec(rule.shift, lead.Microseconds(), plausible); err != nil {
			return 0, err
		}
	}
	corrected := db.Micros(latest)
	if rule.forget {
		corrected = 0
	}
	n, err := t.Exec(rule.query, corrected, plausible)
	return shifted + n, err
}

// RewindTimes corrects the tables and the target blueprint, if the clock's record still asks for that.
func (s *Service) RewindTimes(ctx context.Context, now time.Time) error {
	rewound := false
	err := s.Write(ctx, "correcting times from the future", now, api.SystemCaller, func(t *store.Tx) error {
		rewound = false
		r, err := store.FindClockRecord(t)
		if err != nil {
			return err
		}
		if !r.MustRewind || r.DoubtAt(t.Now).Exists() {
			return nil
		}
		var total int64
		for _, rule := range rewindRules {
			n, err := rule.apply(t, r.Lead(t.Now))
			if err != nil {
				return err
			}
			total += n
		}
		if err := t.RewindErasures(); err != nil {
			return err
		}
		if err := t.RewindBurnIns(r.Lead(t.Now)); err != nil {
			return err
		}
		if err := s.planning.RewindTarget(t); err != nil {
			return err
		}
		if _, err := t.Audit(actionRewindTimes, "store", db.Detail{"times": total}); err != nil {
			return err
		}
		r.MustRewind, r.AheadUntil = false, time.Time{}
		rewound = true
		return t.PutClockRecord(r)
	})
	if err != nil {
		return err
	}
	if rewound { // the credentials are now dated by this clock
		s.SetPassedTime(time.Time{})
	}
	return nil
}
