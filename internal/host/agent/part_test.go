package agent

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
)

const formerKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4e former"

// A placement is a part of a test's declaration. Its ID is its module's name.
type placement struct {
	module    string
	version   int64
	resources string
}

// fileIn returns a placement with one file, named after its module.
func fileIn(module string, version int64, content string) placement {
	return placement{module, version, fmt.Sprintf(`{file: {path: /%s, content: %s}}`, module, content)}
}

// declare returns a declaration in which every module but "app" needs confirmation.
func declare(t *testing.T, generation int64, all ...placement) *resource.Declaration {
	d := &resource.Declaration{Generation: generation, Confirm: "2m", Parts: []resource.Part{{ID: resource.OwnPart}}, Resources: []resource.Resource{}}
	for _, p := range all {
		part := resource.Part{ID: p.module, Module: p.module, Version: p.version, Confirm: "2m"}
		if p.module == "app" {
			part.Confirm = ""
		}
		for _, r := range parseDeclaration(t, "resources: ["+p.resources+"]").Resources {
			part.Resources, d.Resources = append(part.Resources, r.Ref()), append(d.Resources, r)
		}
		d.Parts = append(d.Parts, part)
	}
	return d
}

// started sets the generations in which the planner last started the placements of d.
func started(d *resource.Declaration, since ...int64) *resource.Declaration {
	for i, generation := range since {
		d.Parts[i+1].Since = generation
	}
	return d
}

// describe returns the contents of the files of d, and the access that its users have.
func describe(d *resource.Declaration) string {
	var words []string
	for _, r := range d.Resources {
		if r.File != nil {
			text, err := r.File.Text(d.Values)
			if words = append(words, text); err != nil {
				words[len(words)-1] = "(none)"
			}
		}
		if u := r.User; u != nil {
			words = append(words, fmt.Sprintf("%s:%d%v", u.Name, len(u.SSHKeys), u.Groups))
		}
	}
	return strings.Join(words, " ")
}

// A partLink fails a file with the content "typo", and is cut off by one with the content "drop".
type partLink struct {
	*fakeLink
	applied []string
}

func (l *partLink) Apply(d *resource.Declaration, trigger string) (r resource.Report, err error) {
	if l.state = describe(d); trigger == triggerDeclaration || trigger == resource.TriggerRevert {
		l.applied = append(l.applied, l.state)
	}
	r.Trigger = trigger
	for _, x := range d.Resources {
		if x.File != nil && x.File.Content == "typo" {
			r.Fail(x.Ref(), "invalid")
		}
	}
	return r, nil
}

// deliver runs an agent, which is restarted for each declaration.
func deliver(t *testing.T, all ...*resource.Declaration) *partLink {
	l := &partLink{fakeLink: newFakeLink(nil)}
	for _, d := range all {
		l.plane = func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
			if strings.Contains(l.state, "drop") {
				return api.LinkResponse{}, errUnreachable
			}
			return serving(d)(l, call, generation)
		}
		l.ends = l.now.Up + 2*reconcileInterval
		runAgent(l)
		text, _ := json.Marshal(l.saved)
		l.saved = PersistedState{}
		if err := json.Unmarshal(text, &l.saved); err != nil {
			t.Fatal(err)
		}
	}
	return l
}

func (l *partLink) expect(t *testing.T, applied string, blamed ...string) {
	t.Helper()
	var reverted []string
	for _, r := range l.lastReport.Reverts {
		if reverted = append(reverted, r.Module); r.Retrying {
			t.Errorf("%s was not tried again", r.Module)
		}
	}
	if got := strings.Join(l.applied[1:], ", "); got != applied || !slices.Equal(reverted, blamed) {
		t.Errorf("applied %q and reverted %v\nwant    %q and %v", got, reverted, applied, blamed)
	}
}

func TestFailureRevertsOnlyItsPart(t *testing.T) {
	all := []*resource.Declaration{
		declare(t, 1, fileIn("fw", 1, "f1"), fileIn("ssh", 1, "s1")),
		declare(t, 2, fileIn("fw", 1, "typo"), fileIn("ssh", 2, "s2")),
		declare(t, 3, fileIn("fw", 1, "typo"), fileIn("ssh", 3, "s3")),
		declare(t, 4, fileIn("fw", 1, "f2"), fileIn("ssh", 3, "s3")),
	}
	deliver(t, all[:3]...).expect(t, "typo s2, f1 s2, f1 s3", "fw")
	deliver(t, all...).expect(t, "typo s2, f1 s2, f1 s3, f2 s3")

	restarted := declare(t, 3, fileIn("fw", 1, "typo"), fileIn("ssh", 2, "s2"))
	restarted.Parts[1].Since = 3
	deliver(t, all[0], all[1], restarted).expect(t, "typo s2, f1 s2, typo s2, f1 s2", "fw")
}

