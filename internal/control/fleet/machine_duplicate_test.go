package fleet

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lifecycle"
)

// sysinfoWithNIC returns the machine's sysinfo with an additional NIC.
func (b testMachine) sysinfoWithNIC(mac string) json.RawMessage {
	var all map[string]any
	if err := json.Unmarshal(b.sysinfo(), &all); err != nil {
		panic(err)
	}
	all["Network Interfaces"].(map[string]any)["net1"] = map[string]any{"MAC Address": mac}
	raw, err := json.Marshal(all)
	if err != nil {
		panic(err)
	}
	return raw
}

func machineOfUUID(t *testing.T, s *Fleet, uuid string) api.Machine {
	t.Helper()
	for _, m := range must[[]api.Machine](t)(api.All(t.Context(), s.Machines, api.MachineFilter{State: api.MachineKnown})) {
		if m.ServerUUID == uuid {
			return must[api.Machine](t)(s.Registration.Machine(t.Context(), m.ID))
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
			forEachEngine(t, func(t *testing.T, s *Fleet) {
				ctx := t.Context()
				setUpSite(t, s)
				a, b := machineNo(1), machineNo(2)
				setUpNode(t, s, a, startTime)
				k := setUpNode(t, s, b, startTime)
				c := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, k.APIKey, ""))
				prev := must[api.Registration](t)(s.Registration.Registration(ctx, a.uuid))
				nic := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, a.mac))
				refresh := func(sysinfo json.RawMessage) api.Registration {
					t.Helper()
					return must[api.Registration](t)(s.At(startTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: sysinfo}))
				}
				for range 2 {
					if r := refresh(b.sysinfoWithNIC(a.mac)); slices.Contains(r.MACs, a.mac) || r.State != api.Approved {
						t.Fatalf("%+v", r)
					}
				}
				if n := countAuditEntries(t, s, "machine-of/"+b.uuid, "hardware_changed"); n != 1 {
					t.Errorf("%d entries", n)
				}
				m := machineOfUUID(t, s, b.uuid)
				if m.Case != string(inventory.NICTwice) || !strings.Contains(m.Reason, a.uuid) || !slices.Equal(m.Actions, inventory.NICTwice.Verbs()) {
					t.Fatalf("not flagged: %+v", m)
				}
				if x := machineOfUUID(t, s, a.uuid); x.Case != "" {
					t.Errorf("the NIC's owner is flagged: %+v", x)
				}
				got, err := s.At(startTime, ada).TransitionMachine(ctx, m.ID, verb)
				if verb == lifecycle.Accept {
					wantCode(t, err, api.CodeConflict)
					refresh(b.sysinfo()) // the NIC is no longer reported
					if m := machineOfUUID(t, s, b.uuid); m.Case != "" || m.Reason != "" {
						t.Errorf("it is still flagged: %+v", m)
					}
					return
				}
				if err != nil || got.Case != "" {
					t.Fatalf("%+v: %v", got, err)
				}
				checkStore(t, s)
				now, after := must[api.Registration](t)(s.Registration.Registration(ctx, a.uuid)), must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, a.mac))
				if now.State != prev.State || now.NodeID != prev.NodeID || now.BoundKeyID != prev.BoundKeyID || after.Address != nic.Address {
					t.Errorf("the NIC's owner changed to %+v, its record to %+v", now, after)
				}
				r := refresh(b.sysinfoWithNIC(a.mac))
				m = machineOfUUID(t, s, b.uuid)
				switch verb {
				case lifecycle.MoveNIC:
					if slices.Contains(now.MACs, a.mac) || !slices.Contains(r.MACs, a.mac) || m.Case != "" {
						t.Errorf("%v and %v, case %q", now.MACs, r.MACs, m.Case)
					}
					if after.State != api.Enrolled || after.ServerUUID != b.uuid || *after.AssignedImage != *nic.AssignedImage {
						t.Errorf("the NIC's record: %+v", after)
					}
				case lifecycle.Separate:
					if !slices.Contains(now.MACs, a.mac) || !slices.Contains(r.MACs, a.mac) || m.Case != "" || after.ServerUUID != a.uuid {
						t.Errorf("%v and %v, case %q, the NIC's record %+v", now.MACs, r.MACs, m.Case, after)
					}
				default:
					if slices.Contains(r.MACs, a.mac) || m.Case != string(inventory.NICTwice) || after.ServerUUID != a.uuid {
						t.Errorf("%v, case %q, the NIC's record %+v", r.MACs, m.Case, after)
					}
				}
				checkStore(t, s)
			})
		})
	}
}

