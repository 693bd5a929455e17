package boot

import (
	"encoding/hex"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/proto/dhcp"
)

// readFixture reads a packet file: a comment line giving its source, then hex bytes.
func readFixture(t *testing.T, name string) []byte {
	t.Helper()
	raw, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	source, bytes, ok := strings.Cut(string(raw), "\n")
	if !ok || !strings.HasPrefix(source, "# ") || len(source) < 30 {
		t.Fatalf("the first line of %s must give the packet's source", name)
	}
	msg, err := hex.DecodeString(strings.ReplaceAll(bytes, "\n", ""))
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return msg
}

// Each quirk has a packet that matches only that quirk, and each packet has a quirk.
// The golden file shows the outcome with and without it.
func TestQuirkFixtures(t *testing.T) {
	files, err := filepath.Glob("testdata/quirks/*.hex")
	if err != nil {
		t.Fatal(err)
	}
	unclaimed := map[string]bool{}
	for _, f := range files {
		unclaimed[strings.TrimSuffix(filepath.Base(f), ".hex")] = true
	}
	e := env(bothArches(linuxImage("enroll-1", "a")))
	var out strings.Builder
	for _, row := range builtinQuirks {
		if !unclaimed[row.Name] {
			t.Errorf("quirk %s has no packet in testdata/quirks", row.Name)
			continue
		}
		delete(unclaimed, row.Name)
		var p dhcp.Packet
		if err := p.Parse(readFixture(t, "testdata/quirks/"+row.Name+".hex")); err != nil {
			t.Errorf("%s: %v", row.Name, err)
			continue
		}
		q, ok := FromDHCP(&p)
		if !ok || p.Op != dhcp.BootRequest {
			t.Errorf("%s: not a request of an Ethernet machine", row.Name)
			continue
		}
		r := rec(api.Enrolling)
		r.MAC = q.MAC.String()
		m, pol := NewMachine(r), NewPolicy(policy())
		plain := decide(&q, m, pol, &e)
		d := Decide(q, m, pol, e)
		if d.Quirks.String() != row.Name {
			t.Errorf("the packet of %s matches %q", row.Name, d.Quirks)
		}
		fmt.Fprintf(&out, "%s\n    without the quirk: %s\n    with it: %s\n", row.Name, outcome(plain), outcome(d))
		if outcome(plain) == outcome(d) {
			t.Errorf("%s changes nothing: %s", row.Name, outcome(d))
		}
		if row.Description == "" {
			t.Errorf("%s lacks a description", row.Name)
		}
	}
	for name := range unclaimed {
		t.Errorf("testdata/quirks/%s.hex has no quirk", name)
	}
	golden(t, "quirks.golden", out.String())
	if err := CheckQuirks(builtinQuirks); err != nil || len(builtinQuirks)+api.MaxQuirks > 64 || len(archs) > otherArch {
		t.Errorf("%d built-in quirks: %v", len(builtinQuirks), err)
	}
}

func outcome(d Decision) string {
	if !d.Serve {
		return fmt.Sprintf("no answer %s, %s", d.Reason, ArchName(d.Arch))
	}
	return strings.TrimSpace(fmt.Sprintf("%s, %s, shape %s %s", d.Stage, ArchName(d.Arch), d.Shape, d.Loader))
}

