package boot

import (
	"encoding/hex"
	"fmt"
	"os"
	"path/filepath"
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
	for i, row := range quirkTable {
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
		if d.Quirks != 1<<i {
			t.Errorf("the packet of %s matches %q", row.Name, d.Quirks)
		}
		fmt.Fprintf(&out, "%s\n    without the quirk: %s\n    with it: %s\n", row.Name, outcome(plain), outcome(d))
		if outcome(plain) == outcome(d) {
			t.Errorf("%s changes nothing: %s", row.Name, outcome(d))
		}
		if row.Does == "" || row.Seen == "" {
			t.Errorf("%s lacks a description or a source", row.Name)
		}
	}
	for name := range unclaimed {
		t.Errorf("testdata/quirks/%s.hex has no quirk", name)
	}
	golden(t, "quirks.golden", out.String())
}

func outcome(d Decision) string {
	if !d.Serve {
		return fmt.Sprintf("no answer %s, %s", d.Reason, ArchName(d.Arch))
	}
	return strings.TrimSpace(fmt.Sprintf("%s, %s, shape %s %s", d.Stage, ArchName(d.Arch), d.Shape, d.Loader))
}