// A registered machine without a key that reports another's NIC is held as a conflict,
// by every enrollment method. The NIC's owner is unaffected.
func TestUnapprovedMachineReportsDuplicateNIC(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		in, waits, asks := machineNo(1), machineNo(2), machineNo(3)
		setUpNode(t, s, in, startTime)
		announceAndSurvey(t, s, waits, startTime)
		must[api.RegisterReply](t)(s.Registration.SaveRegistration(ctx, startTime, anonymous, asks.registerRequest()))
		for method, f := range map[string]func() error{
			"boot bus": func() error {
				a := waits.announcement("s2")
				a.Sysinfo = waits.sysinfoWithNIC(in.mac)
				_, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, a)
				return err
			},
			"claim code": func() error {
				q := asks.registerRequest()
				q.Sysinfo = asks.sysinfoWithNIC(in.mac)
				_, err := s.Registration.SaveRegistration(ctx, startTime, anonymous, q)
				return err
			},
			"token": func() error {
				tok, secret := issueToken(t, s, api.IssueEnrollmentTokenRequest{})
				q := asks.enrollRequest(tok, secret, 1)
				q.Sysinfo = asks.sysinfoWithNIC(in.mac)
				_, err := s.Registration.RedeemToken(ctx, startTime, anonymous, q)
				return err
			},
		} {
			err := f()
			if !api.IsCode(err, api.CodeConflict) || !strings.Contains(err.Error(), "move-nic") || !strings.Contains(err.Error(), in.uuid) {
				t.Errorf("%s: %v", method, err)
			}
		}
		a := in.announcement("s3") // the owner itself, with its own NIC
		if got, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, a); err != nil || got.State != api.Approved {
			t.Errorf("the NIC's owner: %+v, %v", got, err)
		}
		n := 0
		for _, m := range must[[]api.Machine](t)(api.All(ctx, s.Machines, api.MachineFilter{State: api.MachineConflict})) {
			if m.Case != string(inventory.NICTwice) || m.Incumbent != in.uuid {
				t.Errorf("%+v", m)
			}
			n++
			if m.UUID == waits.uuid {
				must[api.Machine](t)(s.At(startTime, ada).TransitionMachine(ctx, m.ID, lifecycle.MoveNIC))
			}
		}
		if n != 2 {
			t.Errorf("%d conflicting machines, want 2", n)
		}
		again := waits.announcement("s4")
		again.Sysinfo = waits.sysinfoWithNIC(in.mac)
		if got, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, again); err != nil || got.State != api.AwaitingSetup {
			t.Errorf("after move-nic: %+v, %v", got, err)
		}
		if r := must[api.Registration](t)(s.Registration.Registration(ctx, waits.uuid)); !slices.Contains(r.MACs, in.mac) {
			t.Errorf("%v", r.MACs)
		}
		checkStore(t, s)
	})
}