// Clients are recognized by what they send, without a quirk.
func TestClientsAreRecognized(t *testing.T) {
	const (
		firmware = "loader, UEFI x64 (architecture 7), shape PXEClient snponly.efi"
		ipxe     = "start, UEFI x64 (architecture 7), shape iPXE"
		features = "\x13\x01\x01\x24\x01\x01"
	)
	packets := map[string]*dhcp.Packet{}
	want := map[string]string{}
	for name, outcome := range map[string]string{"arch-only-in-class": firmware, "ipxe-length-prefixed-class": ipxe, "ipxe-option-175-only": ipxe} {
		packets[name], want[name] = new(dhcp.Packet), outcome
		if err := packets[name].Parse(readFixture(t, "testdata/clients/"+name+".hex")); err != nil {
			t.Fatal(err)
		}
	}
	for name, c := range map[string]struct {
		options map[byte]string
		want    string
	}{
		"a vendor's name for iPXE":     {map[byte]string{93: "\x00\x07", 77: "AcmeBoot", 175: features}, ipxe},
		"a terminated user class":      {map[byte]string{93: "\x00\x07", 77: "iPXE\x00"}, ipxe},
		"option 175 without features":  {map[byte]string{93: "\x00\x07", 175: "\xb1\x01\x01"}, firmware},
		"option 93 in the wrong order": {map[byte]string{93: "\x07\x00", 60: "PXEClient:Arch:00007:UNDI:003016"}, firmware},
		"option 93 of one byte":        {map[byte]string{93: "\x07", 60: "PXEClient:Arch:00007"}, firmware},
		"HTTP boot by class alone":     {map[byte]string{60: "HTTPClient:Arch:00016:UNDI:003001"}, "loader, UEFI x64 HTTP boot (architecture 16), shape HTTPClient snponly.efi"},
		"HTTP boot with a PXE code":    {map[byte]string{93: "\x00\x07", 60: "HTTPClient"}, "loader, UEFI x64 (architecture 7), shape HTTPClient snponly.efi"},
		"known but unsupported":        {map[byte]string{93: "\x00\x06", 60: "PXEClient:Arch:00007"}, "no answer unknown_arch, UEFI x86, 32 bits (architecture 6)"},
	} {
		packets[name], want[name] = discoverWith(c.options), c.want
	}
	for name, p := range packets {
		if d, _ := answerWith(t, p); outcome(d) != want[name] || d.Quirks.String() != "" {
			t.Errorf("%s: %s, quirks %q, want %s", name, outcome(d), d.Quirks, want[name])
		}
	}
}

func discoverWith(options map[byte]string) *dhcp.Packet {
	p := uefiDiscover()
	for code, value := range options {
		p.Set(code, []byte(value))
	}
	return p
}

func policyWith(t *testing.T, specs ...string) *Policy {
	t.Helper()
	p := policy()
	for _, s := range specs {
		q, err := ParseQuirk(s)
		if err != nil {
			t.Fatal(err)
		}
		p.Quirks = append(p.Quirks, q)
	}
	if err := CheckQuirks(p.Quirks); err != nil {
		t.Fatal(err)
	}
	return NewPolicy(p)
}

// answerWith returns the decision and reply for an enrolling machine under some quirks.
func answerWith(t *testing.T, p *dhcp.Packet, specs ...string) (Decision, *dhcp.Packet) {
	t.Helper()
	e, pol := env(linuxImage("enroll-1", "a")), policyWith(t, specs...)
	e.HasLoader = func(name string) bool { return name != "absent.efi" && !IsShim(name) }
	var x Exchange
	out, err := x.Answer(p.Append(nil), false, func(q Request) (Decision, *api.BootRecord) {
		return Decide(q, NewMachine(rec(api.Enrolling)), pol, e), nil
	}, Site{HTTP: netip.AddrPortFrom(server, 80)})
	reply := new(dhcp.Packet)
	if err == nil && out != nil {
		err = reply.Parse(out)
	}
	if err != nil {
		t.Fatal(err)
	}
	return x.Decision, reply
}

func TestQuirkMatching(t *testing.T) {
	p := discoverWith(map[byte]string{93: "\x00\x09", 60: "PXEClient:Arch:00009:UNDI:003016", 77: "\x03one\x04Acme", 94: "\x01\x03\x10"})
	for match, want := range map[string]bool{
		"description=all":                 true,
		"mac=52:54:00:77:00:A1":           true,
		"mac=00:25:90,mac=52:54":          true,
		"mac=52:55":                       false,
		"arch=7":                          true, // as corrected by a built-in quirk
		"arch=9":                          false,
		"arch=-1":                         false,
		"client=http,client=pxe":          true,
		"client=ipxe":                     false,
		"vendor-class=PXEClient":          false,
		"vendor-class=PXE*:UNDI:*16":      true,
		"vendor-class=*003016*003016":     false,
		"user-class=Acme":                 true,
		"user-class=Ac":                   false,
		"option=94:hex:01:03*":            true,
		"option=94:hex:0103":              false,
		"option=94:*,option=97:*":         false,
		"mac=52:54,arch=7,user-class=two": false,
	} {
		d, _ := answerWith(t, p, "name=mine,broadcast=true,"+match)
		if got := d.Quirks.String() == "uefi-x64-as-ebc,mine"; got != want {
			t.Errorf("%s: quirks %q", match, d.Quirks)
		}
	}
}

