package machines_test

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

func machineOfUUID(t *testing.T, s *Fixture, uuid string) api.Machine {
	t.Helper()
	for _, m := range Must[[]api.Machine](t)(api.All(t.Context(), s.Registration.Machines, api.MachineFilter{State: api.MachineKnown})) {
		if m.ServerUUID == uuid {
			return Must[api.Machine](t)(s.Registration.Machine(t.Context(), m.ID))
		}
	}
	t.Fatalf("machine %s is not known", uuid)
	return api.Machine{}
}

// An authenticated machine that reports a live machine's NIC keeps working and is
// flagged. It gets the NIC only when an operator decides so.
func TestApprovedMachineReportsDuplicateNIC(t *testing.T) {
	t.Parallel()
	for _, verb := range []api.Event{lifecycle.MoveNIC, lifecycle.Separate, lifecycle.Forget, lifecycle.Accept} {
		t.Run(string(verb), func(t *testing.T) {
			ForEachEngine(t, func(t *testing.T, s *Fixture) {
				ctx := t.Context()
				SetUpSite(t, s)
				a, b := MachineNo(1), MachineNo(2)
				SetUpNode(t, s, a, StartTime)
				k := SetUpNode(t, s, b, StartTime)
				c := Must[api.Caller](t)(s.CallerOf(ctx, StartTime, k.APIKey, ""))
				prev := Must[api.Registration](t)(s.Registration.Registration(ctx, a.UUID))
				nic := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, a.MAC))
				refresh := func(sysinfo json.RawMessage) api.Registration {
					t.Helper()
					return Must[api.Registration](t)(s.At(StartTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: sysinfo}))
				}
				for range 2 {
					if r := refresh(b.SysinfoWithNIC(a.MAC)); slices.Contains(r.MACs, a.MAC) || r.State != api.Approved {
						t.Fatalf("%+v", r)
					}
				}
				if n := CountAuditEntries(t, s, "machine-of/"+b.UUID, "hardware_changed"); n != 1 {
					t.Errorf("%d entries", n)
				}
				m := machineOfUUID(t, s, b.UUID)
				if m.Case != string(inventory.NICTwice) || !strings.Contains(m.Reason, a.UUID) || !slices.Equal(m.Actions, inventory.NICTwice.Verbs()) {
					t.Fatalf("not flagged: %+v", m)
				}
				if x := machineOfUUID(t, s, a.UUID); x.Case != "" {
					t.Errorf("the NIC's owner is flagged: %+v", x)
				}
				got, err := s.At(StartTime, Ada).TransitionMachine(ctx, m.ID, verb)
				if verb == lifecycle.Accept {
					WantCode(t, err, api.CodeConflict)
					refresh(b.Sysinfo()) // the NIC is no longer reported
					if m := machineOfUUID(t, s, b.UUID); m.Case != "" || m.Reason != "" {
						t.Errorf("it is still flagged: %+v", m)
					}
					return
				}
				if err != nil || got.Case != "" {
					t.Fatalf("%+v: %v", got, err)
				}
				CheckStore(t, s)
				now, after := Must[api.Registration](t)(s.Registration.Registration(ctx, a.UUID)), Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, a.MAC))
				if now.State != prev.State || now.NodeID != prev.NodeID || now.BoundKeyID != prev.BoundKeyID || after.Address != nic.Address {
					t.Errorf("the NIC's owner changed to %+v, its record to %+v", now, after)
				}
				r := refresh(b.SysinfoWithNIC(a.MAC))
				m = machineOfUUID(t, s, b.UUID)
				switch verb {
				case lifecycle.MoveNIC:
					if slices.Contains(now.MACs, a.MAC) || !slices.Contains(r.MACs, a.MAC) || m.Case != "" {
						t.Errorf("%v and %v, case %q", now.MACs, r.MACs, m.Case)
					}
					if after.State != api.Enrolled || after.ServerUUID != b.UUID || *after.AssignedImage != *nic.AssignedImage {
						t.Errorf("the NIC's record: %+v", after)
					}
				case lifecycle.Separate:
					if !slices.Contains(now.MACs, a.MAC) || !slices.Contains(r.MACs, a.MAC) || m.Case != "" || after.ServerUUID != a.UUID {
						t.Errorf("%v and %v, case %q, the NIC's record %+v", now.MACs, r.MACs, m.Case, after)
					}
				default:
					if slices.Contains(r.MACs, a.MAC) || m.Case != string(inventory.NICTwice) || after.ServerUUID != a.UUID {
						t.Errorf("%v, case %q, the NIC's record %+v", r.MACs, m.Case, after)
					}
				}
				CheckStore(t, s)
			})
		})
	}
}

