package agent

import (
	"errors"
	"maps"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"muster.internal/api/resource"
)

// Whatever instant the power goes, and however often: what was there before
// stays, what is declared comes to stand, no service misses a restart, and an
// empty declaration leaves the machine as it was found.
func TestCrashAnywhere(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := theirs()
		m.there["directory:/srv"] = resource.State{"type": "directory", "mode": "0711", "owner": "root", "group": "root"}
		found := maps.Clone(m.there)
		l := newLedger(m.plug)
		generations := []string{
			`{"generation":1,"resources":[{"directory":{"path":"/srv"}},{"file":{"path":"/srv/a","content":"1"}},{"package":{"name":"db"}},{"service":{"name":"db","restart_on":["file:/srv/a"]}},
			 {"file":{"path":"/etc/a","content":"ours"},"adopt":true},{"action":{"name":"once","command":["x"],"unless":["y"]}}]}`,
			`{"generation":2,"resources":[{"directory":{"path":"/srv"}},{"file":{"path":"/srv/a","content":"2","mode":"0600"}},{"file":{"path":"/srv/b","content":"2"}},{"package":{"name":"db"}},{"service":{"name":"db","restart_on":["file:/srv/a"]}},
			 {"service":{"name":"web"},"adopt":true}]}`,
			`{"generation":3,"resources":[{"file":{"path":"/srv/a","content":"3"}},{"package":{"name":"db"}},{"service":{"name":"db","restart_on":["file:/srv/a"]}},{"container":{"name":"cc","image":"i"}}]}`,
		}
		for _, text := range generations {
			d := declare(t, text)
			for range rapid.IntRange(0, 3).Draw(t, "crashes") {
				m.left = rapid.IntRange(0, 40).Draw(t, "effects")
				if _, err := Apply(Work{Declaration: d}, m, l); err != nil && !errors.Is(err, errCut) {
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
			if a := m.there["file:/srv/a"]["content"]; m.reads["service:db.service"] != a {
				t.Fatal("the service has not read its file as it is now")
			}
			if again, _ := Apply(Work{Declaration: d}, m, l); again.Sum()["changed"] != 0 {
				t.Fatalf("it does not come to rest: %s", lines(again))
			}
			for ref := range found {
				if o, is := l.now[ref]; (!is || o.Conflict || o.Origin == "found") && !maps.Equal(m.there[ref], found[ref]) {
					t.Fatalf("%s was there before and is changed: %v", ref, m.there[ref])
				}
			}
		}
		for range rapid.IntRange(0, 3).Draw(t, "crashes") {
			m.left = rapid.IntRange(0, 20).Draw(t, "effects")
			_, _ = Apply(Work{Declaration: declare(t, `{"resources":[]}`)}, m, l)
			m.left = 1 << 30
			crash(t, m, l)
		}
		if _, err := Apply(Work{Declaration: declare(t, `{"resources":[]}`)}, m, l); err != nil {
			t.Fatal(err)
		}
		delete(m.there, "package:db") // forgotten, as the table says
		if s := m.there["service:db.service"]; s["running"] != "no" {
			t.Fatalf("the service runs: %v", s)
		}
		delete(m.there, "service:db.service")
		if diff := cmp.Diff(found, m.there); diff != "" || len(l.now) != 0 {
			t.Fatalf("not as it was found: %s%v", diff, l.now)
		}
	})
}

// crash kills the host, or cuts the power: then files may go back to how they stood
// when all was made durable last.
func crash(t *rapid.T, m *machine, l *ledger) {
	if rapid.Bool().Draw(t, "the power goes, too") {
		m.powerCut(func(ref resource.Ref) bool { return rapid.Bool().Draw(t, string(ref)+" goes back") })
	}
	l.crash(rapid.Bool().Draw(t, "the journal got further"))
}

// A crash between a file's repair and its service's restart forgets no restart,
// even though the file is then as it was declared all along.
func TestCrashBeforeRestart(t *testing.T) {
	m := newFake()
	l := newLedger(m.plug)
	text := `{"resources":[{"file":{"path":"/srv/a","content":"1"}},{"service":{"name":"db","restart_on":["file:/srv/a"]}}]}`
	apply(t, m, l, text)
	m.there["file:/srv/a"]["content"] = resource.Hash("by hand")
	m.start("service:db.service") // reads what was changed
	for left := 0; m.reads["service:db.service"] != resource.Hash("1"); left++ {
		if left > 100 {
			t.Fatal("the service never read the repaired file")
		}
		m.left = left
		_, err := Apply(Work{Declaration: declare(t, text)}, m, l)
		m.left = 1 << 30
		l.crash(false)
		if err == nil && m.reads["service:db.service"] != resource.Hash("1") {
			t.Fatalf("after a crash at effect %d the restart is forgotten", left-1)
		}
	}
}

// Something else came to the place after the host said that nothing was there.
func TestIntentOverrun(t *testing.T) {
	text := `{"resources":[{"file":{"path":"/etc/a","content":"ours"}}]}`
	for _, next := range []string{text, `{"resources":[]}`} {
		m := newFake()
		l := newLedger(m.plug)
		m.left = 2 // the intent and its sync
		if _, err := Apply(Work{Declaration: declare(t, text)}, m, l); err == nil || !l.now["file:/etc/a"].Begun {
			t.Fatalf("%v %+v", err, l.now)
		}
		m.left = 1 << 30
		theirs := resource.State{"type": "file", "mode": "0644", "owner": "root", "group": "root", "content": resource.Hash("theirs")}
		m.there["file:/etc/a"] = maps.Clone(theirs)
		if r := apply(t, m, l, next); r.Outcome != "kept" {
			t.Errorf("%+v", r)
		}
		if diff := cmp.Diff(theirs, m.there["file:/etc/a"]); diff != "" || len(l.now) != 0 {
			t.Errorf("%s %v", diff, l.now)
		}
	}
}
