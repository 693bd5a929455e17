package agent

import (
	"fmt"
	"maps"
	"testing"

	"muster.internal/api/resource"
)

const (
	noResources  = `{"resources":[]}`
	webContainer = `{"resources":[{"container":{"name":"web","image":"web"}}]}`
)

// crashAfter applies text until the power fails after the given number of effects.
func crashAfter(t *testing.T, effects int, m *machine, l *ledger, text string, more ...func(*Work)) {
	w := Work{Declaration: parseDeclaration(t, text)}
	for _, f := range more {
		f(&w)
	}
	m.left = effects
	_, _ = Apply(w, m, l) // it fails if the power does
	m.left = 1 << 30
	l.crash(false)
}

func expectAllRemoved(t *testing.T, what string, m *machine, l *ledger) {
	t.Helper()
	if r := apply(t, m, l, noResources); len(m.resources) > 0 || len(l.now) > 0 {
		t.Fatalf("%s: %v is left after:\n%s", what, m.resources, summarize(r))
	}
}

// An exclusive container is created with another restart policy than its declaration implies.
func TestInterruptedExclusiveContainerIsRemoved(t *testing.T) {
	for effects := range 10 {
		m := newFake()
		l := newLedger(m.powerSupply)
		crashAfter(t, effects, m, l, webContainer, asExclusive, func(w *Work) {
			d := w.Declaration
			d.Workloads = []resource.Workload{{ID: "p", Resources: []resource.Ref{"container:web"}}}
			d.Exclusive, d.MayStart = []string{"p"}, []string{"p"}
		})
		expectAllRemoved(t, fmt.Sprintf("crash after %d effects", effects), m, l)
	}
}

func TestDeclarationChangesBetweenCrashes(t *testing.T) {
	for _, form := range []string{
		`{"file":{"path":"/a","content":"%d"}}`,
		`{"directory":{"path":"/a","mode":"070%d"}}`,
		`{"symlink":{"path":"/a","target":"/%d"}}`,
		`{"user":{"name":"ada","uid":200%d}}`,
		`{"group":{"name":"ops","gid":200%d}}`,
		`{"container":{"name":"web","image":"web:%d"}}`,
	} {
		for first := range 6 {
			for second := range 10 {
				m := newFake()
				l := newLedger(m.powerSupply)
				for version, effects := range []int{first, second} {
					crashAfter(t, effects, m, l, fmt.Sprintf(`{"resources":[`+form+`]}`, version))
				}
				expectAllRemoved(t, fmt.Sprintf("crashes after %d and %d effects", first, second), m, l)
			}
		}
	}
}

// On a real runtime, a pause also clears the restart policy.
func TestUnfinishedContainerSurvivesPause(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	crashAfter(t, 3, m, l, webContainer)
	apply(t, m, l, webContainer, asStopped)
	m.resources["container:web"]["restart"] = "no"
	expect(t, apply(t, m, l, webContainer), "changed", "changed container:web started")
}

// alteringMachine creates containers that read back with another user.
type alteringMachine struct{ *machine }

func (m alteringMachine) Create(r *resource.Resource, text string) error {
	err := m.machine.Create(r, text)
	m.resources[r.Ref()]["user"] = "other"
	return err
}

func TestCreationThatReadsBackDifferentlyIsRemoved(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	r, _ := Apply(Work{Declaration: parseDeclaration(t, webContainer)}, alteringMachine{m}, l)
	expect(t, r, "failed", "failed container:web")
	expectAllRemoved(t, "altered container", m, l)
}

func TestArchiveWithUnfinishedCleanupIsNotForeign(t *testing.T) {
	o := resource.Owned{Ref: "archive:/a", Pending: true}
	o.Applied = resource.State{"type": "archive", "content": "1", resource.FieldFiles: resource.FilesIntact}
	current := maps.Clone(o.Applied)
	if current[resource.FieldFiles] = "upgrade not finished"; isForeign(o, current) {
		t.Error("the agent's archive is foreign")
	}
	if current["content"] = "2"; !isForeign(o, current) {
		t.Error("another archive is the agent's")
	}
}

