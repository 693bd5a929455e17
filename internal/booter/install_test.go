package booter

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"muster.internal/api"
	"muster.internal/internal/proto/setup"
)

var noon = time.Date(2026, 11, 30, 12, 0, 0, 0, time.UTC)

// TestDecideTable checks the action for each step of an install.
func TestDecideTable(t *testing.T) {
	install := func(attempt int64, taken bool) *api.Install {
		return &api.Install{ServerUUID: uuidA, Attempt: attempt, Session: "s", Taken: taken, Deadline: noon.Add(time.Hour)}
	}
	at := func(s step) *entry {
		return &entry{ServerUUID: uuidA, Attempt: 2, Step: s, At: noon}
	}
	late := noon.Add(2 * time.Hour)
	for _, c := range []struct {
		name string
		s    installState
		want action
	}{
		{"nothing at all", installState{}, actWait},
		{"approved, the machine is here", installState{install: install(2, false), alive: true}, actTake},
		{"approved, the machine is gone", installState{install: install(2, false)}, actWait},
		{"taken by another booter", installState{install: install(2, true), alive: true}, actWait},
		{"taking, the answer was lost", installState{entry: at(stepTaking), install: install(2, true), alive: true}, actTake},
		{"taking, restarted", installState{entry: at(stepTaking), install: install(2, false)}, actFail},
		{"taking, voided", installState{entry: at(stepTaking), fresh: true, alive: true}, actForget},
		{"taking, the directory is old", installState{entry: at(stepTaking)}, actFail},
		{"taken", installState{entry: at(stepTaken), install: install(2, true), alive: true, hasBundle: true}, actSend},
		{"taken, the machine is gone", installState{entry: at(stepTaken), install: install(2, true), hasBundle: true}, actFail},
		{"taken, restarted", installState{entry: at(stepTaken), install: install(2, true), alive: true}, actFail},
		{"taken, voided", installState{entry: at(stepTaken), fresh: true, alive: true, hasBundle: true}, actForget},
		{"sent", installState{entry: at(stepSent), install: install(2, true), alive: true}, actWait},
		{"sent, the machine is gone", installState{entry: at(stepSent), install: install(2, true)}, actWait},
		{"sent, proved by a refresh", installState{entry: at(stepSent), fresh: true}, actForget},
		{"sent, the directory is old", installState{entry: at(stepSent)}, actWait},
		{"sent, only the control plane gives up", installState{entry: at(stepSent), install: install(2, true), now: late}, actWait},
		{"sent, approved anew", installState{entry: at(stepSent), install: install(3, false), alive: true}, actForget},
		{"sent, an older install is shown", installState{entry: at(stepSent), install: install(1, false), fresh: true}, actWait},
		{"outcome", installState{entry: at(stepOutcome), install: install(2, true)}, actReport},
		{"outcome, already over", installState{entry: at(stepOutcome), fresh: true}, actReport},
		{"reported, the feed lags", installState{entry: at(stepReported), install: install(2, true), fresh: true}, actWait},
		{"reported, the feed agrees", installState{entry: at(stepReported), fresh: true}, actForget},
		{"reported, the feed never agrees", installState{entry: at(stepReported), install: install(1, false), now: late}, actForget},
	} {
		if c.s.now.IsZero() {
			c.s.now = noon
		}
		if got, _ := decideAction(c.s); got != c.want {
			t.Errorf("%s: %s, want %s", c.name, got, c.want)
		}
	}
}

// TestDecideInvariants checks the safety properties of decideAction in every possible
// state.
func TestDecideInvariants(t *testing.T) {
	bools := []bool{false, true}
	n := 0
	for _, st := range []step{"", stepTaking, stepTaken, stepSent, stepOutcome, stepReported} {
		for _, attempt := range []int64{0, 1, 2, 3} { // 0: no install
			for bits := range 64 {
				bit := func(i int) bool { return bools[bits>>i&1] }
				s := installState{fresh: bit(0), alive: bit(1), hasBundle: bit(2), staging: bit(3), now: noon}
				if bit(4) {
					s.now = noon.Add(100 * time.Hour)
				}
				if st != "" {
					s.entry = &entry{ServerUUID: uuidA, Attempt: 2, Step: st, At: noon}
				}
				if attempt > 0 {
					s.install = &api.Install{ServerUUID: uuidA, Attempt: attempt, Session: "s", Taken: bit(5)}
				}
				n++
				a, reason := decideAction(s)
				where := fmt.Sprintf("%+v, entry %+v, install %+v: %s", s, s.entry, s.install, a)
				over := s.install == nil && s.fresh || attempt > 2
				if a == actSend && (st != stepTaken || !s.alive || !s.hasBundle || over) {
					t.Errorf("sends without permission: %s", where)
				}
				if a == actTake && (!s.alive || st != "" && (st != stepTaking || over) || st == "" && (attempt == 0 || s.install.Taken || s.staging)) {
					t.Errorf("takes without permission: %s", where)
				}
				if (a == actFail) != (reason != "") {
					t.Errorf("only actFail must have a reason: %s", where)
				}
				if st == stepOutcome && a != actReport || a == actReport && st != stepOutcome {
					t.Errorf("actReport must occur exactly at stepOutcome: %s", where)
				}
				if a == actForget && (st == "" || st == stepOutcome) {
					t.Errorf("deletes an unreported entry: %s", where)
				}
				if st == stepSent && a != actWait && a != actForget {
					t.Errorf("repeats an action after sending: %s", where)
				}
				awaitsReply := st == stepSent && !over // the control plane's deadline ends this wait
				if bit(4) && st != "" && a == actWait && !awaitsReply {
					t.Errorf("waits forever: %s", where)
				}
			}
		}
	}
	if n != 6*4*64 {
		t.Errorf("%d situations", n)
	}
}

