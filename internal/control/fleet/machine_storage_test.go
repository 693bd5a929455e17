package fleet

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

func (b testMachine) paddedSysinfo(n int) []byte {
	return bytes.Replace(b.sysinfo(), []byte("{"), []byte(`{"Padding":"`+strings.Repeat("x", n)+`",`), 1)
}

func queryInt(t *testing.T, s *Fleet, text string) (n int64) {
	t.Helper()
	if err := s.ReadPool().QueryRow(text).Scan(&n); err != nil {
		t.Fatal(err)
	}
	return n
}

func TestUnapprovedStorageIsBounded(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		register := func(n int, source string, padding int) error {
			q := machineNo(n).registerRequest()
			q.Sysinfo = machineNo(n).paddedSysinfo(padding)
			_, err := s.Registration.SaveRegistration(t.Context(), startTime, api.Caller{Source: source}, q)
			return err
		}
		for n := range 4 {
			if err := register(n, fmt.Sprint("2001:db8::", n+1), 1_000_000); err != nil {
				t.Fatal(err)
			}
		}
		wantCode(t, register(4, "2001:db8::9", 1_000_000), api.CodeTooMany)
		if err := register(5, "2001:db8::9", 0); err != nil {
			t.Errorf("an ordinary machine beside the padded ones: %v", err)
		}
		wantCode(t, register(5, "2001:db8::9", 1_000_000), api.CodeTooMany) // it cannot grow later
		if err := register(6, "192.0.2.1", 1_000_000); err != nil {
			t.Errorf("another source: %v", err)
		}
		if err := s.At(startTime, ada).DeleteRegistration(t.Context(), machineNo(0).uuid); err != nil {
			t.Fatal(err)
		}
		if err := register(4, "2001:db8::9", 1_000_000); err != nil {
			t.Errorf("after a deletion: %v", err)
		}

		// A machine that conflicts with a registered one is stored too.
		twin := machineNo(7)
		twin.uuid = machineNo(5).uuid
		s.Registration.SaveRegistration(t.Context(), startTime, api.Caller{Source: "192.0.2.2"}, twin.registerRequest())
		if n, stored := queryInt(t, s, `SELECT count(*) FROM unapproved_storage`), queryInt(t, s, `SELECT count(*) FROM machines`); n != stored {
			t.Errorf("%d of %d machines are counted", n, stored)
		}
		for range 2 {
			if _, err := s.Expiry.Expire(t.Context(), startTime.Add(lifecycle.UnapprovedDeadline+time.Hour)); err != nil {
				t.Fatal(err)
			}
		}
		if n := queryInt(t, s, `SELECT (SELECT count(*) FROM unapproved_storage) + (SELECT count(*) FROM unapproved_totals)`); n != 0 {
			t.Errorf("%d rows remain after every machine has expired", n)
		}
	})
}

func TestBooterStorageIsBounded(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		setUpSite(t, s)
		announceAndSurvey(t, s, machineNo(1), startTime)
		execSQL(t, s, `UPDATE unapproved_totals SET bytes = 63 * 1024 * 1024`)
		a := machineNo(1).announcement("another session")
		a.Sysinfo = machineNo(1).paddedSysinfo(2 << 20)
		var by api.Caller
		if err := s.ReadPool().QueryRow(`SELECT substr(source, 5) FROM unapproved_totals`).Scan(&by.KeyID); err != nil {
			t.Fatal(err)
		}
		by.Scope = api.ScopeURenroll
		_, err := s.Registration.SaveAnnouncement(t.Context(), startTime, by, a)
		wantCode(t, err, api.CodeTooMany)
		announceAndSurvey(t, s, machineNo(2), startTime)
	})
}

func TestTokensAndWindowsIgnoreWaitingMachines(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		execSQL(t, s, fmt.Sprint(`UPDATE audit_head SET waiting = `, store.MaxUnapprovedMachines))
		_, err := s.Registration.SaveRegistration(ctx, startTime, anonymous, machineNo(1).registerRequest())
		wantCode(t, err, api.CodeTooMany)
		token, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
		must[api.EnrollReply](t)(s.Registration.RedeemToken(ctx, startTime, anonymous, machineNo(2).enrollRequest(token, secret, 1)))
		must[api.Window](t)(s.At(startTime, ada).OpenWindow(ctx, api.AutoApproveWindow, api.OpenWindowRequest{Duration: 600}))
		if r := must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, machineNo(3).registerRequest())); r.State != api.Approved {
			t.Errorf("under a window: %+v", r)
		}
		execSQL(t, s, `UPDATE audit_head SET waiting = 0`)
	})
}

// A node that names new parts in every report does not add rows for ever.
func TestReportedPartsAreBounded(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		setUpSite(t, s)
		announceAndSurvey(t, s, machineNo(1), startTime)
		completeSetup(t, s, machineNo(1), startTime)
		node := api.Caller{NodeID: must[api.Registration](t)(s.Registration.Registration(t.Context(), machineNo(1).uuid)).NodeID}
		for round := range 5 {
			var h api.Hardware
			for i := range 1000 {
				name := fmt.Sprintf("part-%d-%d", round, i)
				h.Foreign = append(h.Foreign, api.ForeignName{Kind: "container", Name: name})
				if i < 400 {
					h.Disks = append(h.Disks, api.HardwareDisk{Disk: api.Disk{Path: "/dev/" + name, Serial: name}})
				}
			}
			if err := s.At(startTime, node).LinkHardware(t.Context(), h); err != nil {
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
