package host

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// A saved state directory opens with its ledger, declaration and report intact, so that an
// upgrade of the agent loses nothing. The fixture comes from a local apply followed by two
// declarations from a control plane; the credential and key pair were left out. Do not
// regenerate it.
func TestStateFormatIsStable(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "state")
	if err := os.CopyFS(dir, os.DirFS("testdata/state-format")); err != nil {
		t.Fatal(err)
	}
	s, err := openStore(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer s.close()

	if s.ledger.Lost != "" {
		t.Errorf("the ledger is damaged: %s", s.ledger.Lost)
	}
	var got []string
	for _, o := range s.ledger.All() {
		got = append(got, fmt.Sprintf("%s %s generation=%d local=%v mode=%s", o.Ref, o.Origin, o.Generation, o.Local, o.Applied[resource.FieldMode]))
	}
	want := []string{
		"directory:/srv/app created generation=2 local=false mode=0750",
		"file:/srv/adopted adopted generation=2 local=false mode=0644",
		"file:/srv/app/config created generation=2 local=false mode=0600",
		"file:/srv/local created generation=0 local=true mode=0644",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("ledger (-want +got):\n%s", diff)
	}
	adopted, _ := s.ledger.Get("file:/srv/adopted")
	original, err := os.ReadFile(filepath.Join(s.dir.Originals(), filepath.Base(adopted.Original)))
	if err != nil || resource.Hash(string(original)) != adopted.Found[resource.FieldContent] {
		t.Errorf("the adopted file's original is %q, %v; the ledger has %v", original, err, adopted.Found)
	}

	saved, err := s.loadState()
	if err != nil || saved.Node != "01a2aed4-de29-7f19-b73b-d419a850916f" || saved.Newest != 2 || saved.Declaration == nil {
		t.Fatalf("loadState() = %+v, %v", saved, err)
	}
	// The digest covers the whole declaration as it was encoded then.
	// If it differed, the agent would reject a redelivery of the same generation.
	text, err := json.Marshal(saved.Declaration)
	if err != nil || resource.Hash(string(text)) != saved.Digest {
		t.Errorf("the declaration no longer has the digest %s: %s, %v", saved.Digest, text, err)
	}
	if _, err := saved.Accept(*saved.Declaration, agent.Moment{}); err != nil {
		t.Errorf("redelivering the declaration: %v", err)
	}
	for _, r := range saved.Declaration.Resources {
		desired, err := r.DesiredState(nil)
		if o, _ := s.ledger.Get(r.Ref()); err != nil || !o.Applied.Satisfies(desired) {
			t.Errorf("%s is declared as %v, %v; the ledger has %v", r.Ref(), desired, err, o.Applied)
		}
	}

	var report resource.Report
	if err := s.dir.Load(reportRecord, &report); err != nil || report.Generation != 2 || len(report.Lines) != 4 {
		t.Errorf("the last report is %+v, %v", report, err)
	}
}
