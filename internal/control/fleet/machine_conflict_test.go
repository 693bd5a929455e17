package fleet

import (
	"encoding/json"
	"slices"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/inventory"
)

// mixedHardware is test hardware that shares some evidence with another machine.
type mixedHardware struct {
	testMachine
	disks []api.Disk
}

func (p mixedHardware) announcement(session string) api.Announcement {
	a := p.testMachine.announcement(session)
	if len(p.disks) == 0 {
		return a
	}
	var all map[string]any
	if err := json.Unmarshal(a.Sysinfo, &all); err != nil {
		panic(err)
	}
	all["Muster"] = map[string]any{"macs": []string{p.mac}, "disks": p.disks}
	raw, err := json.Marshal(all)
	if err != nil {
		panic(err)
	}
	a.Sysinfo = raw
	return a
}

// conflictCases lists the kinds of identity conflict. Each builds its hardware from a
// registered machine and an unknown one.
var conflictCases = []struct {
	name string
	kind inventory.Case
	make func(known, other testMachine) mixedHardware
}{
	{"two machines with one UUID", inventory.OneUUID, func(a, b testMachine) mixedHardware { b.uuid = a.uuid; return mixedHardware{testMachine: b} }},
	{"two machines with one UUID, in both byte orders", inventory.OneUUID, func(a, b testMachine) mixedHardware {
		b.uuid = api.SwapUUID(a.uuid)
		return mixedHardware{testMachine: b}
	}},
	{"blades with one serial", inventory.OneChassis, func(a, b testMachine) mixedHardware {
		b.uuid, b.serial = a.uuid, a.serial
		return mixedHardware{testMachine: b}
	}},
	{"serial changed by firmware", inventory.SerialChanged, func(a, b testMachine) mixedHardware { a.serial = b.serial; return mixedHardware{testMachine: a} }},
	{"UUID changed by a BMC", inventory.UUIDChanged, func(a, b testMachine) mixedHardware { a.uuid = b.uuid; return mixedHardware{testMachine: a} }},
	{"NIC moved", inventory.NICMoved, func(a, b testMachine) mixedHardware { b.mac = a.mac; return mixedHardware{testMachine: b} }},
	{"board swapped, with NIC and disks", inventory.BoardSwapped, func(a, b testMachine) mixedHardware { b.mac = a.mac; return mixedHardware{b, a.disks()[:1]} }},
	{"board swapped, with all disks", inventory.BoardSwapped, func(a, b testMachine) mixedHardware { return mixedHardware{b, a.disks()} }},
	{"board swapped, with the pool", inventory.BoardSwapped, func(a, b testMachine) mixedHardware {
		d := api.Disk{Path: "/dev/sda", Serial: "NEW", Size: 1 << 30, Contents: []api.Content{{Kind: "zfs", Name: "muster", Stamp: a.uuid}}}
		return mixedHardware{b, []api.Disk{d}}
	}},
	{"disks moved to hardware that takes its UUID from them", inventory.DisksMoved, func(a, b testMachine) mixedHardware { b.uuid = a.uuid; return mixedHardware{b, a.disks()[1:]} }},
}

