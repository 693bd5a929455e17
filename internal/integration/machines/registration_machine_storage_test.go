package machines_test

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

func paddedSysinfo(b Machine, n int) []byte {
	return bytes.Replace(b.Sysinfo(), []byte("{"), []byte(`{"Padding":"`+strings.Repeat("x", n)+`",`), 1)
}

func queryInt(t *testing.T, s *Fixture, text string) (n int64) {
	t.Helper()
	if err := s.ReadPool().QueryRow(text).Scan(&n); err != nil {
		t.Fatal(err)
	}
	return n
}

func TestUnapprovedStorageIsBounded(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		register := func(n int, source string, padding int) error {
			q := MachineNo(n).RegisterRequest()
			q.Sysinfo = paddedSysinfo(MachineNo(n), padding)
			_, err := s.Registration.SaveRegistration(t.Context(), StartTime, api.Caller{Source: source}, q)
			return err
		}
		for n := range 4 {
			if err := register(n, fmt.Sprint("2001:db8::", n+1), 1_000_000); err != nil {
				t.Fatal(err)
			}
		}
		WantCode(t, register(4, "2001:db8::9", 1_000_000), api.CodeTooMany)
		if err := register(5, "2001:db8::9", 0); err != nil {
			t.Errorf("an ordinary machine beside the padded ones: %v", err)
		}
		WantCode(t, register(5, "2001:db8::9", 1_000_000), api.CodeTooMany) // it cannot grow later
		if err := register(6, "192.0.2.1", 1_000_000); err != nil {
			t.Errorf("another source: %v", err)
		}
		if err := s.At(StartTime, Ada).DeleteRegistration(t.Context(), MachineNo(0).UUID, MachineNo(0).UUID); err != nil {
			t.Fatal(err)
		}
		if err := register(4, "2001:db8::9", 1_000_000); err != nil {
			t.Errorf("after a deletion: %v", err)
		}

		// A machine that conflicts with a registered one is stored too.
		twin := MachineNo(7)
		twin.UUID = MachineNo(5).UUID
		s.Registration.SaveRegistration(t.Context(), StartTime, api.Caller{Source: "192.0.2.2"}, twin.RegisterRequest())
		if n, stored := queryInt(t, s, `SELECT count(*) FROM unapproved_storage`), queryInt(t, s, `SELECT count(*) FROM machines`); n != stored {
			t.Errorf("%d of %d machines are counted", n, stored)
		}
		for range 2 {
			if _, err := s.Expiry.Expire(t.Context(), StartTime.Add(lifecycle.UnapprovedDeadline+time.Hour)); err != nil {
				t.Fatal(err)
			}
		}
		if n := queryInt(t, s, `SELECT (SELECT count(*) FROM unapproved_storage) + (SELECT count(*) FROM unapproved_totals)`); n != 0 {
			t.Errorf("%d rows remain after every machine has expired", n)
		}
	})
}

func TestBooterStorageIsBounded(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		AnnounceAndSurvey(t, s, MachineNo(1), StartTime)
		ExecSQL(t, s, `UPDATE unapproved_totals SET bytes = 63 * 1024 * 1024`)
		a := MachineNo(1).Announcement("another session")
		a.Sysinfo = paddedSysinfo(MachineNo(1), 2<<20)
		var by api.Caller
		if err := s.ReadPool().QueryRow(`SELECT substr(source, 5) FROM unapproved_totals`).Scan(&by.KeyID); err != nil {
			t.Fatal(err)
		}
		by.Scope = api.ScopeURenroll
		_, err := s.Registration.SaveAnnouncement(t.Context(), StartTime, by, a)
		WantCode(t, err, api.CodeTooMany)
		AnnounceAndSurvey(t, s, MachineNo(2), StartTime)

		ExecSQL(t, s, `UPDATE unapproved_totals SET bytes = 256 * 1024 * 1024`)
		quotas := Must[[]api.DiscoveryQuota](t)(s.Netboot.DiscoveryQuotas(t.Context()))
		if full := quotas[len(quotas)-1]; full.Note == "" || full.Cap != ratelimit.BooterStorage>>20 {
			t.Errorf("the full budget is not listed: %+v", quotas)
		}
	})
}

func TestTokensAndWindowsIgnoreWaitingMachines(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		ExecSQL(t, s, fmt.Sprint(`UPDATE audit_head SET waiting = `, netboot.MaxUnapprovedMachines))
		_, err := s.Registration.SaveRegistration(ctx, StartTime, Anonymous, MachineNo(1).RegisterRequest())
		WantCode(t, err, api.CodeTooMany)
		token, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
		Must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, StartTime, Anonymous, MachineNo(2).EnrollRequest(token, secret, 1)))
		Must[api.Window](t)(s.At(StartTime, Ada).OpenWindow(ctx, api.AutoApproveWindow, api.OpenWindowRequest{Duration: 600}))
		if r := Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, MachineNo(3).RegisterRequest())); r.State != api.Approved {
			t.Errorf("under a window: %+v", r)
		}
		ExecSQL(t, s, `UPDATE audit_head SET waiting = 0`)
	})
}

// A node that names new parts in every report does not add rows for ever.
func TestReportedPartsAreBounded(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		AnnounceAndSurvey(t, s, MachineNo(1), StartTime)
		CompleteSetup(t, s, MachineNo(1), StartTime)
		node := api.Caller{NodeID: Must[api.Registration](t)(s.Registration.Registration(t.Context(), MachineNo(1).UUID)).NodeID}
		for round := range 5 {
			var h api.Hardware
			for i := range 1000 {
				name := fmt.Sprintf("part-%d-%d", round, i)
				h.Foreign = append(h.Foreign, api.ForeignName{Kind: "container", Name: name})
				if i < 400 {
					h.Disks = append(h.Disks, api.HardwareDisk{Disk: api.Disk{Path: "/dev/" + name, Serial: name}})
				}
			}
			if err := s.At(StartTime, node).LinkHardware(t.Context(), h); err != nil {
				t.Fatal(err)
			}
		}
		if n := queryInt(t, s, `SELECT count(*) FROM disk_locations WHERE until IS NOT NULL`); n != store.MaxFormerDisks {
			t.Errorf("%d former disks", n)
		}
		if n := queryInt(t, s, `SELECT count(*) FROM foreign_workloads`); n != store.MaxForeignWorkloads {
			t.Errorf("%d foreign workloads", n)
		}
	})
}
