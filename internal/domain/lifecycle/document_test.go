package lifecycle

import (
	"bytes"
	"flag"
	"os"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
)

var update = flag.Bool("update", false, "rewrite docs/contributing/lifecycles.md")

const page = "../../../docs/contributing/lifecycles.md"

// TestDocs checks that docs/contributing/lifecycles.md is up to date.
func TestDocs(t *testing.T) {
	want := []byte(Document())
	if *update {
		if err := os.WriteFile(page, want, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	have, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(have, want) {
		t.Errorf("%s is stale; run go test ./internal/domain/lifecycle -run Docs -update", page)
	}
}

// TestStateNames checks that the table and package api list the same states.
func TestStateNames(t *testing.T) {
	same := func(name string, want ...string) {
		t.Helper()
		have := StateNames(name)
		slices.Sort(have)
		slices.Sort(want)
		if !slices.Equal(have, want) {
			t.Errorf("%s: table has %q, api has %q", name, have, want)
		}
	}
	same("registration", words(api.RegistrationStates)...)
	same("boot record", words(api.BootStates)...)
	same("mode", "normal", "rescue")
	same("node policy", "in_service", "no_provision", "quiesce", "graceful_remove", "expunged")
	same("node state", "initializing", "in_service", "quiesced", "decommissioned")
	same("disk policy", "in_service", "graceful_remove", "expunged")
	same("disk state", "in_service", "decommissioned")
	same("no such lifecycle")
}

func words[S ~string](list []S) (ws []string) {
	for _, s := range list {
		ws = append(ws, string(s))
	}
	return ws
}

// TestDescriptions checks that every event, state and fact is described, and that fact
// names are unique.
func TestDescriptions(t *testing.T) {
	names := map[string]*Fact{}
	for _, i := range Events() {
		if i.Doc == "" || strings.HasSuffix(i.Doc, ".") {
			t.Errorf("%s: %q", i.Event, i.Doc)
		}
	}
	for _, l := range table.lifecycles {
		for _, p := range l.states {
			if p.Doc == "" {
				t.Errorf("%s %q has no description", l.name, p.State)
			}
		}
		for _, r := range l.rows {
			for _, f := range slices.Concat(r.When, r.Needs) {
				if f.Is == "" || f.Else == "" || f.Is == f.Else {
					t.Errorf("fact %q: %q, %q", f.Name, f.Is, f.Else)
				}
				if n := names[f.Name]; n != nil && n.Is != f.Is {
					t.Errorf("two facts are called %q", f.Name)
				}
				names[f.Name] = f
			}
		}
	}
}