func TestFailureWithoutConfirmRevertsNothing(t *testing.T) {
	deliver(t, declare(t, 1, fileIn("app", 1, "a1"), fileIn("ssh", 1, "s1")), declare(t, 2, fileIn("app", 2, "typo"), fileIn("ssh", 2, "s2"))).expect(t, "typo s2")
}

func TestChangesAreRetriedOneAtATime(t *testing.T) {
	first := declare(t, 1, fileIn("app", 1, "a1"), fileIn("fw", 1, "f1"), fileIn("ssh", 1, "s1"))
	deliver(t, first, declare(t, 2, fileIn("app", 2, "a2"), fileIn("fw", 2, "drop"), fileIn("ssh", 2, "s2"))).
		expect(t, "a2 drop s2, a1 f1 s1, a2 f1 s1, a2 drop s1, a2 f1 s1, a2 f1 s2", "fw")
	// What remains after the revert of a failure must still be confirmed.
	deliver(t, first, declare(t, 2, fileIn("app", 1, "a1"), fileIn("fw", 2, "drop"), fileIn("ssh", 2, "typo"))).
		expect(t, "a1 drop typo, a1 drop s1, a1 f1 s1", "ssh", "fw")
	// The control plane may just have been down.
	deliver(t, first, declare(t, 2, fileIn("app", 2, "drop"), fileIn("fw", 1, "f1"), fileIn("ssh", 1, "s1"))).
		expect(t, "drop f1 s1, a1 f1 s1, drop f1 s1, a1 f1 s1", "app")
}

func TestOnlyThePlannerRepeatsARestart(t *testing.T) {
	both := func(generation int64, app string, since ...int64) *resource.Declaration {
		return started(declare(t, generation, fileIn("app", 2, app), fileIn("ssh", 2, "s2")), since...)
	}
	first := started(declare(t, 1, fileIn("app", 1, "a1"), fileIn("ssh", 1, "s1")), 1, 1)
	expectRequests := func(l *partLink, applied string, want int) {
		t.Helper()
		requests := slices.DeleteFunc(l.lastReport.Reverts, func(r resource.Revert) bool { return !r.Requested })
		if got := strings.Join(l.applied[1:], ", "); got != applied || len(requests) != want {
			t.Errorf("applied %q and asked for %v\nwant    %q and %d requests", got, requests, applied, want)
		}
	}
	expectRequests(deliver(t, first, both(2, "drop", 2, 2)), "drop s2, a1 s1", 2)
	// The planner starts one after the other, and the second failure is blamed.
	deliver(t, first, both(2, "drop", 2, 2), both(3, "drop", 3, 2), both(4, "drop", 3, 4)).
		expect(t, "drop s2, a1 s1, drop s1, a1 s1, a1 s2", "app")
	// A changed value, which the planner does not pace, asks for an attempt too.
	blamed := []*resource.Declaration{first, both(2, "drop", 2, 1), both(3, "drop", 3, 1)}
	expectRequests(deliver(t, append(blamed, both(4, "a2", 3, 1))...), "drop s2, a1 s1, a1 s2, drop s2, a1 s2, a1 s2", 1)
}

func TestRequestedApplyRetriesRevertedRemoval(t *testing.T) {
	before := declare(t, 1, fileIn("fw", 1, "f1"), fileIn("ssh", 1, "s1"))
	after := started(declare(t, 2, fileIn("ssh", 2, "s2")), 2)
	l := deliver(t, before)
	l.saved.Delivered, l.saved.Newest, l.saved.PendingConfirm = after, 2, &PendingConfirm{Before: before}
	l.saved = l.saved.reverting([]resource.Revert{{Part: "fw", Module: "fw"}, {Part: "ssh", Module: "ssh"}})

	l.plane, l.ends = serving(after, api.CommandReportNow), l.now.Up+reconcileInterval
	runAgent(l)
	l.expect(t, "s1", "ssh") // an update is retried by the planner, within the budget
	if !l.lastReport.Reverts[0].Requested {
		t.Error("the planner was not asked to retry the update")
	}
}

