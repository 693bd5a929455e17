package inventory

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
)

// formatSteps renders an import plan with one line per row.
func formatSteps(steps []ImportStep) string {
	var b strings.Builder
	for _, st := range steps {
		fmt.Fprintf(&b, "%d %s %s", st.Line.Line, st.Line.Name, st.Line.Outcome)
		for _, c := range st.Line.Changes {
			fmt.Fprintf(&b, " [%s: %s -> %s]", c.Field, c.From, c.To)
		}
		for _, e := range st.Line.Errors {
			fmt.Fprintf(&b, " (%s: %s)", e.Field, e.Message)
		}
		b.WriteString("\n")
	}
	return b.String()
}

func TestPlanImport(t *testing.T) {
	at := time.Date(2026, 3, 4, 5, 6, 7, 0, time.UTC)
	before := []api.ExpectedMachine{
		{ID: "x1", ImportedAt: at, ExpectedRow: api.ExpectedRow{Serial: "S1", MACs: []string{"52:54:00:00:00:01"}, Hostname: "web1", Labels: map[string]string{"rack": "r1"}}},
		{ID: "x2", ImportedAt: at, ExpectedRow: api.ExpectedRow{Serial: "S2", Hostname: "web2"}, ServerUUID: "u2"},
		{ID: "x3", ImportedAt: at, ExpectedRow: api.ExpectedRow{MACs: []string{"52:54:00:00:00:03"}}},
	}
	for _, c := range []struct {
		what string
		rows []api.ExpectedRow
		want string
	}{
		{"unchanged", []api.ExpectedRow{{Serial: "s1", MACs: []string{"5254.0000.0001"}, Hostname: "WEB1", Rack: "r1"}, {Serial: "S2", Hostname: "web2"}},
			"1 WEB1 same\n2 web2 same\n"},
		{"different formatting is not a change", []api.ExpectedRow{{Serial: " S1 ", MACs: []string{"52-54-0-0-0-1", "525400000001"}, Hostname: "web1", Rack: "r1"}}, "1 web1 same\n"},
		{"changed before it is matched", []api.ExpectedRow{{Serial: "S1", MACs: []string{"52:54:00:00:00:01"}, Hostname: "db1", Rack: "r2", Layout: "mirror", Pool: "btrfs"}},
			"1 db1 change [hostname: web1 -> db1] [pool:  -> btrfs] [layout:  -> mirror] [labels: rack=r1 -> rack=r2]\n"},
		{"matched by MAC address only", []api.ExpectedRow{{MACs: []string{"52:54:00:00:00:03"}, Serial: "S3"}}, "1 S3 change [serial:  -> S3]\n"},
		{"labels changed after it is matched", []api.ExpectedRow{{Serial: "S2", Hostname: "web2", Labels: map[string]string{"role": "db"}}}, "1 web2 change [labels:  -> role=db]\n"},
		{"hostname changed after it is matched", []api.ExpectedRow{{Serial: "S2", Hostname: "web3"}},
			"1 web3 refused [hostname: web2 -> web3] (hostname: imported as \"web2\" and already matched to machine u2, so only labels can be changed; to change more, run \"muster machine forget --imported web2\" first)\n"},
		{"hostname moves between two machines", []api.ExpectedRow{{Serial: "S1", MACs: []string{"52:54:00:00:00:01"}, Hostname: "n3", Rack: "r1"}, {MACs: []string{"52:54:00:00:00:03"}, Hostname: "web1"}},
			"1 n3 change [hostname: web1 -> n3]\n2 web1 change [hostname:  -> web1]\n"},
		{"reserved hostname", []api.ExpectedRow{{Serial: "S9", Hostname: "web1"}},
			"1 web1 refused (hostname: hostname web1 is reserved for the machine with serial number S1, imported 2026-03-04)\n"},
		{"duplicates in one table", []api.ExpectedRow{{Line: 7, Serial: "A1", Hostname: "h1"}, {Line: 9, Serial: "a1", MACs: []string{"52:54:00:00:00:09"}}, {Line: 11, MACs: []string{"52:54:00:00:00:09"}, Hostname: "h1"}},
			"7 h1 refused (serial: serial number a1 is also on line 9) (hostname: hostname h1 is also on line 11)\n" +
				"9 a1 refused (serial: serial number a1 is also on line 7) (macs: MAC address 52:54:00:00:00:09 is also on line 11)\n" +
				"11 h1 refused (macs: MAC address 52:54:00:00:00:09 is also on line 9) (hostname: hostname h1 is also on line 7)\n"},
		{"line matches two imported machines", []api.ExpectedRow{{Serial: "S1", MACs: []string{"52:54:00:00:00:03"}}},
			"1 S1 refused (macs: MAC address 52:54:00:00:00:03 was imported for 52:54:00:00:00:03, but the rest of this line matches web1; remove one of them first with \"muster machine forget --imported\")\n"},
		{"two lines match one imported machine", []api.ExpectedRow{{Serial: "S1"}, {MACs: []string{"52:54:00:00:00:01"}}},
			"1 S1 refused (serial: this line matches the imported machine web1, which line 2 also matches)\n2 52:54:00:00:00:01 refused (macs: MAC address 52:54:00:00:00:01 was imported for web1, which line 1 also matches)\n"},
		{"a placeholder", []api.ExpectedRow{{Serial: "To be  filled by O.E.M.", MACs: []string{"52:54:00:00:00:09"}}},
			"1 To be  filled by O.E.M. refused (serial: \"To be filled by O.E.M.\" is a placeholder shared by many machines; leave the serial number empty and list the MAC addresses)\n"},
		{"serial numbers altered by a spreadsheet", []api.ExpectedRow{{Serial: "1.23457E+11", Hostname: "h"}, {Serial: "#N/A", Hostname: "i"}, {Serial: `="00123"`, Hostname: "j"}, {Serial: "5E12", Hostname: "k"}},
			"1 h refused (serial: \"1.23457E+11\" looks like a serial number altered by a spreadsheet; format the column as text and save the table again)\n" +
				"2 i refused (serial: \"#N/A\" looks like a serial number altered by a spreadsheet; format the column as text and save the table again)\n" +
				"3 j refused (serial: \"=\\\"00123\\\"\" looks like a serial number altered by a spreadsheet; format the column as text and save the table again)\n4 k add\n"},
		{"no identifier", []api.ExpectedRow{{Hostname: "h"}},
			"1 h refused (serial: a serial number or MAC address is required to recognize the machine)\n"},
		{"invalid MAC addresses", []api.ExpectedRow{{MACs: []string{"ff:ff:ff:ff:ff:ff", "x"}}},
			"1 ff:ff:ff:ff:ff:ff refused (macs: MAC address ff:ff:ff:ff:ff:ff is the broadcast address: not a valid NIC address) (macs: \"x\" is not a MAC address)\n"},
		{"a dongle's address", []api.ExpectedRow{{MACs: []string{"00:e0:4c:68:00:01"}}},
			"1 00:e0:4c:68:00:01 refused (macs: 00:e0:4c:68:00:01 is shared by many machines (matches 00:e0:4c:68:00:01) and cannot identify one; see \"muster machine identity shared ls\")\n"},
		{"invalid values", []api.ExpectedRow{{Serial: "A1", Hostname: "a_b", Pool: "ext4", Layout: "raid5", Rack: "r$1", Labels: map[string]string{"ROLE": "x"}}},
			"1 a_b refused (hostname: \"a_b\" is not a host name: use at most 63 letters, digits and dashes, optionally followed by a domain) (pool: \"ext4\" is not one of zfs, btrfs) (layout: \"raid5\" is not one of single, mirror, raidz1, raidz2, raidz3) " +
				"(labels: invalid label name \"ROLE\": use at most 63 lowercase letters, digits and . / - _, starting and ending with a letter or digit) " +
				"(rack: \"r$1\" is not a valid value of label rack: use at most 63 letters, digits and . _ : / @ + -, starting and ending with a letter or digit)\n"},
		{"layout unsupported by btrfs", []api.ExpectedRow{{Serial: "A1", Pool: "btrfs", Layout: "raidz1"}}, "1 A1 refused (layout: btrfs supports only single and mirror, not raidz1)\n"},
		{"conflicting racks", []api.ExpectedRow{{Serial: "A1", Rack: "r1", Labels: map[string]string{"rack": "r2"}}}, "1 A1 refused (rack: \"r1\" conflicts with the label rack=r2)\n"},
	} {
		if diff := cmp.Diff(c.want, formatSteps(builtin.PlanImport(before, c.rows))); diff != "" {
			t.Errorf("%s (-want +have):\n%s", c.what, diff)
		}
	}
}