func TestOutcome(t *testing.T) {
	proof := strings.Repeat("ab", 32)
	good := setup.Sentinel(7, proof)
	for _, c := range []struct {
		name   string
		r      busReply
		ok     bool
		reason string
	}{
		{"success", busReply{Status: "0", Stdout: "building\n" + good + "\n"}, true, ""},
		{"success with a nonzero status", busReply{Status: "1", Stdout: good}, true, ""},
		{"success with an error name as status", busReply{Status: "ENOENT", Stdout: good + "\r\n"}, true, ""},
		{"status 0 is not success", busReply{Status: "0", Stdout: "all went well\n"}, false, "the script exited with status 0 without reporting success: all went well"},
		{"sentinel on stderr is ignored", busReply{Status: "0", Stderr: good}, false, "the script exited with status 0 without reporting success: " + good},
		{"another attempt", busReply{Status: "0", Stdout: setup.Sentinel(6, proof)}, false, "the machine reported success for setup attempt 6, but attempt 7 was sent"},
		{"two sentinels", busReply{Status: "0", Stdout: good + "\n" + setup.Sentinel(7, strings.Repeat("cd", 32))}, false, ""},
		{"failure", busReply{Status: "1", Stdout: setup.FailureLine("a foreign pool zones is on /dev/vdb"), Stderr: "zpool: no\n"}, false, "a foreign pool zones is on /dev/vdb"},
		{"failure on stderr", busReply{Status: "1", Stderr: setup.FailureLine("no clock")}, false, "no clock"},
		{"killed", busReply{Status: "1", Stdout: "wiping\n"}, false, "the script exited with status 1 without reporting success: wiping"},
		{"no interpreter", busReply{Status: "ENOENT"}, false, "the script exited with status ENOENT without reporting success: no output"},
	} {
		o, ok := parseOutcome(7, c.r)
		if ok != c.ok || ok && o.Proof != proof || !ok && o.Proof != "" || o.Attempt != 7 {
			t.Errorf("%s: %v %+v", c.name, ok, o)
		}
		if c.reason != "" && o.Reason != c.reason || !ok && (o.Reason == "" || len(o.Reason) > setup.MaxReason) {
			t.Errorf("%s: reason %q", c.name, o.Reason)
		}
		if strings.Contains(o.Log+o.Stdout+o.Stderr, proof) {
			t.Errorf("%s: the proof is in the log", c.name)
		}
	}
	o, _ := parseOutcome(7, busReply{Status: "1", Stdout: strings.Repeat("é\x00\xff line\n", 10000), Stderr: "last"})
	if len(o.Log) > maxLog || !strings.HasSuffix(o.Log, "last\n") || strings.Contains(o.Log, "\x00") || o.Log != strings.ToValidUTF8(o.Log, "") {
		t.Errorf("log of %d bytes: %.40q", len(o.Log), o.Log)
	}
}

func FuzzOutcome(f *testing.F) {
	f.Add("0", setup.Sentinel(7, strings.Repeat("ab", 32)), "")
	f.Add("1", setup.FailureLine("x"), "\xff\x00")
	f.Fuzz(func(t *testing.T, status, stdout, stderr string) {
		o, ok := parseOutcome(7, busReply{Status: status, Stdout: stdout, Stderr: stderr})
		if ok != (o.Proof != "") || ok == (o.Reason != "") || len(o.Reason) > setup.MaxReason || len(o.Log) > maxLog || strings.ContainsRune(o.Log, 0) {
			t.Fatalf("%v %+v", ok, o)
		}
	})
}

func TestTail(t *testing.T) {
	for _, c := range []struct {
		in   string
		n    int
		want string
	}{{"abc", 5, "abc"}, {"abcdef", 3, "def"}, {"aéb", 2, "b"}, {"aéb", 3, "éb"}, {"", 0, ""}} {
		if d := cmp.Diff(c.want, tail(c.in, c.n)); d != "" {
			t.Errorf("tail(%q, %d): %s", c.in, c.n, d)
		}
	}
}
