package machines_test

import (
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/power"
	"muster.internal/internal/sim/redfish"
	"muster.internal/internal/testbed"
)

var (
	// bmcConditionsQuery lists a machine's conditions from its BMC, and then what the last check left out.
	bmcConditionsQuery = db.Define("test/bmc-conditions", `
SELECT severity || ' ' || condition_key FROM conditions WHERE server_uuid = $1 AND source = 'bmc' AND phase <> 'gone'
UNION ALL SELECT '~' || unchecked FROM condition_checks WHERE server_uuid = $1 AND source = 'bmc'`)
	failuresQuery    = db.Define("test/failures", `SELECT CAST(failures AS text) FROM bmcs WHERE server_uuid = $1`)
	bmcFirmwareQuery = db.Define("test/bmc-firmware", `
SELECT s.document || m.own FROM machine_settings m JOIN setting_sets s ON s.set_id = m.set_id
WHERE m.server_uuid = $1 AND m.kind = 'bmc_firmware'`)
	busyBMCQuery = db.Define("test/busy-bmc", `
SELECT 1 FROM bmcs WHERE pending OR due_at <= $1 OR check_due_at <= $1 OR leased_until > $1 LIMIT 1`)
)

func (r *rack) query(q *db.Query) string {
	rows, err := db.Load(r.Context(), r.Control.Core.Snapshot, "testing", func(tx *db.ReadTx) ([]string, error) {
		return db.Select[string](tx, q, r.uuid)
	})
	r.OK(err)
	slices.Sort(rows)
	return strings.Join(rows, "; ")
}

// waitForCheck waits until the result of bmcConditionsQuery matches want.
func (r *rack) waitForCheck(want string) {
	r.Helper()
	pattern := regexp.MustCompile("^" + want + "$")
	testbed.WaitForSuccess(r, "a check with "+want, func() error {
		if got := r.query(bmcConditionsQuery); !pattern.MatchString(got) {
			return fmt.Errorf("got %s", got)
		}
		return nil
	})
}

// waitUntilIdle waits until no operation, poll or check of any BMC is due or running.
func (r *rack) waitUntilIdle() {
	r.Helper()
	testbed.WaitFor(r, "the calls to the BMC to end", func() bool {
		busy, err := db.Load(r.Context(), r.Control.Core.Snapshot, "testing", func(tx *db.ReadTx) (bool, error) {
			return tx.Get(busyBMCQuery, []any{db.Micros(r.Clock())}, new(int))
		})
		r.OK(err)
		return !busy
	})
}

func TestHealthBecomesConditions(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		r := newRack(p, 1, redfish.Traits{})
		next := func(want string) {
			p.Helper()
			r.Advance(2 * power.HealthInterval)
			r.waitForCheck(want)
		}
		p.OK(r.confirm())
		r.waitForCheck("~")
		if got := r.query(bmcFirmwareQuery); !strings.Contains(got, `"BMC":"1.00"`) {
			p.Errorf("firmware: %s", got)
		}
		r.hot.Store(true)
		r.bmc.Log("Critical", "Uncorrectable ECC error in DIMM A1")
		const all = `critical health/system; critical log/memory/\w+; critical sensor/1/CPU1-Temp; `
		next(all + "~")

		// A BMC that cannot be read ends no condition.
		r.bmc.SetFaults(redfish.Faults{Intercept: func(*http.Request) *redfish.Answer {
			return &redfish.Answer{Status: 403}
		}})
		r.hot.Store(false)
		next(all + "~.*lacks a privilege.*")
		r.bmc.SetFaults(redfish.Faults{})
		next(`critical log/memory/\w+; ~`)
	})
}

func TestUnreachableBMCIsUnchecked(t *testing.T) {
	t.Parallel()
	r := newCheckedRack(NewServer(t, ""), redfish.Traits{})
	r.stop()
	r.Server.Advance(2 * power.HealthInterval)
	r.waitForCheck("~.*does not answer.*")
}