func TestMatchExpected(t *testing.T) {
	const m1, m2 = "52:54:00:00:00:01", "52:54:00:00:00:02"
	row := func(serial string, macs ...string) api.ExpectedRow {
		return api.ExpectedRow{Serial: serial, MACs: macs}
	}
	for _, c := range []struct {
		x    api.ExpectedRow
		e    Evidence
		want Outcome
	}{
		{row("S", m1), Evidence{Serial: "s", MACs: []string{m2, m1}}, Same},
		{row("S"), Evidence{Serial: "S", MACs: []string{m1}}, Same},
		{row("S", m1), Evidence{Serial: "S"}, Same},
		{row("", m1), Evidence{Serial: "T", MACs: []string{m1}}, Same},
		{row("S", m1), Evidence{MACs: []string{m1}}, Same}, // the firmware reports no serial number
		{row("S", m1), Evidence{Serial: "S", MACs: []string{m2}}, Conflict},
		{row("S", m1), Evidence{Serial: "T", MACs: []string{m1}}, Conflict},
		{row("S", m1), Evidence{Serial: "T", MACs: []string{m2}}, New},
		{row("S"), Evidence{MACs: []string{m2}}, New},
		{row("", m1), Evidence{Serial: "S"}, New},
	} {
		if v := MatchExpected(c.x, c.e); v.Outcome != c.want || v.Outcome == Conflict && v.Case != ImportDiffers {
			t.Errorf("%+v, %+v: %+v, want %s", c.x, c.e, v, c.want)
		}
	}
}

