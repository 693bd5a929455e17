package fleet

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
)

const callers = 50

// runConcurrently runs f in n goroutines at once and returns their errors.
func runConcurrently(n int, f func(i int) error) []error {
	errs := make([]error, n)
	gate := make(chan struct{})
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() {
			<-gate
			errs[i] = f(i)
		})
	}
	close(gate)
	wg.Wait()
	return errs
}

// countAuditEntries counts a subject's audit entries with the given action.
func countAuditEntries(t testing.TB, s *Fleet, subject string, action api.Event) int {
	t.Helper()
	n := 0
	for _, e := range must[[]api.AuditEntry](t)(api.All(t.Context(), s.Audit, api.AuditFilter{Subject: subject})) {
		if e.Action == string(action) {
			n++
		}
	}
	return n
}

func TestConcurrentTransitions(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b, c := machineNo(1), machineNo(2)
		announceAndSurvey(t, s, b, startTime)
		appr := newApproval(t, s, b, startTime)
		var k capturedSecrets
		var reply api.RegisterReply
		keys := make(chan string, callers)
		for _, tr := range []struct {
			event   api.Event
			subject string
			do      func(i int) error
			// repeats is set if the event is idempotent, so every caller succeeds.
			repeats bool
		}{
			{lifecycle.ApproveSetup, store.RegistrationSubject(b.uuid), func(int) error {
				_, err := s.Registration.SaveApproval(ctx, startTime, ada, b.uuid, appr)
				return err
			}, false},
			{lifecycle.Take, store.RegistrationSubject(b.uuid), func(int) error {
				_, err := s.Registration.IssueBundle(ctx, startTime, booterCaller, b.uuid, api.TakeRequest{Epoch: 1, Session: "s1"}, k.seal)
				return err
			}, false},
			{lifecycle.SetupComplete, store.RegistrationSubject(b.uuid), func(int) error {
				return s.At(startTime, booterCaller).SetupComplete(ctx, b.uuid, api.SetupOutcome{Epoch: 1, Proof: k.proof(b, 1)})
			}, true},
			{lifecycle.Disable, store.RegistrationSubject(b.uuid), func(int) error {
				_, err := s.At(startTime, ada).TransitionRegistration(ctx, b.uuid, lifecycle.Disable)
				return err
			}, true},
			{lifecycle.Delete, store.RegistrationSubject(b.uuid), func(int) error { return s.At(startTime, ada).DeleteRegistration(ctx, b.uuid) }, true},
			{lifecycle.Approve, store.RegistrationSubject(c.uuid), func(int) error {
				_, err := s.Registration.ApproveCode(ctx, startTime, ada, reply.ClaimCode)
				return err
			}, false},
			{lifecycle.Deliver, store.RegistrationSubject(c.uuid), func(int) error {
				st, err := s.Registration.PollRegistration(ctx, startTime, anonymous, reply.PollToken)
				if st.APIKey != "" {
					keys <- st.APIKey
				} else if err == nil && !st.Delivered {
					err = fmt.Errorf("neither a key nor the delivered flag: %+v", st)
				}
				return err
			}, true},
			{lifecycle.Reactivate, store.BootRecordSubject(b.mac), func(int) error {
				_, err := s.At(startTime, ada).TransitionBootRecord(ctx, b.mac, lifecycle.Reactivate)
				return err
			}, true},
			{lifecycle.Enroll, store.BootRecordSubject(b.mac), func(int) error {
				_, err := s.At(startTime, ada).TransitionBootRecord(ctx, b.mac, lifecycle.Enroll)
				return err
			}, true},
			{lifecycle.Decommission, store.BootRecordSubject(b.mac), func(int) error {
				_, err := s.At(startTime, ada).TransitionBootRecord(ctx, b.mac, lifecycle.Decommission)
				return err
			}, true},
		} {
			if tr.event == lifecycle.Approve {
				reply = must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, api.RegisterRequest{ServerUUID: c.uuid, Sysinfo: c.sysinfo()}))
			}
			won := 0
			for _, err := range runConcurrently(callers, tr.do) {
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
			if n := countAuditEntries(t, s, tr.subject, tr.event); n != 1 {
				t.Errorf("%s happened %d times", tr.event, n)
			}
			checkStore(t, s)
		}
		if len(keys) != 1 {
			t.Errorf("the key was delivered %d times", len(keys))
		}
	})
}