func TestUnusableBMCIsAWarning(t *testing.T) {
	t.Parallel()
	r := newCheckedRack(NewServer(t, ""), redfish.Traits{})
	r.bmc.SetIdentity("", "BOARD77")
	for _, failures := range []string{"1", "2"} {
		r.Advance(time.Minute)
		testbed.WaitFor(r, "a failed poll", func() bool { return r.query(failuresQuery) == failures })
	}
	r.Advance(2 * power.HealthInterval)
	r.waitForCheck("warning access; ~.*BOARD77.*")
	testbed.WaitFor(r, "the warning in the status", func() bool { return strings.Contains(ToJSON(r.Server, r.FleetStatus()), "cannot use its BMC") })
	r.bmc.SetIdentity(r.uuid, "")
	r.OK(r.confirm())
	r.waitForCheck("~")
}

func TestCheckAndPollTakeTurns(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		poweredNode(t, s, 1)
		now := StartTime.Add(time.Minute)
		claim := func() []power.HealthCheck {
			return Must[[]power.HealthCheck](t)(s.Power.ClaimHealthChecks(t.Context(), now, 1))
		}
		poll := LeaseBMCs(t, s, now, 1)[0]
		if len(claim()) != 0 {
			t.Fatal("a check began during a poll")
		}
		MustSucceed(t, s.Power.AbandonBMC(t.Context(), now, poll))
		check := claim()[0]
		LeaseBMCs(t, s, now, 0)
		MustSucceed(t, s.Power.AbandonBMC(t.Context(), now, check.BMCLease))
		LeaseBMCs(t, s, now, 1)
	})
}

func TestLongCheckReadsThePower(t *testing.T) {
	t.Parallel()
	r := newRack(NewServer(t, ""), 1, redfish.Traits{})
	r.bmc.SetFaults(redfish.Faults{Intercept: func(req *http.Request) *redfish.Answer {
		if strings.HasSuffix(req.URL.Path, "/Thermal") {
			r.power.PowerOff()
			r.Server.Advance(2 * time.Minute)
		} else if strings.HasSuffix(req.URL.Path, "/Storage") {
			if m, _ := r.Admin.MachinePower(req.Context(), r.uuid); m.State != api.PowerOff {
				t.Errorf("during the check, the power is %s", m.State)
			}
		}
		return nil
	}})
	r.OK(r.confirm())
	r.waitForCheck("~")
}

func TestHealthChecksAreExclusiveAndSpreadOut(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		const n = 12
		var uuid string
		for i := range n {
			uuid, _ = poweredNode(t, s, i+1)
		}
		claim := func(now time.Time, limit int) []power.HealthCheck {
			return Must[[]power.HealthCheck](t)(s.Power.ClaimHealthChecks(t.Context(), now, limit))
		}
		MustSucceed(t, requestPower(t, s, api.PowerRequest{Machines: []string{uuid}, Action: api.PowerActionIdentifyOn}))
		first, rest := len(claim(StartTime, 5)), len(claim(StartTime, n))
		if first > 5 || first+rest != n-1 || len(claim(StartTime.Add(4*time.Minute), n)) != 0 {
			t.Fatalf("want each BMC without an operation once, got %d and %d", first, rest)
		}
		last, ticks := map[string]time.Time{}, 0
		for now := StartTime; now.Before(StartTime.Add(20 * time.Minute)); now = now.Add(5 * time.Second) {
			checks := claim(now, n)
			for _, c := range checks {
				if before, ok := last[c.ID]; ok && now.Sub(before) != power.HealthInterval {
					t.Errorf("two checks were %v apart", now.Sub(before))
				}
				last[c.ID] = now
			}
			if len(checks) > 0 && !now.Before(StartTime.Add(15*time.Minute)) {
				ticks++
			}
		}
		if len(last) != n-1 || ticks < 5 {
			t.Errorf("%d BMCs were checked, at %d times of one interval", len(last), ticks)
		}
	})
}