func TestParseTable(t *testing.T) {
	want := []api.ExpectedRow{
		{Line: 2, Serial: "A1", MACs: []string{"52:54:00:00:00:01", "52:54:00:00:00:02"}, Rack: "r1", Hostname: "web1", Labels: map[string]string{"a": "1", "b": "2"}},
		{Line: 4, Serial: "A2", Pool: "btrfs", Layout: "mirror"},
	}
	for what, text := range map[string]string{
		"commas":     "serial,macs,rack,hostname,labels,pool,layout\nA1,52:54:00:00:00:01 52:54:00:00:00:02,r1,web1,a=1 b=2,,\n,,,,,,\nA2,,,,,btrfs,mirror\n",
		"semicolons": "\ufeffHostname;MAC;Rack;Serial;labels;Layout;pool\r\nweb1;52:54:00:00:00:01, 52:54:00:00:00:02;r1;A1;\"a=1;b=2\";;\r\n;;;;;;\r\n;;;A2;;mirror;btrfs",
		"tabs":       "serial\tmacs\track\thostname\tlabels\tpool\tlayout\nA1\t52:54:00:00:00:01 52:54:00:00:00:02\tr1\tweb1\ta=1 b=2\t\t\n\t\t\t\t\t\t\nA2\t\t\t\t\tbtrfs\tmirror\n",
		"returns":    "serial,macs,rack,hostname,labels,pool,layout\rA1,52:54:00:00:00:01 52:54:00:00:00:02,r1,web1,a=1 b=2,,\r,,,,,,\rA2,,,,,btrfs,mirror\r",
		"JSON":       "[\n{\"serial\": \"A1\", \"macs\": [\"52:54:00:00:00:01\", \"52:54:00:00:00:02\"], \"rack\": \"r1\", \"hostname\": \"web1\", \"labels\": {\"a\": \"1\", \"b\": \"2\"}},\n\n{\"serial\": \"A2\",\n \"pool\": \"btrfs\", \"layout\": \"mirror\"}]",
	} {
		table := ParseTable([]byte(text), ColumnMap{})
		if diff := cmp.Diff(Table{Rows: want}, table); diff != "" {
			t.Errorf("%s (-want +have):\n%s", what, diff)
		}
	}
}