// A registered machine without a key that reports another's NIC is held as a conflict,
// by every enrollment method. The NIC's owner is unaffected.
func TestUnapprovedMachineReportsDuplicateNIC(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		in, waits, asks := MachineNo(1), MachineNo(2), MachineNo(3)
		SetUpNode(t, s, in, StartTime)
		AnnounceAndSurvey(t, s, waits, StartTime)
		Must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, StartTime, Anonymous, asks.RegisterRequest()))
		for method, f := range map[string]func() error{
			"boot bus": func() error {
				a := waits.Announcement("s2")
				a.Sysinfo = waits.SysinfoWithNIC(in.MAC)
				_, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, a)
				return err
			},
			"approval code": func() error {
				q := asks.RegisterRequest()
				q.Sysinfo = asks.SysinfoWithNIC(in.MAC)
				_, err := s.Registration.SaveRegistration(ctx, StartTime, Anonymous, q)
				return err
			},
			"token": func() error {
				tok, secret := IssueToken(t, s, api.IssueEnrollmentTokenRequest{})
				q := asks.EnrollRequest(tok, secret, 1)
				q.Sysinfo = asks.SysinfoWithNIC(in.MAC)
				_, err := s.Registration.RedeemToken(ctx, StartTime, Anonymous, q)
				return err
			},
		} {
			err := f()
			if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "move-nic") || !strings.Contains(err.Error(), in.UUID) {
				t.Errorf("%s: %v", method, err)
			}
		}
		a := in.Announcement("s3") // the owner itself, with its own NIC
		if got, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, a); err != nil || got.State != api.Approved {
			t.Errorf("the NIC's owner: %+v, %v", got, err)
		}
		n := 0
		for _, m := range Must[[]api.Machine](t)(api.All(ctx, s.Registration.Machines, api.MachineFilter{State: api.MachineConflict})) {
			if m.Case != string(inventory.NICTwice) || m.Incumbent != in.UUID {
				t.Errorf("%+v", m)
			}
			n++
			if m.UUID == waits.UUID {
				Must[api.Machine](t)(s.At(StartTime, Ada).TransitionMachine(ctx, m.ID, lifecycle.MoveNIC))
			}
		}
		if n != 2 {
			t.Errorf("%d conflicting machines, want 2", n)
		}
		again := waits.Announcement("s4")
		again.Sysinfo = waits.SysinfoWithNIC(in.MAC)
		if got, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, again); err != nil || got.State != api.AwaitingSetup {
			t.Errorf("after move-nic: %+v, %v", got, err)
		}
		if r := Must[api.Registration](t)(s.Registration.Registration(ctx, waits.UUID)); !slices.Contains(r.MACs, in.MAC) {
			t.Errorf("%v", r.MACs)
		}
		CheckStore(t, s)
	})
}

