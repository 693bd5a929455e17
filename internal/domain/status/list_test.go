package status

import (
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
)

// listNames follows the cursors and returns the names on all pages.
func listNames(t *testing.T, s *Snapshot, f api.MachineViewFilter) (names []string) {
	t.Helper()
	for {
		page, err := s.List(f)
		if err != nil {
			t.Fatal(err)
		}
		if f.After != "" && len(page.Items) == 0 {
			t.Errorf("%+v: the cursor leads to an empty page", f)
		}
		for _, v := range page.Items {
			names = append(names, strings.TrimPrefix(v.Name, "web0"))
		}
		if f.After = page.Next; f.After == "" {
			return names
		}
	}
}

func TestList(t *testing.T) {
	s := New(mixedFleet())
	for f, want := range map[api.MachineViewFilter]string{
		{}:                         "1 2 3 4 x",
		{Sort: api.SortByStatus}:   "x 1 4 3 2",
		{Sort: api.SortByRack}:     "2 4 1 3 x",
		{Sort: api.SortBySerial}:   "x 4 3 2 1",
		{Sort: api.SortByCPUs}:     "x 3 1 4 2",
		{Sort: api.SortByMemory}:   "x 4 3 2 1",
		{Sort: api.SortByLastSeen}: "x 4 3 2 1",
		{Search: "WEB"}:            "1 2 3 4",
		{Search: "web sn97"}:       "2",
		{Search: "52-54-0-0-0-3"}:  "3",
		{Search: "10.0.0.104"}:     "4",
		{Search: uuidOf(1)}:        "1",
		{Status: "in_service"}:     "1 4",
		{Selector: "rack=r1"}:      "1 3",
		{Selector: "rack=r9"}:      "",
		{NeedsAttention: true}:     "2",
		{Selector: "rack=r1,vendor=ACME,policy=in_service"}: "1",
	} {
		for _, f.Limit = range []int{0, 1, 2} {
			got := listNames(t, s, f)
			f.Descending = true
			reversed := listNames(t, s, f)
			f.Descending = false
			if slices.Reverse(reversed); strings.Join(got, " ") != want || !slices.Equal(got, reversed) {
				t.Errorf("%+v: got %q, and %q from the end; want %q", f, got, reversed, want)
			}
		}
	}

	page, _ := s.List(api.MachineViewFilter{Search: "web", Status: "in_service", Limit: 1})
	if want := map[string]int{"in_service": 2, "cordoned": 1, "disconnected": 1}; page.Total != 2 || !cmp.Equal(page.Counts, want) {
		t.Errorf("total %d, counts %v; want 2, %v", page.Total, page.Counts, want)
	}
	for _, f := range []api.MachineViewFilter{{Sort: "age"}, {Status: "fine"}, {Selector: "rakc"}, {After: "web01"}, {After: page.Next, Sort: api.SortByRack}} {
		if _, err := s.List(f); !api.IsCode(err, api.CodeInvalid) {
			t.Errorf("%+v: got %v, want an invalid argument", f, err)
		}
	}
	if got := listNames(t, s.Replace("m001-id", Records{}), api.MachineViewFilter{After: page.Next}); strings.Join(got, " ") != "2 3 4 x" {
		t.Errorf("after the deletion of the cursor's machine: got %q", got)
	}
}

func TestSearchBeyondIdentifiers(t *testing.T) {
	f, r := mixedFleet()
	f.Hardware[uuidOf(1)] = SummarizeHardware(api.Hardware{BMCAddress: "10.9.0.1", Disks: []api.HardwareDisk{{Disk: api.Disk{Serial: "ZA1B2C"}}},
		NICs: []api.NIC{{Neighbor: &api.Neighbor{Name: "leaf-7", Chassis: "0c:42:a1:00:00:07"}}, {}}, Foreign: []api.ForeignName{{Name: "legacy-vm"}}})
	f.Power = map[string]api.MachinePower{uuidOf(2): {BMC: &api.BMC{Address: "10.9.0.2:623"}, State: api.PowerOff}}
	f.Target.Guests = []api.Guest{{Name: "mail-1", Node: "n3"}}
	f.Nodes["n2"] = NodeFacts{Load: &api.Load{}, OwnGuests: []string{"builder"}}
	f.Nodes["n4"] = NodeFacts{Load: &api.Load{}, Disks: []api.NodeDisk{{Disk: api.Disk{Serial: "PULLED1"}, Policy: api.DiskPolicyInService, MissingSince: &now}}}
	r.Machines[2].Note, r.Machines[3].Note, r.Registrations[3].Product, r.Expected[0].BMC = "Fan is loud", "on loan", "PowerEdge R650", "10.9.0.5"
	r.Nodes[0].Link.Image.Digest, r.BootRecords[2].AssignedImage = "sha256:a", &api.ImageRef{Digest: "sha256:a"}
	s := New(f, r)
	for search, want := range map[string]string{
		"10.9.0.1": "1", "10.9.0.2": "2", "10.9.0.5": "x", "za1b2c": "1", "pulled1": "4", "leaf-7": "1", "0C-42-A1-00-00-07": "1",
		"legacy-vm": "1", "mail-1": "3", "builder": "2", "loud fan": "3", "loan": "4", "acme r650": "4",
	} {
		if got := strings.Join(listNames(t, s, api.MachineViewFilter{Search: search}), " "); got != want {
			t.Errorf("%q finds %q, want %q", search, got, want)
		}
	}
	if page, _ := s.List(api.MachineViewFilter{ImageDigest: "sha256:a"}); page.Total != 2 || page.Items[0].Name != "web01" || page.Items[1].Name != "web03" {
		t.Errorf("the nodes of an image: %+v", page)
	}
	page, _ := s.List(api.MachineViewFilter{})
	if off, on := page.Items[1], page.Items[3]; off.Power != api.PowerOff || off.Load != nil || on.Power != "" || on.Load == nil {
		t.Errorf("want the power state only with a BMC, and the load only while connected:\n%+v\n%+v", off, on)
	}
}
