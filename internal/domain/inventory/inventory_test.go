package inventory_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"

	"pgregory.net/rapid"
)

var update = flag.Bool("update", false, "rewrite the golden files")

const uuid = "00112233-4455-6677-8899-aabbccddeea1"

func loadSamples(t testing.TB) map[string]json.RawMessage {
	b, err := os.ReadFile("testdata/samples.json")
	if err != nil {
		t.Fatal(err)
	}
	all := map[string]json.RawMessage{}
	if err := json.Unmarshal(b, &all); err != nil {
		t.Fatal(err)
	}
	delete(all, "_about")
	return all
}

// TestStockSysinfo checks the facts and the redacted form of stock SmartOS agents'
// objects.
func TestStockSysinfo(t *testing.T) {
	out := map[string]any{}
	for name, s := range loadSamples(t) {
		f, err := inventory.Parse(s)
		if err != nil { // two samples have no UUID, so add one
			if !strings.Contains(err.Error(), "sysinfo.UUID") {
				t.Errorf("%s: %v", name, err)
			}
			var o map[string]any
			json.Unmarshal(s, &o)
			o["UUID"] = uuid
			s, _ = json.Marshal(o)
			if f, err = inventory.Parse(s); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
		red, err := inventory.Redact(s)
		if err != nil || strings.Contains(string(red), "guest:guest") {
			t.Errorf("%s: %v: a password is left in %s", name, err, red)
		}
		again, err := inventory.Parse(red)
		if err != nil || !reflect.DeepEqual(f, again) {
			t.Errorf("%s: redacting changed the facts", name)
		}
		out[name] = f
	}
	got, _ := json.MarshalIndent(out, "", " ")
	f := filepath.Join("testdata", "facts.json")
	if *update {
		os.WriteFile(f, append(got, '\n'), 0o644)
	}
	if want, _ := os.ReadFile(f); string(want) != string(got)+"\n" {
		t.Errorf("%s: got\n%s", f, got)
	}
}

func agentFacts() inventory.Facts {
	return inventory.Facts{
		UUID: uuid, Hostname: "52-54-00-00-00-01", Manufacturer: "QEMU", Product: "Standard PC", Serial: "LAB-1", MemoryMiB: 512, CPUs: 2,
		MACs: []string{"52:54:00:00:00:01", "52:54:00:00:00:02"}, AdminMAC: "52:54:00:00:00:01", AdminIP: "10.77.0.101",
		Tags:      map[string][]string{"52:54:00:00:00:01": {"admin"}},
		Disks:     []api.Disk{{Path: "/dev/vdb", Serial: "d1", Size: 4 << 30, Transport: "virtio", Contents: []api.Content{{Kind: "zpool", Name: "zones", GUID: "1", Stamp: uuid}}}},
		PublicKey: "abc", Version: "1", Firmware: "uefi", RootMiB: 20480,
	}
}

func TestSysinfoRoundTrip(t *testing.T) {
	got, err := inventory.Parse(agentFacts().Sysinfo())
	if err != nil || !reflect.DeepEqual(got, agentFacts()) {
		t.Errorf("%v\n got %+v\nwant %+v", err, got, agentFacts())
	}
}

// Announcements and surveys must apply the same limits to disks.
func TestDiskLimitsMatchForAnnouncementAndSurvey(t *testing.T) {
	many := func(n int) (ds []api.Disk) {
		for i := range n {
			ds = append(ds, api.Disk{Path: fmt.Sprintf("/dev/sd%d", i), Size: 1})
		}
		return ds
	}
	one := func(d api.Disk) []api.Disk { return []api.Disk{d} }
	for name, c := range map[string]struct {
		disks []api.Disk
		want  string // ok, warning or error
	}{
		"none":                     {nil, "ok"},
		"1024":                     {many(1024), "ok"},
		"1025":                     {many(1025), "error"},
		"a long model":             {one(api.Disk{Path: "a", Model: strings.Repeat("m", 512)}), "ok"},
		"model too long":           {one(api.Disk{Path: "a", Model: strings.Repeat("é", 1025)}), "warning"},
		"no path":                  {one(api.Disk{Size: 1}), "warning"},
		"a negative size":          {one(api.Disk{Path: "a", Size: -1}), "warning"},
		"an absurd size":           {one(api.Disk{Path: "a", Size: 1 << 62}), "warning"},
		"128 partitions":           {one(api.Disk{Path: "a", Contents: make([]api.Content, 128)}), "ok"},
		"too many contents":        {one(api.Disk{Path: "a", Contents: make([]api.Content, 257)}), "error"},
		"too many paths":           {one(api.Disk{Path: "a", Paths: make([]string, 257)}), "error"},
		"a terminal's control":     {one(api.Disk{Path: "a", Serial: "\x1b[2J"}), "warning"},
		"a line break in contents": {one(api.Disk{Path: "a", Contents: []api.Content{{Name: "x\ny"}}}), "warning"},
	} {
		outcome := func(warnings []api.InventoryWarning, err error) string {
			switch {
			case err != nil:
				return "error"
			case len(warnings) > 0:
				return "warning"
			}
			return "ok"
		}
		f := agentFacts()
		f.Disks = c.disks
		announced, err := inventory.Parse(f.Sysinfo())
		if got := outcome(announced.Warnings, err); got != c.want {
			t.Errorf("%s, announced: %s (%v, %v), want %s", name, got, announced.Warnings, err, c.want)
		}
		surveyed, warnings, err := inventory.CleanDisks("disks", c.disks)
		if got := outcome(warnings, err); got != c.want {
			t.Errorf("%s, surveyed: %s (%v, %v), want %s", name, got, warnings, err, c.want)
		}
		if len(surveyed)+len(announced.Disks) > 0 && !reflect.DeepEqual(surveyed, announced.Disks) {
			t.Errorf("%s: surveyed %+v, announced %+v", name, surveyed, announced.Disks)
		}
	}
}

func TestBadSysinfoNamesTheField(t *testing.T) {
	with := func(key string, v any) string {
		var o map[string]any
		json.Unmarshal(agentFacts().Sysinfo(), &o)
		o[key] = v
		b, _ := json.Marshal(o)
		return string(b)
	}
	for _, c := range []struct{ in, field string }{
		{"", "sysinfo"}, {"[]", "sysinfo"}, {`"x"`, "sysinfo"}, {"{} {}", "sysinfo"}, {"{", "sysinfo"},
		{strings.Repeat(" ", 6<<20), "sysinfo"},
		{`{"UUID":` + strings.Repeat("[", 100000), "sysinfo"},
		{with("UUID", nil), "sysinfo.UUID"},
		{with("UUID", "00000000-0000-0000-0000-000000000000"), "sysinfo.UUID"},
		{with("UUID", []int{1}), "sysinfo.UUID"},
	} {
		_, err := inventory.Parse([]byte(c.in))
		p, ok := err.(*api.Problem)
		if !ok || p.Code != api.CodeInvalid || len(p.Errors) != 1 || p.Errors[0].Field != c.field {
			t.Errorf("%.60q: got %v, want an error for field %s", c.in, err, c.field)
		}
	}
	raw := func(members string) string { return `{"UUID":"` + uuid + `",` + members + `}` }
	for _, c := range []struct{ in, field string }{
		{raw("\"Product\":\"a\xffb\""), "sysinfo.Product"},
		{raw("\"Product\":\"a\x01b\""), "sysinfo.Product"},
		{raw(`"x":{"y":[0,1e400]}`), "sysinfo.x.y[1]"},
		{raw(`"x":[{"y":1,"y":2}]`), "sysinfo.x[0].y"},
		{raw(`"x\u0000":1`), "sysinfo.x\ufffd"},
		{raw(`"CPU Total Cores":99999999`), "sysinfo.CPU Total Cores"},
		{raw(`"Muster":{"foreign":[{"kind":"vm","name":"a\tb"}]}`), "sysinfo.Muster.foreign[0].name"},
		{raw(`"Muster":{"revisions":{"bios":{"version":3}}}`), "sysinfo.Muster.revisions.bios.version"},
		{raw(`"Muster":{"revisions":{"disks":{"a":"\u001b"}}}`), "sysinfo.Muster.revisions.disks.a"},
		{with("Serial Number", map[string]any{}), "sysinfo.Serial Number"},
		{with("Serial Number", "a\x00b"), "sysinfo.Serial Number"},
		{with("Serial Number", strings.Repeat("x", 5000)), "sysinfo.Serial Number"},
		{with("MiB of Memory", "much"), "sysinfo.MiB of Memory"},
		{with("MiB of Memory", 1.5), "sysinfo.MiB of Memory"},
		{with("Network Interfaces", []int{}), "sysinfo.Network Interfaces"},
		{with("Network Interfaces", map[string]any{"e0": 1}), "sysinfo.Network Interfaces.e0"},
		{with("Network Interfaces", map[string]any{"e0": map[string]any{"MAC Address": "zz"}}), "sysinfo.Network Interfaces.e0.MAC Address"},
		{with("Disks", map[string]any{"d": map[string]any{"Size in GB": "9223372036854775807"}}), "sysinfo.Disks.d.Size in GB"},
		{with("Muster", map[string]any{"macs": []any{1}}), "sysinfo.Muster.macs"},
		{with("Muster", map[string]any{"boot_mac": "x"}), "sysinfo.Muster.boot_mac"},
		{with("Muster", map[string]any{"disks": []any{map[string]any{"path": "", "size": 1}}}), "sysinfo.Muster.disks[0].path"},
		{with("Muster", map[string]any{"disks": []any{map[string]any{"path": "a", "size": "big"}}}), "sysinfo.Muster.disks[0].size"},
		{with("Muster", 1), "sysinfo.Muster"},
	} {
		f, stored, err := inventory.Read([]byte(c.in))
		if err != nil || len(f.Warnings) != 1 || f.Warnings[0].Field != c.field {
			t.Errorf("%.90q: got %v, %v; want a warning for field %s", c.in, f.Warnings, err, c.field)
		}
		if json.Unmarshal(stored, new(any)) != nil || strings.Contains(string(stored), `\u0000`) {
			t.Errorf("%.90q was stored as %s", c.in, stored)
		}
	}
}

// A list with an unreadable entry must not count as a complete scan.
func TestDamagedWorkloadListIsNotComplete(t *testing.T) {
	f, err := inventory.Parse([]byte(`{"UUID":"` + uuid + `","Muster":{"foreign":[7,{"kind":"vm","name":"a"}]}}`))
	if err != nil || inventory.HardwareOf(f).ForeignScanned {
		t.Errorf("sysinfo: %+v, %v", f, err)
	}
	var h api.Hardware
	if _, err := inventory.DecodeReport([]byte(`{"foreign_looked_for":true,"foreign":[7]}`), "", &h); err != nil || h.ForeignScanned {
		t.Errorf("hardware: %+v, %v", h, err)
	}
}

func TestRedact(t *testing.T) {
	in := `{"Boot Parameters":{"root_shadow":"$6$planted","rabbitmq":"u:planted:1:2","Muster.Bus":{"p":"planted"},"boot_args":"console=ttyS0 muster.bus=muster:planted:10.0.0.1:5672 quiet","list":["root_shadow=planted,x=1"],"plain":"stays"}}`
	got, err := inventory.Redact([]byte(in))
	if err != nil || strings.Contains(string(got), "planted") || !strings.Contains(string(got), "stays") || !strings.Contains(string(got), "quiet") {
		t.Errorf("%v: %s", err, got)
	}
	if got := inventory.RedactLine("a muster.bus=u:p:1:2 b"); got != "a muster.bus=REDACTED b" {
		t.Error(got)
	}
}

func TestRealSerial(t *testing.T) {
	for in, want := range map[string]string{
		"": "", "  ": "", "To Be Filled By O.E.M.": "", "Default string": "", "0123456789": "", "0000000": "", "XXXX": "", "--": "",
		"4QENZE2": "4QENZE2", " S2480 \t25X ": "S2480 25X", "10": "10",
	} {
		if got := inventory.RealSerial(in); got != want {
			t.Errorf("%q: got %q, want %q", in, got, want)
		}
	}
}

func TestSharedUUIDs(t *testing.T) {
	for _, s := range []string{"00020003-0004-0005-0006-000700080009", "03000200-0400-0500-0006-000700080009"} {
		if !inventory.SharedUUID(s) {
			t.Errorf("SharedUUID(%s) = false, want true", s)
		}
	}
	if inventory.SharedUUID(uuid) || inventory.SharedUUID("00000000-0000-0000-0000-ac1f6b2c3d0a") {
		t.Error("a unique UUID, or one that ends in the MAC address, is treated as shared")
	}
	if got := api.SwapUUID(uuid); got != "33221100-5544-7766-8899-aabbccddeea1" || api.SwapUUID(got) != uuid {
		t.Errorf("SwapUUID returned %s", got)
	}
}

func TestJudge(t *testing.T) {
	const shared = "03000200-0400-0500-0006-000700080009"
	known := inventory.Evidence{UUID: uuid, Serial: "S1", MACs: []string{"a", "b"}, Disks: []string{"d", "e"}}
	for _, c := range []struct {
		name   string
		change func(k, n *inventory.Evidence)
		want   inventory.Outcome
	}{
		{"unchanged", func(k, n *inventory.Evidence) {}, inventory.Same},
		{"UUID in the other byte order", func(k, n *inventory.Evidence) { n.UUID = api.SwapUUID(uuid) }, inventory.Same},
		{"NIC added", func(k, n *inventory.Evidence) { n.MACs = []string{"c", "a"} }, inventory.Same},
		{"all disks new", func(k, n *inventory.Evidence) { n.Disks = []string{"x"} }, inventory.Same},
		{"NICs replaced", func(k, n *inventory.Evidence) { n.MACs = []string{"c"} }, inventory.Same},
		{"no serials", func(k, n *inventory.Evidence) { k.Serial, n.Serial = "", "" }, inventory.Same},
		{"UUID only", func(k, n *inventory.Evidence) { *k = inventory.Evidence{UUID: uuid} }, inventory.Same},
		{"different board with the same UUID", func(k, n *inventory.Evidence) { n.Serial, n.MACs, n.Disks = "S2", []string{"c"}, []string{"x"} }, inventory.Conflict},
		{"blade in the same chassis", func(k, n *inventory.Evidence) { n.MACs, n.Disks = []string{"c"}, []string{"x"} }, inventory.Conflict},
		{"disks moved, same UUID from the stamp", func(k, n *inventory.Evidence) { n.Serial, n.MACs = "S2", []string{"c"} }, inventory.Conflict},
		{"clone without serial", func(k, n *inventory.Evidence) { n.Serial, n.MACs = "", []string{"c"} }, inventory.Conflict},
		{"clone without serial and NICs", func(k, n *inventory.Evidence) { n.Serial, n.MACs, n.Disks = "", nil, []string{"x"} }, inventory.Conflict},
		{"another machine", func(k, n *inventory.Evidence) {
			*n = inventory.Evidence{UUID: "11111111-0000-0000-0000-000000000001", Serial: "S2", MACs: []string{"c"}}
		}, inventory.New},
		{"firmware lost its UUID", func(k, n *inventory.Evidence) { n.UUID = "11111111-0000-0000-0000-000000000001" }, inventory.Conflict},
		{"disks in another machine", func(k, n *inventory.Evidence) {
			n.UUID, n.Serial, n.MACs = "11111111-0000-0000-0000-000000000001", "S2", []string{"c"}
		}, inventory.Conflict},
		{"one disk in another machine", func(k, n *inventory.Evidence) {
			n.UUID, n.Serial, n.MACs, n.Disks = "11111111-0000-0000-0000-000000000001", "S2", []string{"c"}, []string{"d", "x"}
		}, inventory.New},
		{"default UUID, another board", func(k, n *inventory.Evidence) { k.UUID, n.UUID, n.MACs, n.Disks = shared, shared, []string{"c"}, nil }, inventory.Conflict},
		{"default UUID, same board", func(k, n *inventory.Evidence) { k.UUID, n.UUID = shared, shared }, inventory.Same},
		{"same key", func(k, n *inventory.Evidence) { k.Key, n.Key = "k", "k" }, inventory.Same},
		{"new key", func(k, n *inventory.Evidence) { k.Key, n.Key = "k", "l" }, inventory.SameHardwareNewKey},
		{"no key presented", func(k, n *inventory.Evidence) { k.Key = "k" }, inventory.Same},
		{"key on other hardware", func(k, n *inventory.Evidence) {
			k.Key, n.Key, n.UUID, n.MACs = "k", "k", "11111111-0000-0000-0000-000000000001", []string{"c"}
		}, inventory.SameKeyNewHardware},
	} {
		k, n := known, known
		c.change(&k, &n)
		if v := inventory.Judge(k, n); v.Outcome != c.want || v.Reason == "" {
			t.Errorf("%s: got %+v, want %s", c.name, v, c.want)
		}
	}
}

// Judge must never panic, must always give a reason, and must reach the same outcome
// with its arguments swapped.
func TestJudgeIsTotalAndSymmetric(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		draw := func(label string) inventory.Evidence {
			return inventory.Evidence{
				UUID:   rapid.SampledFrom([]string{"", uuid, api.SwapUUID(uuid), "03000200-0400-0500-0006-000700080009", "x"}).Draw(t, label+" uuid"),
				Serial: rapid.SampledFrom([]string{"", "S1", "S2"}).Draw(t, label+" serial"),
				MACs:   rapid.SliceOfN(rapid.SampledFrom([]string{"a", "b", "c"}), 0, 2).Draw(t, label+" macs"),
				Disks:  rapid.SliceOfN(rapid.SampledFrom([]string{"d", "e"}), 0, 2).Draw(t, label+" disks"),
				Key:    rapid.SampledFrom([]string{"", "k", "l"}).Draw(t, label+" key"),
			}
		}
		a, b := draw("known"), draw("newcomer")
		v, w := inventory.Judge(a, b), inventory.Judge(b, a)
		if v.Reason == "" || v.Outcome != w.Outcome {
			t.Fatalf("%+v and %+v", v, w)
		}
		if a.Serial != "" && b.Serial != "" && a.Serial != b.Serial && v.Outcome == inventory.Same && !slices.ContainsFunc(a.MACs, func(m string) bool { return slices.Contains(b.MACs, m) }) {
			t.Fatalf("merged two machines: %+v", v)
		}
	})
}