// A node's key works on different hardware, which is flagged until an operator accepts
// it.
func TestKeyMovedResolutions(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		b, other := MachineNo(1), MachineNo(2)
		k := SetUpNode(t, s, b, StartTime)
		c := Must[api.Caller](t)(s.CallerOf(ctx, StartTime, k.APIKey, ""))
		other.UUID = b.UUID
		Must[api.Registration](t)(s.At(StartTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: other.Sysinfo()}))
		m := machineOfUUID(t, s, b.UUID)
		if m.Case != string(inventory.KeyMoved) || !slices.Equal(m.Actions, []string{inventory.VerbAccept, inventory.VerbForget}) {
			t.Fatalf("%+v", m)
		}
		for _, e := range []api.Event{lifecycle.Separate, lifecycle.MoveNIC} {
			_, err := s.At(StartTime, Ada).TransitionMachine(ctx, m.ID, e)
			WantCode(t, err, api.CodeConflict)
			if p := err.(*api.Problem); !slices.Equal(p.Allowed, []string{"accept", "forget"}) {
				t.Errorf("%s: allowed resolutions are %v", e, p.Allowed)
			}
		}
		Must[api.Machine](t)(s.At(StartTime, Ada).TransitionMachine(ctx, m.ID, lifecycle.Accept))
		Must[api.Registration](t)(s.At(StartTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: other.Sysinfo()}))
		if m = machineOfUUID(t, s, b.UUID); m.Case != "" {
			t.Errorf("accepted, and flagged again: %+v", m)
		}
		for _, e := range []api.Event{lifecycle.Accept, lifecycle.Separate, lifecycle.MoveNIC, lifecycle.Forget} {
			_, err := s.At(StartTime, Ada).TransitionMachine(ctx, m.ID, e)
			WantCode(t, err, api.CodeConflict)
			if p := err.(*api.Problem); len(p.Allowed) != 0 || !strings.Contains(p.Detail, "has no identity anomaly") {
				t.Errorf("%s: %+v", e, p)
			}
		}
		CheckStore(t, s)
	})
}

// If a registered machine's UUID is later marked as shared, that machine keeps it, and
// the next machine with it is a conflict.
func TestDefaultUUIDResolutions(t *testing.T) {
	for _, e := range []api.Event{lifecycle.Accept, lifecycle.Separate, lifecycle.MoveNIC, lifecycle.Forget} {
		t.Run(string(e), func(t *testing.T) {
			ForEachEngine(t, func(t *testing.T, s *Fixture) {
				ctx := t.Context()
				SetUpSite(t, s)
				in, twin := MachineNo(1), MachineNo(2)
				twin.UUID = api.SwapUUID(in.UUID)
				SetUpNode(t, s, in, StartTime)
				prev := Must[api.Registration](t)(s.Registration.Registration(ctx, in.UUID))
				Must[api.SharedIdentity](t)(s.At(StartTime, Ada).AddSharedIdentity(ctx, api.SharedIdentity{Kind: api.SharedUUID, Value: in.UUID}))
				if got, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, in.Announcement("s2")); err != nil || got.State != api.Approved {
					t.Errorf("the registered machine: %+v, %v", got, err)
				}
				if r := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, in.MAC)); r.AssignedUUID != "" {
					t.Errorf("it was assigned UUID %s", r.AssignedUUID)
				}
				Must[[]api.BootRecord](t)(s.At(StartTime, BooterCaller).ReportSightings(ctx, "b1", []api.Sighting{{MAC: twin.MAC}}))
				_, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, twin.Announcement("s3"))
				WantCode(t, err, api.CodeConflict)
				w := conflictWith(t, s, in.UUID)
				if w.Case != string(inventory.DefaultUUID) {
					t.Fatalf("%+v", w)
				}
				_, err = s.At(StartTime, Ada).TransitionMachine(ctx, w.ID, e)
				own := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, twin.MAC)).AssignedUUID
				switch e {
				case lifecycle.Accept, lifecycle.MoveNIC:
					WantCode(t, err, api.CodeConflict)
				case lifecycle.Separate:
					if err != nil || own == "" || api.SameUUID(own, in.UUID) {
						t.Fatalf("assigned UUID %q: %v", own, err)
					}
					twin.UUID = own
					Must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, twin.Announcement("s4")))
				default:
					if err != nil || own != "" {
						t.Errorf("assigned UUID %q: %v", own, err)
					}
				}
				now := Must[api.Registration](t)(s.Registration.Registration(ctx, in.UUID))
				if now.State != prev.State || now.NodeID != prev.NodeID || now.BoundKeyID != prev.BoundKeyID || !slices.Equal(now.MACs, prev.MACs) || now.Serial != prev.Serial {
					t.Errorf("the registered machine changed to %+v", now)
				}
				CheckStore(t, s)
			})
		})
	}
}