func TestQuirkEffects(t *testing.T) {
	uefi := discoverWith(map[byte]string{93: "\x00\x07", 97: "\x000123456789abcdef"})
	_, a := answerWith(t, uefi, "name=a,drop-option=60,drop-option=43,drop-option=97,drop-option=3,set-option=150:hex:0a000001,broadcast=true",
		"name=b,set-option=43:hex:060103ff,drop-option=150,loader=acme.efi")
	for code, want := range map[byte]string{60: "", 97: "", 3: "", 150: "", 43: "\x06\x01\x03\xff", 67: "52-54-00-77-00-a1/acme.efi", 53: "\x02"} {
		if got := string(a.Get(code)); got != want {
			t.Errorf("option %d is %q, want %q", code, got, want)
		}
	}
	if a.Flags != dhcp.BroadcastFlag || string(a.File) != "52-54-00-77-00-a1/acme.efi" {
		t.Errorf("flags %x, file %q", a.Flags, a.File)
	}
	for _, c := range []struct {
		p          *dhcp.Packet
		spec, want string
	}{
		{uefi, "name=a,loader=absent.efi", "no answer loader_missing, UEFI x64 (architecture 7)"},
		{uefi, "name=a,treat-as=other", "no answer not_pxe, UEFI x64 (architecture 7)"},
		{uefi, "name=a,treat-as=http", "loader, UEFI x64 (architecture 7), shape HTTPClient snponly.efi"},
		{discoverWith(map[byte]string{93: "\x03\xe7"}), "name=a,arch=999,treat-as-arch=0", "loader, BIOS (architecture 0), shape PXEClient undionly.kpxe"},
		{discoverWith(nil), "name=a,arch=999,treat-as-arch=0", "no answer no_arch, BIOS (architecture 0)"},
		{discoverWith(nil), "name=a,arch=-1,treat-as-arch=0", "loader, BIOS (architecture 0), shape PXEClient undionly.kpxe"},
		{discoverWith(map[byte]string{60: "Acme", 93: "\x00\x07"}), "name=a,vendor-class=Acme,treat-as=pxe", "loader, UEFI x64 (architecture 7), shape PXEClient snponly.efi"},
		{discoverWith(map[byte]string{93: "\x00\x09"}), "name=uefi-x64-as-ebc", "loader, UEFI x64 (architecture 9), shape PXEClient snponly.efi"},
	} {
		if d, _ := answerWith(t, c.p, c.spec); outcome(d) != c.want {
			t.Errorf("%s: %s, want %s", c.spec, outcome(d), c.want)
		}
	}
}

// A download gets the quirks of the machine's DHCP request, and those that need only its
// MAC address.
func TestQuirksOfDownloads(t *testing.T) {
	specs := []string{"name=all,tftp-max-blksize=1024", "name=acme,user-class=Acme,tftp-max-windowsize=2", "name=other,mac=00:25,tftp-max-blksize=512"}
	d, _ := answerWith(t, discoverWith(map[byte]string{93: "\x00\x07", 77: "Acme"}), specs...)
	for want, earlier := range map[[2]int]Quirks{{1024, 2}: d.Quirks, {1024, 0}: {}} {
		d := Decide(Request{Via: TFTP, MAC: mac, Want: Loader, Quirks: earlier}, NewMachine(rec(api.Enrolling)), policyWith(t, specs...), env())
		if blksize, window := d.Quirks.TFTPLimits(); [2]int{blksize, window} != want {
			t.Errorf("limits are %d and %d, want %v", blksize, window, want)
		}
	}
}