// A node's key works on different hardware, which is flagged until an operator accepts
// it.
func TestKeyMovedResolutions(t *testing.T) {
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		b, other := machineNo(1), machineNo(2)
		k := setUpNode(t, s, b, startTime)
		c := must[api.Caller](t)(s.Auth.VerifySecret(ctx, startTime, k.APIKey, ""))
		other.uuid = b.uuid
		must[api.Registration](t)(s.At(startTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: other.sysinfo()}))
		m := machineOfUUID(t, s, b.uuid)
		if m.Case != string(inventory.KeyMoved) || !slices.Equal(m.Actions, []string{inventory.VerbAccept, inventory.VerbForget}) {
			t.Fatalf("%+v", m)
		}
		for _, e := range []api.Event{lifecycle.Separate, lifecycle.MoveNIC} {
			_, err := s.At(startTime, ada).TransitionMachine(ctx, m.ID, e)
			wantCode(t, err, api.CodeConflict)
			if p := err.(*api.Problem); !slices.Equal(p.Allowed, []string{"accept", "forget"}) {
				t.Errorf("%s: allowed resolutions are %v", e, p.Allowed)
			}
		}
		must[api.Machine](t)(s.At(startTime, ada).TransitionMachine(ctx, m.ID, lifecycle.Accept))
		must[api.Registration](t)(s.At(startTime, c).Refresh(ctx, api.RefreshRequest{Sysinfo: other.sysinfo()}))
		if m = machineOfUUID(t, s, b.uuid); m.Case != "" {
			t.Errorf("accepted, and flagged again: %+v", m)
		}
		for _, e := range []api.Event{lifecycle.Accept, lifecycle.Separate, lifecycle.MoveNIC, lifecycle.Forget} {
			_, err := s.At(startTime, ada).TransitionMachine(ctx, m.ID, e)
			wantCode(t, err, api.CodeConflict)
			if p := err.(*api.Problem); len(p.Allowed) != 0 || !strings.Contains(p.Detail, "has no identity anomaly") {
				t.Errorf("%s: %+v", e, p)
			}
		}
		checkStore(t, s)
	})
}

// If a registered machine's UUID is later marked as shared, that machine keeps it, and
// the next machine with it is a conflict.
func TestDefaultUUIDResolutions(t *testing.T) {
	for _, e := range []api.Event{lifecycle.Accept, lifecycle.Separate, lifecycle.MoveNIC, lifecycle.Forget} {
		t.Run(string(e), func(t *testing.T) {
			forEachEngine(t, func(t *testing.T, s *Fleet) {
				ctx := t.Context()
				setUpSite(t, s)
				in, twin := machineNo(1), machineNo(2)
				twin.uuid = api.SwapUUID(in.uuid)
				setUpNode(t, s, in, startTime)
				prev := must[api.Registration](t)(s.Registration.Registration(ctx, in.uuid))
				must[api.SharedIdentity](t)(s.At(startTime, ada).AddSharedIdentity(ctx, api.SharedIdentity{Kind: api.SharedUUID, Value: in.uuid}))
				if got, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, in.announcement("s2")); err != nil || got.State != api.Approved {
					t.Errorf("the registered machine: %+v, %v", got, err)
				}
				if r := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, in.mac)); r.AssignedUUID != "" {
					t.Errorf("it was assigned UUID %s", r.AssignedUUID)
				}
				must[[]api.BootRecord](t)(s.Netboot.RecordSightings(ctx, startTime, booterCaller, "b1", []api.Sighting{{MAC: twin.mac}}))
				_, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, twin.announcement("s3"))
				wantCode(t, err, api.CodeConflict)
				w := conflictWith(t, s, in.uuid)
				if w.Case != string(inventory.DefaultUUID) {
					t.Fatalf("%+v", w)
				}
				_, err = s.At(startTime, ada).TransitionMachine(ctx, w.ID, e)
				own := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, twin.mac)).AssignedUUID
				switch e {
				case lifecycle.Accept, lifecycle.MoveNIC:
					wantCode(t, err, api.CodeConflict)
				case lifecycle.Separate:
					if err != nil || own == "" || api.SameUUID(own, in.uuid) {
						t.Fatalf("assigned UUID %q: %v", own, err)
					}
					twin.uuid = own
					must[api.Announced](t)(s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, twin.announcement("s4")))
				default:
					if err != nil || own != "" {
						t.Errorf("assigned UUID %q: %v", own, err)
					}
				}
				now := must[api.Registration](t)(s.Registration.Registration(ctx, in.uuid))
				if now.State != prev.State || now.NodeID != prev.NodeID || now.BoundKeyID != prev.BoundKeyID || !slices.Equal(now.MACs, prev.MACs) || now.Serial != prev.Serial {
					t.Errorf("the registered machine changed to %+v", now)
				}
				checkStore(t, s)
			})
		})
	}
}
