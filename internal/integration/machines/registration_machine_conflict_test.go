package machines_test

import (
	"encoding/json"
	"slices"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/domain/inventory"
)

// mixedHardware is test hardware that shares some evidence with another machine.
type mixedHardware struct {
	Machine
	disks []api.Disk
}

func (p mixedHardware) announcement(session string) api.Announcement {
	a := p.Machine.Announcement(session)
	if len(p.disks) == 0 {
		return a
	}
	var all map[string]any
	if err := json.Unmarshal(a.Sysinfo, &all); err != nil {
		panic(err)
	}
	all["Muster"] = map[string]any{"macs": []string{p.MAC}, "disks": p.disks}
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
	make func(known, other Machine) mixedHardware
}{
	{"two machines with one UUID", inventory.OneUUID, func(a, b Machine) mixedHardware { b.UUID = a.UUID; return mixedHardware{Machine: b} }},
	{"two machines with one UUID, in both byte orders", inventory.OneUUID, func(a, b Machine) mixedHardware {
		b.UUID = api.SwapUUID(a.UUID)
		return mixedHardware{Machine: b}
	}},
	{"blades with one serial", inventory.OneChassis, func(a, b Machine) mixedHardware {
		b.UUID, b.Serial = a.UUID, a.Serial
		return mixedHardware{Machine: b}
	}},
	{"serial changed by firmware", inventory.SerialChanged, func(a, b Machine) mixedHardware { a.Serial = b.Serial; return mixedHardware{Machine: a} }},
	{"UUID changed by a BMC", inventory.UUIDChanged, func(a, b Machine) mixedHardware { a.UUID = b.UUID; return mixedHardware{Machine: a} }},
	{"NIC moved", inventory.NICMoved, func(a, b Machine) mixedHardware { b.MAC = a.MAC; return mixedHardware{Machine: b} }},
	{"board swapped, with NIC and disks", inventory.BoardSwapped, func(a, b Machine) mixedHardware { b.MAC = a.MAC; return mixedHardware{b, a.Disks()[:1]} }},
	{"board swapped, with all disks", inventory.BoardSwapped, func(a, b Machine) mixedHardware { return mixedHardware{b, a.Disks()} }},
	{"board swapped, with the pool", inventory.BoardSwapped, func(a, b Machine) mixedHardware {
		d := api.Disk{Path: "/dev/sda", Serial: "NEW", Size: 1 << 30, Contents: []api.Content{{Kind: "zfs", Name: "muster", Stamp: a.UUID}}}
		return mixedHardware{b, []api.Disk{d}}
	}},
	{"disks moved to hardware that takes its UUID from them", inventory.DisksMoved, func(a, b Machine) mixedHardware { b.UUID = a.UUID; return mixedHardware{b, a.Disks()[1:]} }},
}

