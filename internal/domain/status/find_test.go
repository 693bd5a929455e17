package status

import (
	"strings"
	"testing"

	"muster.internal/api"
)

func TestFind(t *testing.T) {
	f, r := mixedFleet()
	r.Machines = append(r.Machines, api.Machine{ID: "new", State: api.MachineConflict, UUID: uuidOf(4), Serial: "m001-id"})
	r.BootRecords = append(r.BootRecords, api.BootRecord{MAC: macOf(9), State: api.Discovered, ServiceTag: "SN98"})
	s := New(f, r)
	for ref, want := range map[string]string{
		"m001-id": "m001-id", "n1": "m001-id", "WEB01": "m001-id", "sn98": "m001-id", "52-54-0-0-0-1": "m001-id", "10.0.0.101": "m001-id", "m001": "m001-id",
		uuidOf(1): "m001-id", api.SwapUUID(uuidOf(1)): "m001-id", uuidOf(4): "m004-id", "new": "new", "m004-id": "m004-id", "x": "x-id", macOf(9): macOf(9),
	} {
		if k, err := s.Find(ref); err != nil || k.ID != want {
			t.Errorf("%s: got %q, %v; want %s", ref, k.ID, err, want)
		}
	}
	for ref, want := range map[string]api.Code{"": api.CodeNotFound, "m00": api.CodeNotFound, "web": api.CodeNotFound} {
		if _, err := s.Find(ref); !api.IsCode(err, want) {
			t.Errorf("%q: got %v, want %s", ref, err, want)
		}
	}
	if _, err := New(mixedFleet()).Find("4c4c"); !api.IsCode(err, api.CodeInvalid) {
		t.Errorf("an ambiguous prefix: got %v", err)
	}
}

func TestReportedNamesDoNotShadowOtherMachines(t *testing.T) {
	f, r := healthyFleet(2)
	r.BootRecords = []api.BootRecord{{MAC: macOf(1), State: api.Enrolled, ServerUUID: uuidOf(1)}}
	r.Registrations[1].Serial = "web01"
	r.Machines = append(r.Machines, api.Machine{ID: "impostor", State: api.MachineConflict, UUID: uuidOf(1), Serial: uuidOf(2), MACs: []string{macOf(1)}})
	s := New(f, r)
	for ref, want := range map[string]string{uuidOf(1): "m001-id", macOf(1): "m001-id", uuidOf(2): "m002-id", "web01": ""} {
		if k, err := s.Find(ref); k.ID != want {
			t.Errorf("%s: got %q, %v; want %q", ref, k.ID, err, want)
		}
	}
	if got := CommandArgument(uuidOf(1), uuidOf(2)); got != uuidOf(2) {
		t.Errorf("a command names machine 2 as %s", got)
	}
}