func TestSharedWWNDoesNotJoinMachines(t *testing.T) {
	blade := func(mac, diskSerial string) inventory.Evidence {
		return inventory.Facts{UUID: "4c4c4544-0044-5a10-8036-c7c04f4a5933", Serial: "8DZ6J93", MACs: []string{mac},
			Disks: []api.Disk{{WWN: "naa.5000c500a1b2c3d4", Serial: diskSerial}}}.Evidence()
	}
	for serial, want := range map[string]inventory.Outcome{"A": inventory.Same, "": inventory.Same, "B": inventory.Conflict} {
		if v := inventory.Judge(blade("3c:ec:ef:00:00:01", "A"), blade("3c:ec:ef:00:00:02", serial)); v.Outcome != want {
			t.Errorf("disk serial number %q: %+v", serial, v)
		}
	}
}

func TestEvidenceOmitsSharedValues(t *testing.T) {
	f := agentFacts()
	f.Serial, f.MACs = "Default string", append(f.MACs, "00:e0:4c:68:00:01")
	f.Disks = append(f.Disks, api.Disk{Path: "/dev/sdz", Serial: "stick", Removable: true}, api.Disk{Path: "/dev/sdy"})
	e := f.Evidence()
	if e.Serial != "" || len(e.MACs) != 2 || len(e.Disks) != 1 {
		t.Errorf("%+v", e)
	}
	r := api.Registration{ServerUUID: f.UUID, Serial: f.Serial, MACs: f.MACs, Disks: f.Disks}
	if fmt.Sprint(inventory.BuiltinShared().EvidenceOf(r)) != fmt.Sprint(e) {
		t.Error("a registration's evidence differs from that of its facts")
	}
}