// When an expunge races with a graceful removal, the node is expunged, each event is
// audited at most once, and its placement is lost once.
func TestExpungeRacesWithGracefulRemove(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b := machineNo(1)
		k := setUpNode(t, s, b, startTime)
		_, m := loadMachine(t, s, b.uuid)
		insertPlacement(t, s, m.Node.ID, "p1", "service", "placed")
		errs := runConcurrently(6, func(i int) error {
			if i%2 == 0 {
				_, err := s.At(startTime, ada).TransitionNode(ctx, m.Node.ID, lifecycle.GracefulRemove)
				return err
			}
			_, err := s.Nodes.SaveExpunge(ctx, startTime, ada, m.Node.ID, api.ExpungeRequest{Confirm: b.serial, Reason: "gone"})
			return err
		})
		for i, err := range errs {
			if err != nil && (i%2 == 1 || !api.IsCode(err, api.CodeConflict)) {
				t.Errorf("caller %d: %v", i, err)
			}
		}
		d := must[api.NodeDetail](t)(s.Nodes.LoadNode(ctx, m.Node.ID))
		if d.Policy != api.PolicyExpunged {
			t.Errorf("its policy is %s", d.Policy)
		}
		if n := countAuditEntries(t, s, store.NodeSubject(m.Node.ID), lifecycle.Expunge); n != 1 {
			t.Errorf("it was expunged %d times", n)
		}
		if n := countAuditEntries(t, s, store.NodeSubject(m.Node.ID), lifecycle.GracefulRemove); n > 1 {
			t.Errorf("%d graceful_remove entries", n)
		}
		if n := countAuditEntries(t, s, "placement/p1", "lost_placement"); n != 1 {
			t.Errorf("its placement was lost %d times", n)
		}
		_, err := s.Auth.VerifySecret(ctx, startTime, k.APIKey, "")
		wantCode(t, err, api.CodeGone)
		checkStore(t, s)
	})
}

func TestNoAddressIsReservedTwice(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		setUpSite(t, s)
		const room, kept = 100, 12 // addresses in the test network, and those reserved for operators
		var mu sync.Mutex
		at := map[string]string{}
		for _, err := range runConcurrently(callers, func(i int) error {
			for j := range 3 { // 150 machines for 100 addresses, each seen twice
				b := machineNo(3*i + j)
				for range 2 {
					rs, err := s.Netboot.RecordSightings(t.Context(), startTime, booterCaller, "b1", []api.Sighting{{MAC: b.mac, Arch: 7}})
					if err != nil {
						return err
					}
					mu.Lock()
					if a := rs[0].Address; a != "" {
						if other := at[a]; other != "" && other != b.mac {
							mu.Unlock()
							return fmt.Errorf("%s has address %s, and so does %s", b.mac, a, other)
						}
						at[a] = b.mac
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
		for i, err := range runConcurrently(kept, func(i int) error {
			r, err := s.At(startTime, ada).TransitionBootRecord(t.Context(), machineNo(200+i).mac, lifecycle.Enroll)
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
		_, err := s.At(startTime, ada).TransitionBootRecord(t.Context(), machineNo(300).mac, lifecycle.Enroll)
		wantCode(t, err, api.CodeConflict)
		u := must[[]api.NetworkUsage](t)(s.Netboot.NetworkUsage(t.Context()))[0]
		if u.Total != room || u.Used != room || u.Free != 0 || u.Unannounced != room-kept || u.UnannouncedCap != room-kept || u.Note == "" {
			t.Errorf("%+v", u)
		}
		checkStore(t, s)
		// Existing NICs keep their addresses, and a wider range admits the rest.
		p := testPolicy()
		p.Networks[0].Start, p.Networks[0].End = "10.77.0.40", "10.77.0.250"
		must[api.BootPolicy](t)(s.At(startTime, ada).SetBootPolicy(t.Context(), p))
		for i := range 150 {
			rs := must[[]api.BootRecord](t)(s.Netboot.RecordSightings(t.Context(), startTime, booterCaller, "b1", []api.Sighting{{MAC: machineNo(i).mac}}))
			if rs[0].State != api.Enrolling || rs[0].Note != "" {
				t.Fatalf("%+v", rs[0])
			}
		}
		checkStore(t, s)
	})
}

// With two replicas on one database, the audit chain must not fork and no event may
// happen twice.
func TestTwoProcessesShareOneDatabase(t *testing.T) {
	t.Parallel()
	url := postgresURL(t)
	stores := []*Fleet{openFleet(t, url), openFleet(t, url)}
	setUpSite(t, stores[0])
	for i := range 6 {
		announceAndSurvey(t, stores[i%2], machineNo(i), startTime)
	}
	var appr [6]registration.Approval
	for i := range appr {
		appr[i] = newApproval(t, stores[0], machineNo(i), startTime)
	}
	errs := runConcurrently(24, func(i int) error {
		_, err := stores[i%2].Registration.SaveApproval(context.Background(), startTime, ada, machineNo(i/4).uuid, appr[i/4])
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
	for _, err := range runConcurrently(20, func(i int) error {
		_, err := stores[i%2].Netboot.RecordSightings(context.Background(), startTime, booterCaller, "b1", []api.Sighting{{MAC: machineNo(100 + i).mac}})
		return err
	}) {
		if err != nil {
			t.Fatal(err)
		}
	}
	checkStore(t, stores[0])

	// Each replica sees the other's changes.
	head := must[int64](t)(stores[0].Head(t.Context()))
	woken := make(chan error)
	go func() { woken <- stores[0].Wait(t.Context(), head) }()
	must[api.CreatedKey](t)(stores[1].At(startTime, ada).CreateKey(t.Context(), api.CreateKeyRequest{Scope: api.ScopeFull}))
	select {
	case err := <-woken:
		if err != nil {
			t.Fatal(err)
		}
	case <-time.After(10 * time.Second):
		t.Fatal("timed out waiting for the other process's change")
	}
}