func TestRequestedApplyRetriesOwnResourcesWithConfirmation(t *testing.T) {
	own := func(generation int64, content string) *resource.Declaration {
		return &resource.Declaration{Generation: generation, Confirm: "2m", Resources: []resource.Resource{{File: &resource.File{Path: "/a", Content: content}}}}
	}
	l := deliver(t, own(1, "good"), own(2, "drop"))
	// The command is delivered twice, and the retry cuts the node off again.
	plane := serving(own(2, "drop"), api.CommandReportNow, api.CommandReportNow)
	l.plane = func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
		if l.state == "drop" {
			return api.LinkResponse{}, errUnreachable
		}
		return plane(l, call, generation)
	}
	l.applied, l.ends = nil, l.now.Up+2*reconcileInterval
	runAgent(l)
	if got := strings.Join(l.applied, ", "); strings.Count(got, "drop") != 1 || !strings.HasSuffix(got, "drop, good") {
		t.Errorf("applied %s, want one attempt and its revert", got)
	}
}

func TestRevertOfRequestedApplyAnswersTheRequest(t *testing.T) {
	l := deliver(t, declare(t, 1, fileIn("fw", 1, "f1")))
	l.plane, l.ends = serving(declare(t, 2, fileIn("fw", 2, "typo")), api.CommandReportNow), l.now.Up+reconcileInterval/2
	runAgent(l)
	if r := l.lastReport; r.Trigger != resource.TriggerRequested || len(r.Reverts) != 1 {
		t.Errorf("%+v", r)
	}
}

func TestRevertKeepsResourceThatChangedHands(t *testing.T) {
	renamed := placement{"new", 1, `{file: {path: /old, content: typo}}`}
	deliver(t, declare(t, 1, fileIn("old", 1, "o1")), declare(t, 2, renamed)).expect(t, "typo, o1", "new")
}

func TestRevertUndoesNoStop(t *testing.T) {
	db := placement{"db", 1, `{service: {name: db}}`}
	running := declare(t, 1, fileIn("fw", 1, "f1"), db)
	running.Exclusive = []string{"db"}
	stopped := declare(t, 2, fileIn("fw", 2, "drop"), db)
	stopped.Resources[1].Stopped = true
	for _, next := range []*resource.Declaration{stopped, declare(t, 2, fileIn("fw", 2, "drop"))} {
		l := deliver(t, running, next)
		l.expect(t, "drop, f1", "fw")
		if r := l.saved.Declaration.Find("service:db.service"); r != nil && r.KeepsRunning() {
			t.Error("the service runs again")
		}
	}
}

func TestRevertKeepsValuesApartAndReturnsNoGrant(t *testing.T) {
	version := func(generation int64, content string, values map[string]string) *resource.Declaration {
		d := declare(t, generation, placement{"app", 1, `{file: {path: /app, secret: true, template: "{{ secret_s }}"}}`},
			placement{"net", generation, `{file: {path: /net, content: ` + content + `}},
				{file: {path: /s, secret: true, template: "{{ secret_s }}"}}, {file: {path: /g, secret: true, template: "{{ grant_db_password }}"}}`})
		d.Values = values
		return d
	}
	deliver(t, version(1, "n1", map[string]string{"secret_s": "old", "grant_db_password": "granted"}),
		version(2, "typo", map[string]string{"secret_s": "new"}),
	).expect(t, "new typo new (none), new n1 old (none)", "net")
}

