package store_test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/testbed"
)

const callers = 50

func TestConcurrentTransitions(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b, c := MachineNo(1), MachineNo(2)
		AnnounceAndSurvey(t, s, b, StartTime)
		appr := BuildApproval(t.Context(), s, b, StartTime)
		var k CapturedSecrets
		var reply api.RegisterReply
		keys := make(chan string, callers)
		for _, tr := range []struct {
			event   api.Event
			subject string
			do      func(i int) error
			// repeats is set if the event is idempotent, so every caller succeeds.
			repeats bool
		}{
			{lifecycle.ApproveSetup, store.RegistrationSubject(b.UUID), func(int) error {
				_, err := s.Registration.SaveApproval(ctx, StartTime, Ada, b.UUID, appr)
				return err
			}, false},
			{lifecycle.Take, store.RegistrationSubject(b.UUID), func(int) error {
				_, err := s.Registration.IssueBundle(ctx, StartTime, BooterCaller, b.UUID, api.TakeRequest{Attempt: 1, Session: "s1"}, k.Seal)
				return err
			}, false},
			{lifecycle.SetupComplete, store.RegistrationSubject(b.UUID), func(int) error {
				return s.At(StartTime, BooterCaller).SetupComplete(ctx, b.UUID, api.SetupOutcome{Attempt: 1, Proof: k.Proof(b, 1)})
			}, true},
			{lifecycle.Disable, store.RegistrationSubject(b.UUID), func(int) error {
				_, err := s.At(StartTime, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Disable)
				return err
			}, true},
			{lifecycle.Delete, store.RegistrationSubject(b.UUID), func(int) error { return s.At(StartTime, Ada).DeleteRegistration(ctx, b.UUID, b.UUID) }, true},
			{lifecycle.Approve, store.RegistrationSubject(c.UUID), func(int) error {
				_, err := s.At(StartTime, Ada).ApproveCode(ctx, api.CodeApproval{Code: reply.ApprovalCode})
				return err
			}, false},
			{lifecycle.Deliver, store.RegistrationSubject(c.UUID), func(int) error {
				st, err := s.Registration.PollRegistration(ctx, StartTime, Anonymous, reply.PollToken)
				if st.APIKey != "" {
					keys <- st.APIKey
				} else if err == nil && !st.Delivered {
					err = fmt.Errorf("neither a key nor the delivered flag: %+v", st)
				}
				return err
			}, true},
			{lifecycle.Reactivate, store.BootRecordSubject(b.MAC), func(int) error {
				_, err := s.At(StartTime, Ada).TransitionBootRecord(ctx, b.MAC, lifecycle.Reactivate)
				return err
			}, true},
			{lifecycle.Enroll, store.BootRecordSubject(b.MAC), func(int) error {
				_, err := s.At(StartTime, Ada).TransitionBootRecord(ctx, b.MAC, lifecycle.Enroll)
				return err
			}, true},
			{lifecycle.Decommission, store.BootRecordSubject(b.MAC), func(int) error {
				_, err := s.At(StartTime, Ada).TransitionBootRecord(ctx, b.MAC, lifecycle.Decommission)
				return err
			}, true},
		} {
			if tr.event == lifecycle.Approve {
				reply = Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, api.RegisterRequest{ServerUUID: c.UUID, Sysinfo: c.Sysinfo()}))
			}
			won := 0
			for _, err := range RunConcurrently(callers, tr.do) {
				switch {
				case err == nil:
					won++
				case !api.IsCode(err, api.CodeConflict):
					t.Fatalf("%s: %v", tr.event, err)
				}
			}
			if tr.repeats && won != callers || !tr.repeats && won != 1 {
				t.Errorf("%s: %d of %d callers succeeded", tr.event, won, callers)
			}
			if n := CountAuditEntries(t, s, tr.subject, tr.event); n != 1 {
				t.Errorf("%s happened %d times", tr.event, n)
			}
			CheckStore(t, s)
		}
		if len(keys) != 1 {
			t.Errorf("the key was delivered %d times", len(keys))
		}
	})
}

// When an expunge races with a graceful removal, the node is expunged, each event is
// audited at most once, and its placement is lost once.
func TestExpungeRacesWithGracefulRemove(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b := MachineNo(1)
		k := SetUpNode(t, s, b, StartTime)
		_, m := LoadMachine(t, s, b.UUID)
		InsertPlacement(t, s, m.Node.ID, "p1", "service", "placed")
		errs := RunConcurrently(6, func(i int) error {
			if i%2 == 0 {
				_, err := s.At(StartTime, Ada).TransitionNode(ctx, m.Node.ID, lifecycle.GracefulRemove)
				return err
			}
			_, err := s.Nodes.SaveExpunge(ctx, StartTime, Ada, m.Node.ID, api.ExpungeRequest{Confirm: b.Serial, Reason: "gone"})
			return err
		})
		for i, err := range errs {
			if err != nil && (i%2 == 1 || !api.IsCode(err, api.CodeConflict)) {
				t.Errorf("caller %d: %v", i, err)
			}
		}
		d := Must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID))
		if d.Policy != api.PolicyExpunged {
			t.Errorf("its policy is %s", d.Policy)
		}
		if n := CountAuditEntries(t, s, store.NodeSubject(m.Node.ID), lifecycle.Expunge); n != 1 {
			t.Errorf("it was expunged %d times", n)
		}
		if n := CountAuditEntries(t, s, store.NodeSubject(m.Node.ID), lifecycle.GracefulRemove); n > 1 {
			t.Errorf("%d graceful_remove entries", n)
		}
		if n := CountAuditEntries(t, s, "placement/p1", "lost_placement"); n != 1 {
			t.Errorf("its placement was lost %d times", n)
		}
		_, err := s.CallerOf(ctx, StartTime, k.APIKey, "")
		WantCode(t, err, api.CodeGone)
		CheckStore(t, s)
	})
}

