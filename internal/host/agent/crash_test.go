package agent

import (
	"errors"
	"maps"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"muster.internal/api/resource"
)

// After any number of crashes at any point, existing resources are untouched, the
// declaration is eventually applied, no restart is missed, and an empty declaration
// restores the original machine.
func TestCrashAnywhere(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := machineWithExistingResources()
		m.resources["directory:/srv"] = resource.State{"type": "directory", "mode": "0711", "owner": "root", "group": "root"}
		found := maps.Clone(m.resources)
		l := newLedger(m.powerSupply)
		generations := []string{
			`{"generation":1,"resources":[{"directory":{"path":"/srv"}},{"file":{"path":"/srv/a","content":"1"}},{"package":{"name":"db"}},{"service":{"name":"db","restart_on":["file:/srv/a"]}},
			 {"file":{"path":"/etc/a","content":"ours"},"adopt":true},{"action":{"name":"once","command":["x"],"unless":["y"]}}]}`,
			`{"generation":2,"resources":[{"directory":{"path":"/srv"}},{"file":{"path":"/srv/a","content":"2","mode":"0600"}},{"file":{"path":"/srv/b","content":"2"}},{"package":{"name":"db"}},{"service":{"name":"db","restart_on":["file:/srv/a"]}},
			 {"service":{"name":"web"},"adopt":true}]}`,
			`{"generation":3,"resources":[{"file":{"path":"/srv/a","content":"3"}},{"package":{"name":"db"}},{"service":{"name":"db","restart_on":["file:/srv/a"]}},{"container":{"name":"cc","image":"i"}}]}`,
		}
		for _, text := range generations {
			d := parseDeclaration(t, text)
			for range rapid.IntRange(0, 3).Draw(t, "crashes") {
				m.left = rapid.IntRange(0, 40).Draw(t, "effects")
				if _, err := Apply(Work{Declaration: d}, m, l); err != nil && !errors.Is(err, errPowerLost) {
					t.Fatal(err)
				}
				m.left = 1 << 30
				crash(t, m, l)
			}
			r, err := Apply(Work{Declaration: d}, m, l)
			if err != nil {
				t.Fatal(err)
			}
			for _, x := range r.Lines {
				if x.Outcome == "failed" || x.Outcome == "unknown" || x.Drift {
					t.Fatalf("%s\n%+v", text, x)
				}
			}
			if a := m.resources["file:/srv/a"]["content"]; m.reads["service:db.service"] != a {
				t.Fatal("the service has not loaded the current file")
			}
			if again, _ := Apply(Work{Declaration: d}, m, l); again.CountOutcomes()["changed"] != 0 {
				t.Fatalf("apply does not converge: %s", summarize(again))
			}
			for ref := range found {
				if o, ok := l.now[ref]; (!ok || o.Conflict || o.Origin == "found") && !maps.Equal(m.resources[ref], found[ref]) {
					t.Fatalf("existing resource %s was changed: %v", ref, m.resources[ref])
				}
			}
		}
		for range rapid.IntRange(0, 3).Draw(t, "crashes") {
			m.left = rapid.IntRange(0, 20).Draw(t, "effects")
			_, _ = Apply(Work{Declaration: parseDeclaration(t, `{"resources":[]}`)}, m, l)
			m.left = 1 << 30
			crash(t, m, l)
		}
		if _, err := Apply(Work{Declaration: parseDeclaration(t, `{"resources":[]}`)}, m, l); err != nil {
			t.Fatal(err)
		}
		delete(m.resources, "package:db") // the removal table leaves packages installed
		if s := m.resources["service:db.service"]; s["running"] != "no" {
			t.Fatalf("the service is still running: %v", s)
		}
		delete(m.resources, "service:db.service")
		if diff := cmp.Diff(found, m.resources); diff != "" || len(l.now) != 0 {
			t.Fatalf("the machine was not restored: %s%v", diff, l.now)
		}
	})
}

// crash simulates a killed agent or a power loss. After a power loss, files may roll
// back to their state at the last sync.
func crash(t *rapid.T, m *machine, l *ledger) {
	if rapid.Bool().Draw(t, "power loss") {
		m.powerCut(func(ref resource.Ref) bool { return rapid.Bool().Draw(t, string(ref)+" rolls back") })
	}
	l.crash(rapid.Bool().Draw(t, "journal was written"))
}

// A crash between repairing a file and restarting its service does not lose the
// restart, even though the file then matches its declaration.
func TestCrashBeforeRestart(t *testing.T) {
	m := newFake()
	l := newLedger(m.powerSupply)
	text := `{"resources":[{"file":{"path":"/srv/a","content":"1"}},{"service":{"name":"db","restart_on":["file:/srv/a"]}}]}`
	apply(t, m, l, text)
	m.resources["file:/srv/a"]["content"] = resource.Hash("manual")
	m.start("service:db.service") // loads the modified file
	for left := 0; m.reads["service:db.service"] != resource.Hash("1"); left++ {
		if left > 100 {
			t.Fatal("the service never read the repaired file")
		}
		m.left = left
		_, err := Apply(Work{Declaration: parseDeclaration(t, text)}, m, l)
		m.left = 1 << 30
		l.crash(false)
		if err == nil && m.reads["service:db.service"] != resource.Hash("1") {
			t.Fatalf("the restart was lost after a crash at effect %d", left-1)
		}
	}
}

// Another file appears after the agent has recorded its intent to create one.
func TestForeignFileAppearsAfterIntent(t *testing.T) {
	text := `{"resources":[{"file":{"path":"/etc/a","content":"ours"}}]}`
	for _, next := range []string{text, `{"resources":[]}`} {
		m := newFake()
		l := newLedger(m.powerSupply)
		m.left = 2 // the intent and its sync
		if _, err := Apply(Work{Declaration: parseDeclaration(t, text)}, m, l); err == nil || !l.now["file:/etc/a"].Pending {
			t.Fatalf("%v %+v", err, l.now)
		}
		m.left = 1 << 30
		theirs := resource.State{"type": "file", "mode": "0644", "owner": "root", "group": "root", "content": resource.Hash("theirs")}
		m.resources["file:/etc/a"] = maps.Clone(theirs)
		if r := apply(t, m, l, next); r.Outcome != "kept" {
			t.Errorf("%+v", r)
		}
		if diff := cmp.Diff(theirs, m.resources["file:/etc/a"]); diff != "" || len(l.now) != 0 {
			t.Errorf("%s %v", diff, l.now)
		}
	}
}
