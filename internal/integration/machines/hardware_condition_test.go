package machines_test

import (
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/inventory"
)

// wantConditions compares the sources and severities of a machine's conditions.
func wantConditions(t *testing.T, s *Fixture, uuid, want string) api.MachineConditions {
	t.Helper()
	m := Must[api.MachineConditions](t)(s.At(StartTime, Ada).MachineConditions(t.Context(), uuid))
	var got []string
	for _, c := range m.Conditions {
		if got = append(got, string(c.Source), string(c.Severity)); c.Acknowledged != nil {
			got = append(got, "acknowledged")
		}
	}
	if strings.Join(got, " ") != want {
		t.Errorf("conditions: %+v, want %q", m.Conditions, want)
	}
	return m
}

func reportCritical(t *testing.T, s *Fixture, uuid string, source api.ConditionSource) {
	t.Helper()
	r := condition.Report{Source: source,
		Findings: []condition.Finding{{Key: "fault", Severity: api.SeverityCritical, Message: "broken"}}}
	MustSucceed(t, s.Write(t.Context(), "reporting", StartTime, api.SystemCaller, func(t *store.Tx) error {
		return t.ReportConditions(uuid, r)
	}))
}

func acknowledge(t *testing.T, s *Fixture, uuid string, names ...string) error {
	ctx := api.WithReason(t.Context(), "ticket 7")
	return ErrorOf(s.At(StartTime, Ada).AcknowledgeConditions(ctx, uuid, api.AcknowledgeRequest{Conditions: names}))
}

func listConditions(t *testing.T, s *Fixture, f api.ConditionFilter) []api.MachineCondition {
	return Must[[]api.MachineCondition](t)(api.All(t.Context(), s.Hardware.Conditions, f))
}

func TestMemoryErrorReachesThePlanner(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g, uuid := t.Context(), NewDiskFixture(t, s), MachineNo(1).UUID
		report := func(boot string, counters ...api.MemoryCounter) {
			h := HardwareWith(MachineNo(1), PoolDisks(MachineNo(1))...)
			h.MemoryErrors = &api.MemoryErrors{BootID: boot, Controllers: 1, Counters: counters}
			MustSucceed(t, s.At(StartTime, api.Caller{NodeID: g.Nodes[0]}).LinkHardware(ctx, h))
		}
		Must[api.ModuleVersion](t)(s.At(StartTime, Ada).AddModule(ctx, api.AddModuleRequest{Module: MotdModule("hello")}))
		reader, version := s.Planning.NewFleetReader(), int64(0)
		wantFaulty := func(want int) {
			t.Helper()
			state, err := reader.Read(ctx, StartTime)
			got := 0
			for _, n := range state.Nodes {
				if !n.FaultySince.IsZero() {
					got++
				}
			}
			if err != nil || got != want || state.Version == version {
				t.Errorf("%d faulty nodes, want %d; version %d after %d; %v", got, want, state.Version, version, err)
			}
			version = state.Version
		}
		report("a")
		wantFaulty(0)
		inventories := len(Must[[]api.Collection](t)(s.Hardware.NodeInventories(ctx, uuid)))

		bad := api.MemoryCounter{Location: "mc0/dimm1", Label: "A2", Uncorrected: 1}
		report("a", bad)
		wantFaulty(1)
		before := DumpDB(t, s.ReadPool())
		if report("a", bad); DumpDB(t, s.ReadPool()) != before {
			t.Error("a repeated report changed the database")
		}
		report("b")
		m := wantConditions(t, s, uuid, "memory critical")

		WantCode(t, acknowledge(t, s, uuid, m.Conditions[0].Name(), "memory/other"), api.CodeNotFound)
		wantConditions(t, s, uuid, "memory critical")
		for range 2 {
			MustSucceed(t, acknowledge(t, s, uuid, m.Unacknowledged()...))
		}
		wantConditions(t, s, uuid, "")
		wantFaulty(0)
		for _, action := range []api.Event{"raised", "acknowledged"} {
			if n := CountAuditEntries(t, s, store.ConditionSubject(uuid), action); n != 1 {
				t.Errorf("%d entries of %s", n, action)
			}
		}
		if n := len(Must[[]api.Collection](t)(s.Hardware.NodeInventories(ctx, uuid))); n != inventories {
			t.Errorf("memory errors added %d inventories", n-inventories)
		}
		for age, want := range map[time.Duration]string{time.Hour: "", condition.CheckTTL: "its last report is too old"} {
			m := Must[api.MachineConditions](t)(s.At(StartTime.Add(age), Ada).MachineConditions(ctx, uuid))
			if c := m.Checks[1]; c.Source != api.SourceMemory || c.Unchecked != want {
				t.Errorf("after %v: %+v", age, c)
			}
		}
		CheckStore(t, s)
	})
}

