package fleet

import (
	"encoding/json"
	"slices"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/fleet/registration"
	"muster.internal/internal/domain/inventory"
)

// parts is test hardware that shares some evidence with another machine.
type parts struct {
	box
	disks []api.Disk
}

func (p parts) announcement(session string) api.Announcement {
	a := p.box.announcement(session)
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

// namedCases lists the kinds of identity conflict. Each builds its hardware from a
// registered machine and an unknown one.
var namedCases = []struct {
	name string
	kind inventory.Case
	make func(known, other box) parts
}{
	{"two machines with one UUID", inventory.OneUUID, func(a, b box) parts { b.uuid = a.uuid; return parts{box: b} }},
	{"two machines with one UUID, in both byte orders", inventory.OneUUID, func(a, b box) parts { b.uuid = api.SwapUUID(a.uuid); return parts{box: b} }},
	{"blades with one serial", inventory.OneChassis, func(a, b box) parts { b.uuid, b.serial = a.uuid, a.serial; return parts{box: b} }},
	{"serial changed by firmware", inventory.SerialChanged, func(a, b box) parts { a.serial = b.serial; return parts{box: a} }},
	{"UUID changed by a BMC", inventory.UUIDChanged, func(a, b box) parts { a.uuid = b.uuid; return parts{box: a} }},
	{"NIC moved", inventory.NICMoved, func(a, b box) parts { b.mac = a.mac; return parts{box: b} }},
	{"board swapped, with NIC and disks", inventory.BoardSwapped, func(a, b box) parts { b.mac = a.mac; return parts{b, a.disks()[:1]} }},
	{"board swapped, with all disks", inventory.BoardSwapped, func(a, b box) parts { return parts{b, a.disks()} }},
	{"board swapped, with the pool", inventory.BoardSwapped, func(a, b box) parts {
		d := api.Disk{Path: "/dev/sda", Serial: "NEW", Size: 1 << 30, Contents: []api.Content{{Kind: "zfs", Name: "muster", Stamp: a.uuid}}}
		return parts{b, []api.Disk{d}}
	}},
	{"disks moved to hardware that takes its UUID from them", inventory.DisksMoved, func(a, b box) parts { b.uuid = a.uuid; return parts{b, a.disks()[1:]} }},
}

// TestEveryVerbOfEveryCase checks every resolution against every kind of conflict. The
// conflicting machine waits without changing the registered one. Each resolution that
// the case lists has its documented effect, and the others are rejected.
func TestEveryVerbOfEveryCase(t *testing.T) {
	verbs := map[string]api.Event{}
	for e, v := range registration.MachineVerbs {
		verbs[v] = e
	}
	engines(t, func(t *testing.T, s *Fleet) {
		ctx := t.Context()
		site(t, s)
		n := 0
		for _, c := range namedCases {
			for _, verb := range []string{inventory.VerbAccept, inventory.VerbSeparate, inventory.VerbMoveNIC, inventory.VerbForget} {
				t.Run(c.name+"/"+verb, func(t *testing.T) {
					if n += 2; s.Shared() && !slow && n/2%5 != 0 {
						t.Skip("the slow suite runs all cases on PostgreSQL")
					}
					known, other := boxNo(n), boxNo(n+1)
					awaiting(t, s, known, start)
					install(t, s, known, start)
					was := must[api.Registration](t)(s.Registration(ctx, known.uuid))
					card := must[api.BootRecord](t)(s.BootRecord(ctx, known.mac))
					p := c.make(known, other)
					before := must[[]api.BootRecord](t)(s.Sight(ctx, start, booterCaller, "b1", []api.Sighting{{MAC: p.mac, At: start}}))[0]
					_, err := s.Announce(ctx, start, booterCaller, p.announcement("new"))
					wantCode(t, err, api.CodeConflict)
					now := must[api.Registration](t)(s.Registration(ctx, known.uuid))
					if now.State != was.State || now.Serial != was.Serial || !slices.Equal(now.MACs, was.MACs) || now.NodeID != was.NodeID || now.BoundKeyID != was.BoundKeyID || len(now.Conflicts) != 1 {
						t.Fatalf("the registered machine changed to %+v", now)
					}
					w := waitingFor(t, s, known.uuid)
					if w.Case != string(c.kind) || w.BootMAC != p.mac {
						t.Fatalf("conflicting machine: %+v", w)
					}
					_, err = s.RaiseMachine(ctx, start, ada, w.ID, verbs[verb])
					if !slices.Contains(c.kind.Verbs(), verb) {
						wantCode(t, err, api.CodeConflict)
						if waitingFor(t, s, known.uuid).ID != w.ID {
							t.Error("a rejected resolution changed the conflicting machine")
						}
						healthy(t, s)
						return
					}
					if err != nil {
						t.Fatal(err)
					}
					healthy(t, s)
					if ms := must[[]api.Machine](t)(s.Machines(ctx, api.MachineFilter{State: api.MachineConflict})); slices.ContainsFunc(ms, func(m api.Machine) bool { return m.ID == w.ID }) {
						t.Error("the conflict is still listed")
					}
					now = must[api.Registration](t)(s.Registration(ctx, known.uuid))
					if now.State != was.State || now.NodeID != was.NodeID || now.BoundKeyID != was.BoundKeyID || len(now.Conflicts) != 0 {
						t.Errorf("the registered machine changed to %+v", now)
					}
					after := must[api.BootRecord](t)(s.BootRecord(ctx, p.mac))
					if after.Address != before.Address {
						t.Errorf("the NIC's address changed from %s to %s", before.Address, after.Address)
					}
					if p.mac != known.mac {
						if r := must[api.BootRecord](t)(s.BootRecord(ctx, known.mac)); r.State != card.State || r.Address != card.Address || r.ServerUUID != card.ServerUUID {
							t.Errorf("the registered machine's NIC changed to %+v", r)
						}
					}
					again := p
					if after.AssignedUUID != "" {
						again.uuid = after.AssignedUUID
					}
					got, err := s.Announce(ctx, start, booterCaller, again.announcement("again"))
					switch verb {
					case inventory.VerbForget:
						wantCode(t, err, api.CodeConflict)
						if waitingFor(t, s, known.uuid).ID == w.ID {
							t.Error("the forgotten machine kept its ID")
						}
					case inventory.VerbAccept:
						if err != nil || got.State != api.Approved {
							t.Errorf("announcement after accept: %+v: %v", got, err)
						}
						if !slices.Contains(now.MACs, p.mac) || now.Serial != p.serial {
							t.Errorf("its evidence was not merged: %+v", now)
						}
						if after.State != api.Enrolled || after.ServerUUID != known.uuid || after.AssignedImage == nil || *after.AssignedImage != *card.AssignedImage {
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
					healthy(t, s)
				})
			}
		}
	})
}

// waitingFor returns the only machine that conflicts with the given one.
func waitingFor(t *testing.T, s *Fleet, uuid string) api.Machine {
	t.Helper()
	ms := must[[]api.Machine](t)(s.Machines(t.Context(), api.MachineFilter{State: api.MachineConflict}))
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
