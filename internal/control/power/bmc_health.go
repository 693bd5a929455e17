package power

import (
	"cmp"
	"context"
	"hash/fnv"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/bmc"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/sys/safego"
)

const (
	// HealthInterval is how often a BMC is asked for its machine's health, sensors and event log.
	HealthInterval = 5 * time.Minute
	// healthTimeout limits one health check, and is also how long the check reserves the BMC. It is
	// shorter than HealthInterval, so that two checks of one BMC never overlap.
	healthTimeout = 4 * time.Minute

	// A health check also reads the BIOS settings and firmware versions, but only once per
	// inventoryInterval, or after inventoryRetryInterval if the last reading was incomplete.
	inventoryInterval      = 6 * time.Hour
	inventoryRetryInterval = time.Hour

	// 10,000 BMCs need 34 checks a second. These limits apply to each replica. They allow each check to
	// take 15 seconds, and leave room for catching up after an outage.
	maxChecksPerTick = 100
	maxRunningChecks = 512
)

var (
	dueChecksQuery = db.Define("bmcs/due-checks", `
SELECT bmc_id, log_cursor, inventory_due_at FROM bmcs WHERE server_uuid <> '' AND check_due_at <= $1
AND leased_until <= $1 ORDER BY check_due_at LIMIT $2`)
	scheduleCheckQuery = db.Define("bmcs/schedule-check", `UPDATE bmcs SET check_due_at = $2 WHERE bmc_id = $1`)
	saveCheckQuery     = db.Define("bmcs/save-check",
		`UPDATE bmcs SET log_cursor = $2, inventory_due_at = $3 WHERE bmc_id = $1`)
	logCursorQuery = db.Define("bmcs/log-cursor", `SELECT log_cursor FROM bmcs WHERE bmc_id = $1`)
)

// A HealthCheck is a lease that reserves a BMC for one replica, which then reads the machine's health.
// The lease has Polling set, like one for reading the power state, so a power operation takes the BMC
// over without waiting for the check.
type HealthCheck struct {
	BMCLease
	logCursor      string
	inventoryDueAt time.Time
}

func findDueChecks(from db.Querier, now time.Time, limit int) ([]HealthCheck, error) {
	args := []any{now, limit}
	return db.Collect(from, dueChecksQuery, args, func(scan db.Scan) (HealthCheck, error) {
		c := HealthCheck{BMCLease: BMCLease{BMC: &store.BMC{}}}
		err := scan(&c.ID, &c.logCursor, &c.inventoryDueAt)
		return c, err
	})
}

// nextCheck returns when a BMC is due again after a health check that starts now. Each BMC has a fixed
// schedule of times that are HealthInterval apart, with an offset derived from its ID. The result is
// the first of these times after now plus healthTimeout. The offsets spread out the checks of BMCs
// that were added together, or were all overdue after an outage.
func nextCheck(bmcID string, now time.Time) time.Time {
	hash := fnv.New32a()
	hash.Write([]byte(bmcID))
	phase := time.Duration(hash.Sum32()) * time.Millisecond % HealthInterval
	return now.Add(healthTimeout - phase).Truncate(HealthInterval).Add(HealthInterval + phase)
}