func TestNameOfTwoMachines(t *testing.T) {
	rename := func(r *Records, name string) { r.Registrations[0].Hostname, r.Nodes[0].Hostname = name, name }
	awaitSetup := func(r *Records) {
		r.Nodes, r.Registrations[1].State, r.Registrations[1].Hostname = r.Nodes[:1], api.AwaitingSetup, ""
	}
	for _, c := range []struct {
		ref, want string // want is "" if ref is ambiguous
		change    func(r *Records)
	}{
		{"SN97", "m001-id", func(r *Records) { rename(r, "sn97"); awaitSetup(r) }},
		{"SN97", "m001-id", func(r *Records) { r.Registrations[0].Serial = "SN97"; awaitSetup(r) }},
		{"SN97", "", func(r *Records) { r.Registrations[0].Serial = "SN97" }},
		{"SN97", "", func(r *Records) { rename(r, "sn97") }},
		{"web01", "m001-id", func(r *Records) { awaitSetup(r); r.Registrations[1].Hostname = "web01" }},
		{"52-54-00-00-00-02", "", func(r *Records) { rename(r, "52-54-00-00-00-02") }},
		{"10.0.0.102", "", func(r *Records) { rename(r, "10.0.0.102") }},
		{"m002-i", "", func(r *Records) { rename(r, "m002-i") }},
		{"0000000002", "", func(r *Records) { rename(r, "0000000002") }},
		{"8CX2P53", "", func(r *Records) {
			rename(r, "8cx2p53")
			r.Expected = []api.ExpectedMachine{{ID: "x-id", ExpectedRow: api.ExpectedRow{Serial: "8CX2P53"}}}
		}},
		{uuidOf(2), "m002-id", func(r *Records) { r.Registrations[0].Serial = uuidOf(2) }},
		{uuidOf(2), "m001-id", func(r *Records) { r.Nodes[0].ID, r.Registrations[1].Serial = uuidOf(2), "" }},
		{"web02", "m001-id", func(r *Records) { rename(r, "web02"); r.Nodes[1].State = api.NodeDecommissioned }},
		{"web02", "m001-id", func(r *Records) { rename(r, "web02"); r.Nodes, r.Registrations[1].State = r.Nodes[:1], api.Disabled }},
		{"web01", "m001-id", func(r *Records) {
			r.Nodes, r.Registrations[1].State, r.Registrations[1].Hostname = r.Nodes[:1], api.Pending, "web01"
		}},
		{"SN98", "m001-id", func(r *Records) {
			r.Machines = append(r.Machines, api.Machine{ID: "new", State: api.MachineConflict, Serial: "SN98"})
		}},
	} {
		f, r := healthyFleet(2)
		r.Nodes[0].Link.Linked = false // for a suggested command
		c.change(&r)
		s := New(f, r)
		if k, err := s.Find(c.ref); k.ID != c.want || c.want == "" && !api.IsCode(err, api.CodeInvalid) {
			t.Errorf("%s: got %q, %v; want %q", c.ref, k.ID, err, c.want)
		}
		for _, e := range s.entries() {
			printed := []string{e.ID, Argument(&e.MachineView, e.Name), Argument(&e.MachineView, e.Serial)}
			for _, item := range e.items {
				if !strings.HasSuffix(item.Command, "--code CODE") {
					printed = append(printed, item.Command[strings.LastIndex(item.Command, " ")+1:])
				}
			}
			for _, ref := range printed {
				if got := listNames(t, s, api.MachineViewFilter{Name: ref}); len(got) != 1 {
					t.Errorf("with %s shared, %s stands for %q", c.ref, ref, got)
				} else if k, err := s.Find(ref); k.ID != e.ID {
					t.Errorf("with %s shared, %s is printed for %s, but finds %q, %v", c.ref, ref, e.ID, k.ID, err)
				}
			}
		}
	}
}

func TestStrangersTakeNoNameFromANode(t *testing.T) {
	for _, ref := range []string{"web01", "SN98", macOf(1), "10.0.0.101"} {
		asked := api.Registration{ServerUUID: uuidOf(9), State: api.Pending, Hostname: ref, Serial: ref, MACs: []string{macOf(1)}}
		booted := asked
		booted.State = api.AwaitingSetup
		for id, add := range map[string]func(r *Records){
			"pending": func(r *Records) { r.Registrations = append(r.Registrations, asked) },
			"booted":  func(r *Records) { r.Registrations = append(r.Registrations, booted) },
			"conflict": func(r *Records) {
				r.Machines = append(r.Machines, api.Machine{ID: "new", State: api.MachineConflict, Serial: ref})
			},
			"seen": func(r *Records) {
				r.BootRecords = append(r.BootRecords, api.BootRecord{MAC: macOf(9), State: api.Discovered, ServiceTag: ref})
			},
		} {
			f, r := healthyFleet(1)
			if !New(f, r).Selects(ref, uuidOf(1)) {
				t.Errorf("%s does not select the node", ref)
			}
			add(&r)
			s := New(f, r)
			if k, err := s.Find(ref); k.ID != "m001-id" || s.Selects(ref, uuidOf(1)) {
				t.Errorf("%s, %s: got %q, %v; want the node, with a rival", id, ref, k.ID, err)
			}
			for _, e := range s.entries() {
				if k, err := s.Find(e.ID); k.ID != e.ID {
					t.Errorf("%s, %s: the ID %s finds %q, %v", id, ref, e.ID, k.ID, err)
				}
			}
		}
	}
}

func TestKeptNameRanksBetweenANodeAndAStranger(t *testing.T) {
	for name, want := range map[string]string{"old01": "kept", "web01": "m001-id"} {
		f, r := healthyFleet(1)
		r.Machines = append(r.Machines, api.Machine{ID: "kept", State: api.MachineKnown, ServerUUID: uuidOf(8), Kept: api.Kept{Hostname: name}})
		r.Registrations = append(r.Registrations,
			api.Registration{ServerUUID: uuidOf(8), State: api.AwaitingSetup, Hostname: name},
			api.Registration{ServerUUID: uuidOf(9), State: api.Pending, Hostname: name})
		if got, err := New(f, r).Find(name); got.ID != want {
			t.Errorf("%s finds %q, %v; want %q", name, got.ID, err, want)
		}
	}
}
