package inventory_test

import (
	"bytes"
	"fmt"
	"os"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// The golden file records the UUID that each board gets: its own, a derived one, or
// none if it reports nothing unique. Machines keep these UUIDs for years, so existing
// lines must never change.
func TestGoldenBoards(t *testing.T) {
	in, err := os.ReadFile("testdata/boards.tsv")
	if err != nil {
		t.Fatal(err)
	}
	s := inventory.BuiltinShared()
	var out bytes.Buffer
	seen := map[string]string{}
	for line := range strings.Lines(string(in)) {
		f := strings.Split(strings.TrimSuffix(line, "\n"), "\t")
		if len(f) != 3 {
			t.Fatalf("want a UUID, a serial number and a MAC address, got %q", line)
		}
		called, how := f[0], "its own"
		if u, err := api.ParseUUID(f[0]); err != nil {
			called, how = "-", "refused"
		} else if _, is := s.UUID(u); is {
			mac, _ := api.ParseMAC(f[2])
			how = "derived"
			if own, ok := s.DeriveUUID(f[1], mac); ok {
				called = own
			} else {
				called, how = "-", "an operator gives it one"
			}
		}
		if was, twice := seen[called]; twice && called != "-" {
			fmt.Fprintf(&out, "# the same machine as %s\n", was)
		}
		seen[called] = strings.Join(f, " ")
		fmt.Fprintf(&out, "%s\t%s\t%s\n", strings.TrimSuffix(line, "\n"), how, called)
	}
	const golden = "testdata/boards.golden"
	if *update {
		if err := os.WriteFile(golden, out.Bytes(), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(golden)
	if err != nil || !bytes.Equal(want, out.Bytes()) {
		t.Errorf("%s differs (%v); got:\n%s", golden, err, out.Bytes())
	}
}