func TestNoAddressIsReservedTwice(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		const room, kept = 100, 12 // addresses in the test network, and those reserved for operators
		var mu sync.Mutex
		at := map[string]string{}
		for _, err := range RunConcurrently(callers, func(i int) error {
			for j := range 3 { // 150 machines for 100 addresses, each seen twice
				b := MachineNo(3*i + j)
				for range 2 {
					rs, err := s.At(StartTime, BooterCaller).ReportSightings(t.Context(), "b1", []api.Sighting{{MAC: b.MAC, Arch: 7}})
					if err != nil {
						return err
					}
					mu.Lock()
					if a := rs[0].Address; a != "" {
						if other := at[a]; other != "" && other != b.MAC {
							mu.Unlock()
							return fmt.Errorf("%s has address %s, and so does %s", b.MAC, a, other)
						}
						at[a] = b.MAC
					} else if rs[0].State != api.Discovered || rs[0].Note == "" {
						err = fmt.Errorf("no address, and no reason: %+v", rs[0])
					}
					mu.Unlock()
					if err != nil {
						return err
					}
				}
			}
			return nil
		}) {
			if err != nil {
				t.Fatal(err)
			}
		}
		if len(at) != room-kept {
			t.Errorf("%d addresses were reserved of %d", len(at), room-kept)
		}
		for i, err := range RunConcurrently(kept, func(i int) error {
			r, err := s.At(StartTime, Ada).TransitionBootRecord(t.Context(), MachineNo(200+i).MAC, lifecycle.Enroll)
			mu.Lock()
			defer mu.Unlock()
			if err == nil && (r.Address == "" || at[r.Address] != "") {
				err = fmt.Errorf("%s got %q, which %s has", r.MAC, r.Address, at[r.Address])
			}
			at[r.Address] = r.MAC
			return err
		}) {
			if err != nil {
				t.Error(i, err)
			}
		}
		_, err := s.At(StartTime, Ada).TransitionBootRecord(t.Context(), MachineNo(300).MAC, lifecycle.Enroll)
		WantCode(t, err, api.CodeConflict)
		u := Must[[]api.NetworkUsage](t)(s.Netboot.NetworkUsage(t.Context()))[0]
		if u.Total != room || u.Used != room || u.Free != 0 || u.Unannounced != room-kept || u.UnannouncedCap != room-kept || u.Note == "" {
			t.Errorf("%+v", u)
		}
		CheckStore(t, s)
		// Existing NICs keep their addresses, and a wider range admits the rest.
		p := SitePolicy()
		p.Networks[0].Start, p.Networks[0].End = "10.77.0.40", "10.77.0.250"
		Must[api.BootPolicy](t)(s.At(StartTime, Ada).SetBootPolicy(t.Context(), p))
		for i := range 150 {
			rs := Must[[]api.BootRecord](t)(s.At(StartTime, BooterCaller).ReportSightings(t.Context(), "b1", []api.Sighting{{MAC: MachineNo(i).MAC}}))
			if rs[0].State != api.Enrolling || rs[0].Note != "" {
				t.Fatalf("%+v", rs[0])
			}
		}
		CheckStore(t, s)
	})
}

// With two replicas on one database, the audit chain must not fork and no event may
// happen twice.
func TestTwoProcessesShareOneDatabase(t *testing.T) {
	t.Parallel()
	url := PostgresURL(t)
	stores := []*Fixture{NewFixture(t, url), NewFixture(t, url)}
	SetUpSite(t, stores[0])
	for i := range 6 {
		AnnounceAndSurvey(t, stores[i%2], MachineNo(i), StartTime)
	}
	var appr [6]registration.Approval
	for i := range appr {
		appr[i] = BuildApproval(t.Context(), stores[0], MachineNo(i), StartTime)
	}
	errs := RunConcurrently(24, func(i int) error {
		_, err := stores[i%2].Registration.SaveApproval(context.Background(), StartTime, Ada, MachineNo(i/4).UUID, appr[i/4])
		return err
	})
	won := 0
	for _, err := range errs {
		if err == nil {
			won++
		} else if !api.IsCode(err, api.CodeConflict) {
			t.Fatal(err)
		}
	}
	if won != 6 {
		t.Errorf("%d approvals for 6 machines", won)
	}
	for _, err := range RunConcurrently(20, func(i int) error {
		_, err := stores[i%2].At(StartTime, BooterCaller).ReportSightings(context.Background(), "b1", []api.Sighting{{MAC: MachineNo(100 + i).MAC}})
		return err
	}) {
		if err != nil {
			t.Fatal(err)
		}
	}
	CheckStore(t, stores[0])

	// Each replica sees the other's changes.
	head := Must[int64](t)(stores[0].Head(t.Context()))
	woken := make(chan error)
	go func() { woken <- stores[0].Wait(t.Context(), head) }()
	Must[api.CreatedKey](t)(stores[1].At(StartTime, Ada).CreateKey(t.Context(), api.CreateKeyRequest{Scope: api.ScopeFull}))
	select {
	case err := <-woken:
		if err != nil {
			t.Fatal(err)
		}
	case <-time.After(testbed.Patience):
		t.Fatal("timed out waiting for the other process's change")
	}
}