// ClaimHealthChecks leases up to the given number of BMCs whose health check is due, and schedules
// each BMC's next check. If this replica crashes, the returned checks are skipped, and their leases
// expire.
func (s *Service) ClaimHealthChecks(ctx context.Context, now time.Time, limit int) (checks []HealthCheck, err error) {
	// First look for a single due check, to avoid a write transaction if there is none.
	var due []HealthCheck
	if err := s.Read(ctx, "looking for BMCs to check", func(r *db.ReadTx) (err error) {
		due, err = findDueChecks(r, now, min(limit, 1))
		return err
	}); err != nil {
		return nil, err
	}
	if len(due) == 0 {
		return nil, nil
	}
	err = s.Write(ctx, "claiming checks of BMCs", now, api.SystemCaller, func(t *store.Tx) (err error) {
		checks = nil
		if due, err = findDueChecks(t, t.Now, limit); err != nil {
			return err
		}
		for _, c := range due {
			found, err := store.FindBMCs(t, bmcByIDQuery, c.ID)
			if err != nil {
				return err
			}
			c.BMC = found[0]
			next := nextCheck(c.ID, t.Now)
			if c.Operation.IsPending() {
				next = t.Now.Add(powerPollInterval) // postpone the check until after the power operation
			} else if c.Controllable() {
				c.LeasedUntil = t.Now.Add(healthTimeout).Truncate(time.Microsecond)
				c.Polling = true
				if err := t.PutBMC(c.BMC); err != nil {
					return err
				}
				checks = append(checks, c)
			}
			if _, err := t.Exec(scheduleCheckQuery, c.ID, next); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return checks, nil
}

// checkDueBMCs starts the checks that are due. Each has its own goroutine, so one that hangs delays no other.
func (s *Service) checkDueBMCs(ctx context.Context) error {
	checks, err := s.ClaimHealthChecks(ctx, s.Now(), min(maxChecksPerTick, maxRunningChecks-int(s.runningChecks.Load())))
	for _, c := range checks {
		s.runningChecks.Add(1)
		s.Tasks.Spawn(func() {
			defer s.runningChecks.Add(-1)
			if err := s.runHealthCheck(ctx, c); err != nil && ctx.Err() == nil {
				s.Log.Warn("cannot save what a BMC reported; it is read again later", "machine", c.ServerUUID, "error", err)
			}
		})
	}
	return err
}

// runHealthCheck reads and saves a machine's health, and then gives up the check's lease.
func (s *Service) runHealthCheck(ctx context.Context, c HealthCheck) (err error) {
	defer func() {
		ctx, cancel := withTimeToSave(ctx)
		defer cancel()
		abandonErr := s.AbandonBMC(ctx, s.Now(), c.BMCLease)
		err = cmp.Or(err, abandonErr)
	}()
	// Do not call a BMC whose polls of the power state keep failing. Otherwise dead BMCs would use up
	// maxRunningChecks while their checks time out.
	if c.Failures > 1 {
		health := bmc.Unchecked(c.logCursor, c.Error)
		health.Findings = []condition.Finding{{
			Key: "access", Severity: api.SeverityWarning,
			Message: "muster cannot use its BMC to control its power or fence it: " + c.Error,
			Remedy:  "restore the access, or confirm the BMC again",
		}}
		return s.saveHealthCheck(ctx, c, health, nil)
	}
	calls, stop := context.WithCancel(ctx)
	defer stop()
	defer s.addPoll(c.ID, stop)() // lets a power operation cancel this check while it runs
	var health bmc.Health
	var found *bmc.Inventory
	if panicked := safego.Do(func() { health, found = s.readHealth(calls, c) }); panicked != nil {
		health = bmc.Unchecked(c.logCursor, panicked.Error())
	}
	if calls.Err() != nil {
		return nil // a power operation or a shutdown interrupted the check, so its failures are not the BMC's
	}
	return s.saveHealthCheck(ctx, c, health, found)
}

// readHealth connects to the BMC and reads its machine's health. The inventory is nil unless it was due.
func (s *Service) readHealth(ctx context.Context, c HealthCheck) (bmc.Health, *bmc.Inventory) {
	ctx, cancel := context.WithTimeout(ctx, healthTimeout)
	defer cancel()
	var controller bmc.Controller
	polledAt := c.ObservedAt
	// While this check has leased the BMC, the regular polls of the power state cannot run. So the
	// check polls the power state itself, between its other requests to the BMC.
	poll := func(ctx context.Context) {
		if controller != nil && s.Now().Sub(polledAt) >= powerPollInterval {
			polledAt = s.Now()
			s.pollDuringCheck(ctx, controller, c.BMCLease)
		}
	}
	controller, err := s.connectBMC(ctx, c.BMC, bmcUse{isPoll: true, beforeRead: poll})
	if err != nil {
		return bmc.Unchecked(c.logCursor, describeBMCError(err)), nil
	}
	defer controller.Close()
	health := controller.Health(ctx, c.logCursor)
	if s.Now().Before(c.inventoryDueAt) {
		return health, nil
	}
	found := controller.Inventory(ctx)
	return health, &found
}

// pollDuringCheck reads and saves the power state. It ignores a failure, because the next regular poll will
// record that if it persists.
func (s *Service) pollDuringCheck(ctx context.Context, controller bmc.Controller, l BMCLease) {
	ctx, cancel := context.WithTimeout(ctx, lastReadingTimeout)
	defer cancel()
	if seen, err := s.observePower(ctx, controller); err == nil {
		_ = s.updateLeased(ctx, s.Now(), l, func(_ *store.Tx, b *store.BMC, _ bool) error {
			b.State, b.ObservedAt = seen.State, seen.At
			return nil
		})
	}
}

// saveHealthCheck stores the result of a health check. foundSettings holds the BIOS settings and
// firmware versions, or is nil if they were not read. If nothing has changed, saveHealthCheck starts no
// write transaction.
func (s *Service) saveHealthCheck(ctx context.Context, c HealthCheck, health bmc.Health, foundSettings *bmc.Inventory) error {
	now := s.Now()
	if foundSettings == nil && health.LogCursor == c.logCursor {
		var differ bool
		if err := s.Read(ctx, "reading a machine's conditions", func(r *db.ReadTx) (err error) {
			differ, err = store.ConditionsDiffer(r, c.ServerUUID, health.Report, now)
			return err
		}); err != nil {
			return err
		}
		if !differ {
			return nil
		}
	}
	return s.Write(ctx, "saving a machine's health", now, api.SystemCaller, func(t *store.Tx) error {
		b, err := store.FindBMC(t, c.ServerUUID)
		if err != nil {
			return err
		}
		if !b.Controllable() || b.ID != c.ID {
			return nil // the BMC was removed or replaced during the check
		}
		inventoryDue := c.inventoryDueAt
		if foundSettings != nil {
			inventoryDue = now.Add(inventoryInterval)
			if foundSettings.Settings == nil || foundSettings.Firmware == nil {
				inventoryDue = now.Add(inventoryRetryInterval)
			}
			if err := t.SaveBMCInventory(c.ServerUUID, foundSettings.Settings, foundSettings.Firmware); err != nil {
				return err
			}
		}
		if _, err := t.Exec(saveCheckQuery, c.ID, health.LogCursor, inventoryDue); err != nil {
			return err
		}
		return t.ReportConditions(c.ServerUUID, health.Report)
	})
}
