// Package hosttest holds the test helpers that the packages below internal/host share.
package hosttest

import (
	"fmt"
	"strings"
	"testing"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/state"
)

// A Host applies declarations in a test, with the real drivers and a real ledger of the resources that the
// agent manages.
type Host struct {
	*testing.T
	dir       *state.Dir
	Revoked   []resource.Revocation // the access that earlier declarations have taken away
	Ledger    *state.Ledger
	resources func(originals string) (agent.Resources, error)
	Root      string // identifies the root file system; passed on as agent.Work.Root
}

// NewHost returns a host with an empty ledger. For each apply it calls the given function to get the
// drivers, passing the directory for the backups of adopted files.
func NewHost(t *testing.T, resources func(originals string) (agent.Resources, error)) *Host {
	t.Helper()
	dir, err := state.Open(t.TempDir(), 0)
	if err != nil {
		t.Fatal(err)
	}
	ledger, err := dir.Ledger()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { ledger.Close(); dir.Close() })
	return &Host{T: t, dir: dir, Ledger: ledger, resources: resources}
}

// Apply applies a list of resources in YAML's flow style, and checks the report. Each line of the report,
// formatted as "OUTCOME ACTION: REASON", must contain the corresponding element of want, and be short. A line
// must report drift if and only if that element contains "outside", as in "changed outside muster".
func (h *Host) Apply(resources string, want ...string) {
	h.Helper()
	d, err := resource.Parse("test", []byte("resources: ["+resources+"]"))
	if err != nil {
		h.Fatal(err)
	}
	d.Revoked = h.Revoked
	drivers, err := h.resources(h.dir.Originals())
	if err != nil {
		h.Fatal(err)
	}
	report, err := agent.Apply(agent.Work{Declaration: &d, Root: h.Root}, drivers, h.Ledger)
	var got []string
	matches := err == nil && len(report.Lines) == len(want)
	for i, l := range report.Lines {
		line := fmt.Sprintf("%s: %s", strings.TrimSpace(string(l.Outcome)+" "+string(l.Action)), l.Reason)
		if matches {
			const maxLineLength = 350
			wantDrift := strings.Contains(want[i], "outside")
			matches = strings.Contains(line, want[i]) && len(line) < maxLineLength && l.Drift == wantDrift
		}
		got = append(got, string(l.Ref)+" "+line)
	}
	if !matches {
		h.Fatalf("%s: error %v, report\n%s\nwant\n%s", resources, err, strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
	h.Log(strings.Join(got, "\n"))
}

// TakeAbsent holds the YAML fields that make the agent delete a resource that it did not create.
const TakeAbsent = "absent: true, adopt: true, resolve: take"