func FuzzParse(f *testing.F) {
	for _, s := range loadSamples(f) {
		f.Add([]byte(s))
	}
	f.Add([]byte(agentFacts().Sysinfo()))
	for _, name := range []string{"", "c1\x7f0d0"} {
		f.Add([]byte(`{"UUID":"` + uuid + `","Disks":{"` + name + `":{}}}`))
	}
	f.Add([]byte(`{"UUID":"` + uuid + `","MiB of Memory":-1,"Disks":{"c1t5000CCA02203FAFDd0":{"Size in GB":"600"}},"x":"\u0000"}`))
	f.Fuzz(func(t *testing.T, b []byte) {
		facts, err := inventory.Parse(b)
		if err != nil {
			if !api.IsCode(err, api.CodeInvalid) {
				t.Errorf("got %v, want an invalid-input error", err)
			}
			return
		}
		if _, err := inventory.Redact(b); err != nil {
			t.Errorf("Parse succeeded but Redact failed: %v", err)
		}
		again, err := inventory.Parse(facts.Sysinfo())
		if err != nil || again.UUID != facts.UUID || again.Serial != facts.Serial || !slices.Equal(again.MACs, facts.MACs) {
			t.Errorf("%v: %+v became %+v", err, facts, again)
		}
		inventory.Judge(facts.Evidence(), again.Evidence())
	})
}