func TestImportOfOtherInventories(t *testing.T) {
	for _, c := range []struct {
		text    string
		mapping []string
		want    string // notices, then rows
	}{
		{"Name,Status,Tenant,Site,Rack,Face,Tags,Serial number\nWeb1.example.org,Active,,A,Rack 12,Front,x,7XK1Q93\npanel,Active,,A,Rack 12,,,\n", nil,
			`skipped 4 columns that muster does not use: "Status", "Site", "Face", "Tags"|skipped 1 NetBox device without a serial number or MAC address: line 3|web1 7XK1Q93 [] rack=Rack-12`},
		{"name,role,site,device_type,serial,rack\nweb1,server,A,R650,S1,A1 - Row #3 (north)\n", nil,
			`skipped 3 columns that muster does not use: "role", "site", "device_type"|web1 S1 [] rack=A1-Row-3-north`},
		{"serial,macs,\nS1,246E96AABB01,\nS2,\nS3,,,,\n", nil, " S1 [24:6e:96:aa:bb:01] | S2 [] | S3 [] "},
		{"serial,,hostnme\nS1,x,\n", nil, "skipped 1 column that muster does not use: number 2| S1 [] "},
		{"name,hostname,serial\nFirst server,web1,S1\n", nil, `skipped 1 column that muster does not use: "name"|web1 S1 [] `},
		{"\xff\xfes\x00e\x00r\x00i\x00a\x00l\x00\n\x00S\x001\x00", nil, " S1 [] "},
		{"\ufeffS/N;NIC 1;NIC 2;Hall;Name;Label\r\nS1;246E96AABB01;246E96AABB02;North Hall;x y;z\r\n", []string{"s/n=serial", "NIC 1=macs", "NIC 2=macs", "Hall=label:site", "Name=-", "Label=-"},
			" S1 [24:6e:96:aa:bb:01 24:6e:96:aa:bb:02] site=North-Hall"},
		{"serial\nS1\n", []string{"Host=hostname"}, "host: the column is mapped, but the header line does not have it"},
		{"serial,name\nS1,10.0.0.1\n", nil, `hostname: "10.0.0.1" is not a host name: use at most 63 letters, digits and dashes, optionally followed by a domain`},
	} {
		columns, err := ParseColumnMap(c.mapping)
		if err != nil {
			t.Fatal(err)
		}
		table := ParseTable([]byte(c.text), columns)
		got, bad := table.Notices, table.Bad
		for _, st := range builtin.PlanImport(nil, table.Rows) {
			if bad = append(bad, st.Line); !st.isRefused() {
				got = append(got, fmt.Sprintf("%s %s %s %s", st.Row.Hostname, st.Row.Serial, st.Row.MACs, LabelText(st.Row.Labels)))
			}
		}
		for _, l := range bad {
			for _, e := range l.Errors {
				got = append(got, e.Field+": "+e.Message)
			}
		}
		if got := strings.Join(got, "|"); got != c.want {
			t.Errorf("%q:\n%s\nwant\n%s", c.text, got, c.want)
		}
	}
}