func TestConditionsFollowDisksAndThePool(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g, uuid, disk := t.Context(), NewDiskFixture(t, s), MachineNo(1).UUID, DiskInSlot("sdx", "X1")
		reportPool := func(second inventory.MemberState, busy string) {
			members := []inventory.PoolMember{{Name: "a", State: inventory.MemberOnline}, {Name: "b", State: second}}
			ReportProfile(t, s, g.Nodes[0], inventory.Profile{
				Pool: &inventory.Pool{Busy: busy,
					Groups: []inventory.PoolGroup{{Type: "mirror", FaultTolerance: 1, Members: members}}},
			})
		}
		g.ReportDisks(0, disk)
		id := Must[api.AdoptedDisk](t)(g.Adopt(0, "X1")).ID
		reportVerdict(g, api.DiskVerdict{Condition: api.DiskFailing, Reason: "worn"}, disk)
		MustSucceed(t, acknowledge(t, s, uuid, wantConditions(t, s, uuid, "disk warning").Unacknowledged()...))
		wantConditions(t, s, uuid, "disk warning acknowledged")
		g.ReportDisks(0)
		reportPool(inventory.MemberAbsent, "")
		wantConditions(t, s, uuid, "disk critical disk warning")

		// No report follows the expunge.
		Must[api.NodeDisk](t)(s.At(g.Now, Ada).ExpungeDisk(ctx, id, api.ExpungeRequest{Confirm: "X1", Reason: "lost"}))
		wantConditions(t, s, uuid, "disk critical")
		reportPool(inventory.MemberOnline, "resilver")
		wantConditions(t, s, uuid, "disk critical")
		reportPool(inventory.MemberOnline, "")
		wantConditions(t, s, uuid, "")
	})
}

func TestConditionsStayWithTheHardware(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, g, uuid := t.Context(), NewDiskFixture(t, s), MachineNo(1).UUID
		ConfirmBMC(t, s, uuid)
		for _, source := range []api.ConditionSource{api.SourceBMC, api.SourceBurnIn, api.SourceDisk} {
			reportCritical(t, s, uuid, source)
		}
		MustSucceed(t, acknowledge(t, s, uuid, "burn-in/fault"))
		listed := listConditions(t, s, api.ConditionFilter{Source: api.SourceBurnIn})
		if len(listed) != 1 || listed[0].NodeID != g.Nodes[0] || listed[0].Acknowledged.Reason != "ticket 7" {
			t.Errorf("listed: %+v", listed)
		}
		MustSucceed(t, s.At(StartTime, Ada).RemoveBMC(ctx, uuid))
		wantConditions(t, s, uuid, "disk critical burn-in critical acknowledged")

		Must[api.NodeDetail](t)(s.Nodes.SaveExpunge(ctx, StartTime, Ada, g.Nodes[0],
			api.ExpungeRequest{Confirm: uuid, Reason: "broken"}))
		wantConditions(t, s, uuid, "burn-in critical")
		if listed := listConditions(t, s, api.ConditionFilter{}); len(listed) > 0 {
			t.Errorf("an expunged machine is listed: %+v", listed)
		}
	})
}

func TestConditionsOfAMachineThatIsNoNode(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx, b := t.Context(), MachineNo(1)
		SetUpSite(t, s)
		reportCritical(t, s, b.UUID, api.SourceBurnIn) // before it has a registration
		AnnounceAndSurvey(t, s, b, StartTime)
		wantConditions(t, s, b.UUID, "")
		reportCritical(t, s, b.UUID, api.SourceBurnIn)
		if listed := listConditions(t, s, api.ConditionFilter{}); len(listed) != 1 || listed[0].Machine != b.Serial {
			t.Errorf("listed: %+v", listed)
		}
		totals := Must[api.FleetStatus](t)(s.At(StartTime, Ada).FleetStatus(ctx, api.StatusFilter{})).AttentionTotals
		if totals["hardware_warning"] != 1 || totals["hardware_critical"] != 0 {
			t.Errorf("attention: %v", totals)
		}
		MustSucceed(t, s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, b.Serial))
		var rows int
		const count = "SELECT (SELECT count(*) FROM conditions) + (SELECT count(*) FROM condition_checks)"
		MustSucceed(t, s.ReadPool().QueryRow(count).Scan(&rows))
		if rows != 0 {
			t.Errorf("%d rows outlive the registration", rows)
		}
	})
}

func TestFlappingConditionIsDamped(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		NewDiskFixture(t, s)
		uuid, now := MachineNo(1).UUID, StartTime
		report := func(findings ...condition.Finding) {
			now = now.Add(5 * time.Minute)
			MustSucceed(t, s.Write(t.Context(), "reporting", now, api.SystemCaller, func(t *store.Tx) error {
				return t.ReportConditions(uuid, condition.Report{Source: api.SourceBMC, Findings: findings})
			}))
		}
		wantListed := func(want int) {
			t.Helper()
			faulty := Must[api.BudgetStatus](t)(s.Planning.Budget(t.Context())).Faulty
			if listed := listConditions(t, s, api.ConditionFilter{}); len(listed) != want || len(faulty) != want {
				t.Errorf("listed: %+v; faulty: %+v; want %d", listed, faulty, want)
			}
		}
		hot := condition.Finding{Key: "sensor/a", Severity: api.SeverityCritical}
		for _, held := range []int{0, 0, 1} {
			report(hot)
			wantListed(1)
			report()
			wantListed(held)
			for _, c := range listConditions(t, s, api.ConditionFilter{}) {
				if !c.Held {
					t.Errorf("not marked as held: %+v", c)
				}
			}
		}
		MustSucceed(t, acknowledge(t, s, uuid, "bmc/sensor/a"))
		for range 20 {
			report(hot)
			report()
		}
		wantConditions(t, s, uuid, "bmc critical acknowledged")
		for range 3 {
			report()
		}
		wantListed(0)
		for _, action := range []api.Event{"raised", "cleared"} {
			if n := CountAuditEntries(t, s, store.ConditionSubject(uuid), action); n != 3 {
				t.Errorf("%d entries of %s", n, action)
			}
		}
	})
}