// TestConflictResolutions checks every resolution against every kind of conflict. The
// conflicting machine waits without changing the registered one. Each resolution that
// the case lists has its documented effect, and the others are rejected.
func TestConflictResolutions(t *testing.T) {
	verbs := map[string]api.Event{}
	for e, v := range registration.MachineVerbs {
		verbs[v] = e
	}
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		ctx := t.Context()
		SetUpSite(t, s)
		n := 0
		for _, c := range conflictCases {
			for _, verb := range []string{inventory.VerbAccept, inventory.VerbSeparate, inventory.VerbMoveNIC, inventory.VerbForget} {
				if n += 2; s.Shared() && !Thorough && n/2%5 != 0 {
					continue // the full suite runs all cases on PostgreSQL
				}
				t.Run(c.name+"/"+verb, func(t *testing.T) {
					known, other := MachineNo(n), MachineNo(n+1)
					AnnounceAndSurvey(t, s, known, StartTime)
					CompleteSetup(t, s, known, StartTime)
					prev := Must[api.Registration](t)(s.Registration.Registration(ctx, known.UUID))
					nic := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, known.MAC))
					p := c.make(known, other)
					before := Must[[]api.BootRecord](t)(s.At(StartTime, BooterCaller).ReportSightings(ctx, "b1", []api.Sighting{{MAC: p.MAC, At: StartTime}}))[0]
					_, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, p.announcement("new"))
					WantCode(t, err, api.CodeConflict)
					now := Must[api.Registration](t)(s.Registration.Registration(ctx, known.UUID))
					if now.State != prev.State || now.Serial != prev.Serial || !slices.Equal(now.MACs, prev.MACs) || now.NodeID != prev.NodeID || now.BoundKeyID != prev.BoundKeyID || len(now.Conflicts) != 1 {
						t.Fatalf("the registered machine changed to %+v", now)
					}
					w := conflictWith(t, s, known.UUID)
					if w.Case != string(c.kind) || w.BootMAC != p.MAC {
						t.Fatalf("conflicting machine: %+v", w)
					}
					_, err = s.At(StartTime, Ada).TransitionMachine(ctx, w.ID, verbs[verb])
					if !slices.Contains(c.kind.Verbs(), verb) {
						WantCode(t, err, api.CodeConflict)
						if conflictWith(t, s, known.UUID).ID != w.ID {
							t.Error("a rejected resolution changed the conflicting machine")
						}
						CheckStore(t, s)
						return
					}
					if err != nil {
						t.Fatal(err)
					}
					CheckStore(t, s)
					if ms := Must[[]api.Machine](t)(api.All(ctx, s.Registration.Machines, api.MachineFilter{State: api.MachineConflict})); slices.ContainsFunc(ms, func(m api.Machine) bool { return m.ID == w.ID }) {
						t.Error("the conflict is still listed")
					}
					now = Must[api.Registration](t)(s.Registration.Registration(ctx, known.UUID))
					if now.State != prev.State || now.NodeID != prev.NodeID || now.BoundKeyID != prev.BoundKeyID || len(now.Conflicts) != 0 {
						t.Errorf("the registered machine changed to %+v", now)
					}
					after := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, p.MAC))
					if after.Address != before.Address {
						t.Errorf("the NIC's address changed from %s to %s", before.Address, after.Address)
					}
					if p.MAC != known.MAC {
						if r := Must[api.BootRecord](t)(s.Netboot.BootRecord(ctx, known.MAC)); r.State != nic.State || r.Address != nic.Address || r.ServerUUID != nic.ServerUUID {
							t.Errorf("the registered machine's NIC changed to %+v", r)
						}
					}
					again := p
					if after.AssignedUUID != "" {
						again.UUID = after.AssignedUUID
					}
					got, err := s.Registration.SaveAnnouncement(ctx, StartTime, BooterCaller, again.announcement("again"))
					switch verb {
					case inventory.VerbForget:
						WantCode(t, err, api.CodeConflict)
						if conflictWith(t, s, known.UUID).ID == w.ID {
							t.Error("the forgotten machine kept its ID")
						}
					case inventory.VerbAccept:
						if err != nil || got.State != api.Approved {
							t.Errorf("announcement after accept: %+v: %v", got, err)
						}
						if !slices.Contains(now.MACs, p.MAC) || now.Serial != p.Serial {
							t.Errorf("its evidence was not merged: %+v", now)
						}
						if after.State != api.Enrolled || after.ServerUUID != known.UUID || after.AssignedImage == nil || *after.AssignedImage != *nic.AssignedImage {
							t.Errorf("the NIC is not enrolled like the machine's other NIC: %+v", after)
						}
					default:
						if err != nil || got.State != api.AwaitingSetup || api.SameUUID(again.UUID, known.UUID) {
							t.Errorf("announcement of %s: %+v: %v", again.UUID, got, err)
						}
						if slices.Contains(now.MACs, p.MAC) || after.ServerUUID != "" || after.State == api.Enrolled {
							t.Errorf("the NIC still belongs to the registered machine: %v, bound to %q", now.MACs, after.ServerUUID)
						}
					}
					CheckStore(t, s)
				})
			}
		}
	})
}

// conflictWith returns the only machine that conflicts with the given one.
func conflictWith(t *testing.T, s *Fixture, uuid string) api.Machine {
	t.Helper()
	ms := Must[[]api.Machine](t)(api.All(t.Context(), s.Registration.Machines, api.MachineFilter{State: api.MachineConflict}))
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