func TestRecoverWorkloadsThatDoNotRun(t *testing.T) {
	const service = `{"resources":[{"service":{"name":"web"}}]}`
	for name, c := range map[string]struct {
		text    string
		pending bool // otherwise halted
		changes resource.State
		want    string // "" if the entry must be rejected
	}{
		"service without its disk":   {text: service, want: "changed service:web.service started"},
		"expunged service":           {text: service, changes: resource.State{"enabled": "no"}, want: "changed service:web.service started"},
		"container without its disk": {text: webContainer, want: "changed container:web started"},
		"expunged container":         {text: webContainer, changes: resource.State{"restart": "no"}, want: "changed container:web started"},
		"replaced container":         {text: webContainer, changes: resource.State{"image": "other"}},
		"container that never ran":   {text: webContainer, pending: true, want: "changed container:web created"},
		"foreign container":          {text: webContainer, pending: true, changes: resource.State{"image": "other"}},
	} {
		t.Run(name, func(t *testing.T) {
			m := newFake()
			l := newLedger(m.powerSupply)
			apply(t, m, l, c.text)
			o := l.All()[0]
			o.Pending, o.Halted = c.pending, !c.pending
			m.resources[o.Ref]["running"] = "no"
			maps.Copy(m.resources[o.Ref], c.changes)

			l = newLedger(m.powerSupply)
			taken, left, err := Recover([]resource.Owned{o}, m, l, nil)
			if err != nil || (taken == 1) != (c.want != "") {
				t.Fatalf("recovered %d entries, rejected %+v: %v", taken, left, err)
			}
			if c.want != "" {
				expect(t, apply(t, m, l, c.text), "changed", c.want)
			}
		})
	}
}

// The agent changes a file, and loses its ledger before the control plane has the new copy.
func TestRecoverFromStaleCopy(t *testing.T) {
	declare := func(content string) string {
		return `{"resources":[{"file":{"path":"/a","content":"` + content + `"}}]}`
	}
	for name, c := range map[string]struct {
		editedByHand bool
		declared     []string // after the recovery, in order
		wantManaged  bool
		wantReason   string // in the first report
	}{
		"as declared":    {declared: []string{declare("2"), declare("3")}, wantManaged: true},
		"edited by hand": {editedByHand: true, declared: []string{declare("2"), declare("3")}, wantReason: reasonNotAsRecorded + `; set "adopt": true and "resolve": "take" to change it`},
		"undeclared":     {editedByHand: true, declared: []string{`{"resources":[]}`}, wantReason: reasonNotAsRecorded},
	} {
		t.Run(name, func(t *testing.T) {
			m := newFake()
			l := newLedger(m.powerSupply)
			apply(t, m, l, declare("1"))
			stale := l.All()
			apply(t, m, l, declare("2"))
			if c.editedByHand {
				m.resources["file:/a"]["content"] = "theirs"
			}
			before := maps.Clone(m.resources["file:/a"])

			l = newLedger(m.powerSupply)
			_, rejected, err := Recover(stale, m, l, nil)
			if err != nil {
				t.Fatal(err)
			}
			if len(rejected) > 0 {
				t.Errorf("given up before the apply has decided: %+v", rejected)
			}
			for i, text := range c.declared {
				reason := apply(t, m, l, text).Lines[0].Reason
				if i == 0 && reason != c.wantReason {
					t.Errorf("the first report says %q, want %q", reason, c.wantReason)
				}
			}
			if changed := !maps.Equal(m.resources["file:/a"], before); changed != c.wantManaged {
				t.Errorf("the file has changed: %t, want %t", changed, c.wantManaged)
			}
			if _, managed := l.Get("file:/a"); managed != c.wantManaged {
				t.Errorf("the file is in the ledger: %t, want %t", managed, c.wantManaged)
			}
		})
	}
}