func TestRevokedAccessDoesNotReturn(t *testing.T) {
	const (
		full    = `{user: {name: ops, groups: [sudo, adm], ssh_keys: [` + testKey + `, ` + formerKey + `]}}, {user: {name: temp}}, {user: {name: web, system: true, groups: [tls]}}`
		reduced = `{user: {name: ops, groups: [adm], ssh_keys: [` + testKey + ` renamed]}}`
	)
	const all, limited = "ops:2[sudo adm] temp:0[] web:0[tls]", "ops:1[adm] web:0[tls]"
	ssh := func(generation, version int64, resources string) *resource.Declaration {
		return declare(t, generation, placement{"ssh", version, resources})
	}
	placedAgain := ssh(3, 1, full)
	newer, older := ssh(3, 2, reduced), ssh(4, 1, full)
	placedAgain.Parts[1].ID, newer.Parts[1].ID, older.Parts[1].ID = "another", "another", "another"
	for name, c := range map[string]struct {
		then []*resource.Declaration
		want string
	}{
		"revert":                 {[]*resource.Declaration{ssh(2, 2, reduced+`, {file: {path: /f, content: typo}}`)}, limited},
		"revert of a label":      {[]*resource.Declaration{ssh(2, 1, reduced+`, {file: {path: /f, content: drop}}`)}, limited},
		"rollback or restore":    {[]*resource.Declaration{ssh(2, 2, reduced), ssh(3, 1, full), ssh(4, 1, full)}, limited},
		"new version":            {[]*resource.Declaration{ssh(2, 2, reduced), ssh(3, 1, full), ssh(4, 3, full)}, all},
		"removal is undone":      {[]*resource.Declaration{declare(t, 2), ssh(3, 1, full)}, "web:0[tls]"},
		"module is placed again": {[]*resource.Declaration{declare(t, 2), placedAgain}, all},
		"revoked while away":     {[]*resource.Declaration{declare(t, 2), newer, older}, limited},
	} {
		l := deliver(t, append([]*resource.Declaration{ssh(1, 1, full)}, c.then...)...)
		if l.state != c.want {
			t.Errorf("%s: the machine has %q, want %q", name, l.state, c.want)
		}
		if reported := slices.ContainsFunc(l.lastReport.Lines, func(l resource.Line) bool { return l.Withheld }); reported != (c.want != all) {
			t.Errorf("%s: the report is %+v", name, l.lastReport.Lines)
		}
	}
}

func TestRevocationsAreBounded(t *testing.T) {
	h := PersistedState{Revocations: make([]resource.Revocation, maxRevocations), Declaration: declare(t, 1, placement{"ssh", 1, `{user: {name: last}}`})}
	if all := h.revocationsAfter(declare(t, 2)); len(all) != maxRevocations || all[maxRevocations-1].User != "last" {
		t.Errorf("%d revocations, the last for %q", len(all), all[len(all)-1].User)
	}
}

func TestUndeliveredChangesAreReported(t *testing.T) {
	n := &node{state: stateWith(newDeclaration(1, "")), unrecovered: []resource.Line{{Ref: "file:/gone", Reason: "it has changed"}}}
	n.queueReport(resource.Report{Lines: []resource.Line{{Ref: "file:/a", Outcome: resource.OutcomeChanged, Action: "updated"}}})
	n.queueReport(resource.Report{Lines: []resource.Line{{Ref: "file:/a", Outcome: resource.OutcomeOK}}})
	if l := n.report.Lines; len(l) != 2 || l[0].Action != "updated" || !l[1].Released() || !strings.Contains(l[1].Reason, "did not recover it") {
		t.Errorf("%+v", l)
	}
}

func TestLostOriginalIsReported(t *testing.T) {
	const adopted = `resources: [{file: {path: /b, content: managed}, adopt: true, resolve: take}]`
	m := newFake()
	m.resources["file:/b"] = resource.State{"type": "file", "content": "original", "mode": "0644", "owner": "root", "group": "root"}
	lost, l := newLedger(m.powerSupply), newLedger(m.powerSupply)
	apply(t, m, lost, adopted)
	if taken, _, err := Recover(lost.All(), m, l, func(string) bool { return false }); taken != 1 || err != nil {
		t.Fatalf("recovered %d: %v", taken, err)
	}
	for _, text := range []string{adopted, "resources: []"} {
		r, err := Apply(Work{Declaration: parseDeclaration(t, text)}, m, l)
		if err != nil || !strings.Contains(r.Lines[0].Reason, "original was lost") {
			t.Errorf("%s: %+v, %v", text, r.Lines, err)
		}
		if o, _ := l.Get("file:/b"); o.Original != "" || o.Removal() != resource.RemovalForget {
			t.Errorf("%s: the ledger has %+v", text, o)
		}
	}
}

func TestRestoredKeysAreReported(t *testing.T) {
	for _, next := range []string{"", "{user: {name: a}, adopt: true}"} {
		m := newFake()
		l := newLedger(m.powerSupply)
		m.resources["user:a"] = resource.State{"type": "user", "removing": "", "groups": "sudo", "ssh_keys": "old"}
		applyAccounts(t, m, l, `{user: {name: a, groups: [], ssh_keys: []}, adopt: true, resolve: take}`, "changed user:a updated")
		r, _ := Apply(Work{Declaration: parseDeclaration(t, "resources: ["+next+"]")}, accountMachine{m}, l)
		if reason := r.Lines[0].Reason; !strings.Contains(reason, "SSH keys that it had") || !strings.Contains(reason, "sudo") {
			t.Errorf("%q: %+v", next, r.Lines)
		}
	}
}