func TestParseTableErrors(t *testing.T) {
	for text, want := range map[string]string{
		"":                                    "1 : the table has no machines; write a header line with column names (serial,macs,rack,labels,hostname,pool,layout,bmc), then one line per machine",
		"serial\n":                            "1 : the table has no machines; write a header line with column names (serial,macs,rack,labels,hostname,pool,layout,bmc), then one line per machine",
		"serial,rakc\nA,4\n":                  "1 rakc: unknown column; did you mean rack? Correct it, or map it to a field or to -",
		"Serial Numbr,mac\nA,B\n":             "1 Serial Numbr: unknown column; did you mean serial? Correct it, or map it to a field or to -",
		"A1,web1\nA2,web2\n":                  "1 : no column has serial numbers or MAC addresses; name one serial or macs in the header line, or map it",
		"serial,Serial\nA,B\n":                "1 Serial: another column is also serial; map one of them to -",
		"serial,rack\nA\nB,r1,x\n":            "2 : the line has 1 fields, but the header has 2|3 : the line has 3 fields, but the header has 2",
		"serial,labels\nA,role\nB,a=1 a=2\n":  "2 labels: \"role\" is not a label; write labels as key=value other=value|3 labels: duplicate label \"a\"",
		"serial,rack\nA,\"r1\nB,r2\n":         "3 : extraneous or missing \" in quoted-field (at character 6)",
		"serial\nA\xff\n":                     "2 : invalid UTF-8; save the table as UTF-8 text",
		"serial\nA\nB\x00\n":                  "3 : unexpected NUL character; the table must be text",
		"[{\"serial\": \"A\"},\n5]":           "2 : each machine must be a JSON object",
		"[{\"serial\": 4}]":                   "1 serial: must be a quoted string, not a number",
		`[{"serial": "A", "Serial": "B"}]`:    "1 Serial: appears more than once",
		"[\n{\"serial\": \"A\", \"cpu\": 4}]": "2 : unknown field \"cpu\"",
		"[{\"serial\": \"A\"}":                "1 : invalid JSON: unexpected end of input",
		"[{\"serial\": \"A\"}] x":             "1 : unexpected data after the JSON array",
	} {
		bad := ParseTable([]byte(text), ColumnMap{}).Bad
		var have []string
		for _, l := range bad {
			for _, e := range l.Errors {
				have = append(have, fmt.Sprintf("%d %s: %s", l.Line, e.Field, e.Message))
			}
		}
		if got := strings.Join(have, "|"); got != want {
			t.Errorf("%q:\n%s\nwant\n%s", text, got, want)
		}
	}
}

// FuzzTable checks that every error has a line number, and that importing an accepted
// table twice changes nothing.
func FuzzTable(f *testing.F) {
	f.Add([]byte("serial,macs,labels\nA1,52:54:00:00:00:01,a=1 b=2\n"))
	f.Add([]byte("[{\"serial\": \"A\", \"rack\": \"r1\"}]"))
	f.Fuzz(func(t *testing.T, text []byte) {
		table := ParseTable(text, ColumnMap{})
		rows, bad := table.Rows, table.Bad
		for _, l := range bad {
			if l.Line < 1 || len(l.Errors) == 0 {
				t.Fatalf("%+v", l)
			}
		}
		if len(bad) > 0 {
			return
		}
		var kept []api.ExpectedMachine
		for i, st := range builtin.PlanImport(nil, rows) {
			if st.isRefused() {
				if len(st.Line.Errors) == 0 {
					t.Fatalf("rejected without an error: %+v", st)
				}
				return
			}
			kept = append(kept, api.ExpectedMachine{ID: fmt.Sprint(i), ExpectedRow: st.Row})
		}
		again := builtin.PlanImport(kept, rows)
		if slices.ContainsFunc(again, func(st ImportStep) bool { return st.Line.Outcome != api.ImportSame }) {
			t.Fatalf("second import is not a no-op:\n%s", formatSteps(again))
		}
	})
}