// TestConflictResolutions checks every resolution against every kind of conflict. The
// conflicting machine waits without changing the registered one. Each resolution that
// the case lists has its documented effect, and the others are rejected.
func TestConflictResolutions(t *testing.T) {
	verbs := map[string]api.Event{}
	for e, v := range registration.MachineVerbs {
		verbs[v] = e
	}
	forEachEngine(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		setUpSite(t, s)
		n := 0
		for _, c := range conflictCases {
			for _, verb := range []string{inventory.VerbAccept, inventory.VerbSeparate, inventory.VerbMoveNIC, inventory.VerbForget} {
				t.Run(c.name+"/"+verb, func(t *testing.T) {
					if n += 2; s.Shared() && !slow && n/2%5 != 0 {
						t.Skip("the slow suite runs all cases on PostgreSQL")
					}
					known, other := machineNo(n), machineNo(n+1)
					announceAndSurvey(t, s, known, startTime)
					completeSetup(t, s, known, startTime)
					prev := must[api.Registration](t)(s.Registration.Registration(ctx, known.uuid))
					nic := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, known.mac))
					p := c.make(known, other)
					before := must[[]api.BootRecord](t)(s.Netboot.RecordSightings(ctx, startTime, booterCaller, "b1", []api.Sighting{{MAC: p.mac, At: startTime}}))[0]
					_, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, p.announcement("new"))
					wantCode(t, err, api.CodeConflict)
					now := must[api.Registration](t)(s.Registration.Registration(ctx, known.uuid))
					if now.State != prev.State || now.Serial != prev.Serial || !slices.Equal(now.MACs, prev.MACs) || now.NodeID != prev.NodeID || now.BoundKeyID != prev.BoundKeyID || len(now.Conflicts) != 1 {
						t.Fatalf("the registered machine changed to %+v", now)
					}
					w := conflictWith(t, s, known.uuid)
					if w.Case != string(c.kind) || w.BootMAC != p.mac {
						t.Fatalf("conflicting machine: %+v", w)
					}
					_, err = s.At(startTime, ada).TransitionMachine(ctx, w.ID, verbs[verb])
					if !slices.Contains(c.kind.Verbs(), verb) {
						wantCode(t, err, api.CodeConflict)
						if conflictWith(t, s, known.uuid).ID != w.ID {
							t.Error("a rejected resolution changed the conflicting machine")
						}
						checkStore(t, s)
						return
					}
					if err != nil {
						t.Fatal(err)
					}
					checkStore(t, s)
					if ms := must[[]api.Machine](t)(api.All(ctx, s.Machines, api.MachineFilter{State: api.MachineConflict})); slices.ContainsFunc(ms, func(m api.Machine) bool { return m.ID == w.ID }) {
						t.Error("the conflict is still listed")
					}
					now = must[api.Registration](t)(s.Registration.Registration(ctx, known.uuid))
					if now.State != prev.State || now.NodeID != prev.NodeID || now.BoundKeyID != prev.BoundKeyID || len(now.Conflicts) != 0 {
						t.Errorf("the registered machine changed to %+v", now)
					}
					after := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, p.mac))
					if after.Address != before.Address {
						t.Errorf("the NIC's address changed from %s to %s", before.Address, after.Address)
					}
					if p.mac != known.mac {
						if r := must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, known.mac)); r.State != nic.State || r.Address != nic.Address || r.ServerUUID != nic.ServerUUID {
							t.Errorf("the registered machine's NIC changed to %+v", r)
						}
					}
					again := p
					if after.AssignedUUID != "" {
						again.uuid = after.AssignedUUID
					}
					got, err := s.Registration.SaveAnnouncement(ctx, startTime, booterCaller, again.announcement("again"))
					switch verb {
					case inventory.VerbForget:
						wantCode(t, err, api.CodeConflict)
						if conflictWith(t, s, known.uuid).ID == w.ID {
							t.Error("the forgotten machine kept its ID")
						}
					case inventory.VerbAccept:
						if err != nil || got.State != api.Approved {
							t.Errorf("announcement after accept: %+v: %v", got, err)
						}
						if !slices.Contains(now.MACs, p.mac) || now.Serial != p.serial {
							t.Errorf("its evidence was not merged: %+v", now)
						}
						if after.State != api.Enrolled || after.ServerUUID != known.uuid || after.AssignedImage == nil || *after.AssignedImage != *nic.AssignedImage {
							t.Errorf("the NIC is not enrolled like the machine's other NIC: %+v", after)
						}
					default:
						if err != nil || got.State != api.AwaitingSetup || api.SameUUID(again.uuid, known.uuid) {
							t.Errorf("announcement of %s: %+v: %v", again.uuid, got, err)
						}
						if slices.Contains(now.MACs, p.mac) || after.ServerUUID != "" || after.State == api.Enrolled {
							t.Errorf("the NIC still belongs to the registered machine: %v, bound to %q", now.MACs, after.ServerUUID)
						}
					}
					checkStore(t, s)
				})
			}
		}
	})
}

// conflictWith returns the only machine that conflicts with the given one.
func conflictWith(t *testing.T, s *Fleet, uuid string) api.Machine {
	t.Helper()
	ms := must[[]api.Machine](t)(api.All(t.Context(), s.Machines, api.MachineFilter{State: api.MachineConflict}))
	var found []api.Machine
	for _, m := range ms {
		if m.Incumbent == uuid {
			found = append(found, m)
		}
	}
	if len(found) != 1 {
		t.Fatalf("%d machines conflict with %s, want 1", len(found), uuid)
	}
	return found[0]
}