func TestQuirksDoNotAllocate(t *testing.T) {
	pol := policyWith(t, "name=a,vendor-class=PXE*,user-class=*me,drop-option=60,set-option=43:x,loader=acme.efi,broadcast=true")
	e, m, s := env(linuxImage("enroll-1", "a")), NewMachine(rec(api.Enrolling)), site()
	judge := func(q Request) (Decision, *api.BootRecord) { return Decide(q, m, pol, e), nil }
	msg := discoverWith(map[byte]string{93: "\x00\x07", 77: "Acme"}).Append(nil)
	var x Exchange
	if n := testing.AllocsPerRun(100, func() { x.Answer(msg, false, judge, s) }); n != 0 || x.Decision.Loader != "acme.efi" {
		t.Errorf("%v allocations, loader %s", n, x.Decision.Loader)
	}
}

func TestInvalidQuirks(t *testing.T) {
	for settings, field := range map[string]string{
		"mac=52:54":                        "effect",
		"mac=5254,broadcast=true":          "match.mac_prefixes",
		"mac=01:00,broadcast=true":         "match.mac_prefixes",
		"arch=65536,broadcast=true":        "match.architectures",
		"client=bios,broadcast=true":       "match.clients",
		"option=97:hex:0,broadcast=true":   "match.options",
		"option=255:x,broadcast=true":      "match.options",
		"treat-as=limited_ipxe":            "effect.treat_as",
		"treat-as-arch=999":                "effect.treat_as_arch",
		"loader=../../etc/shadow":          "effect.loader",
		"loader=script.ipxe":               "effect.loader",
		"drop-option=54":                   "effect.drop_options",
		"drop-option=316":                  "effect.drop_options",
		"set-option=53:hex:06":             "effect.set_options", // a NAK
		"set-option=67:http://example.com": "effect.set_options",
		"set-option=43:a*":                 "effect.set_options",
		"drop-option=43,set-option=43:x":   "effect.set_options",
		"tftp-max-blksize=8":               "effect.tftp_max_blksize",
		"tftp-max-windowsize=-1":           "effect.tftp_max_windowsize",
		fmt.Sprintf("set-option=200:%0255d,set-option=201:%0255d", 0, 0): "effect.set_options",
	} {
		q, err := ParseQuirk("name=a," + settings)
		if err != nil {
			t.Fatal(err)
		}
		if p := new(api.Problem); !errors.As(CheckQuirks([]api.FirmwareQuirk{q}), &p) || p.Errors[0].Field != "quirks[0]."+field {
			t.Errorf("%s: %+v, want an error for %s", settings, p, field)
		}
	}
	if CheckQuirks([]api.FirmwareQuirk{builtinQuirks[0], builtinQuirks[0]}) == nil {
		t.Error("two quirks may have the same name")
	}
	for _, s := range []string{"", "mac=52", "name=a,macs=52", "name=a,mac=", "name=a,arch=x", "name=a,name=b", "name=a,option=97", "name=a\nmac=52"} {
		if _, err := ParseQuirk(s); err == nil {
			t.Errorf("%q is accepted", s)
		}
	}
}

// Every built-in quirk can be written as a flag, and the reference names all of them and
// every setting.
func TestQuirkTextAndReference(t *testing.T) {
	page, err := os.ReadFile("../../../docs/reference/firmware-quirks.md")
	if err != nil {
		t.Fatal(err)
	}
	words := []string{"name", "description"}
	for _, q := range builtinQuirks {
		if got, err := ParseQuirk(FormatQuirk(q)); err != nil || !reflect.DeepEqual(got, q) {
			t.Errorf("%s is read back as %+v, %v", FormatQuirk(q), got, err)
		}
		words = append(words, q.Name)
	}
	for _, f := range quirkFields {
		words = append(words, f.Key+"=")
	}
	quirk := api.FirmwareQuirk{}
	for prefix, section := range map[string]any{"match.": quirk.Match, "effect.": quirk.Effect} {
		for _, f := range reflect.VisibleFields(reflect.TypeOf(section)) {
			name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
			words = append(words, prefix+name)
		}
	}
	for _, w := range words {
		if !strings.Contains(string(page), "`"+w+"`") {
			t.Errorf("the reference does not mention %s", w)
		}
	}
}
