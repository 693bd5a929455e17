package agent

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/testbed/expect"
)

const formerKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4e former"

// A placement is a part of a test's declaration. Its ID is its module's name.
type placement struct {
	module    string
	version   int64
	resources string
}

// fileIn returns a placement with one file, named after its module. See partLink for the contents "typo" and "drop".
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

// describe returns one word for each file and user of d. That is the content of a file, or "(none)" if its template
// lacks a value. "ops:2[sudo adm]" is the user ops, with two SSH keys and these groups.
func describe(d *resource.Declaration) string {
	var words []string
	for _, r := range d.Resources {
		if r.File != nil {
			text, err := r.File.Text(d.Values)
			if err != nil {
				text = "(none)"
			}
			words = append(words, text)
		}
		if user := r.User; user != nil {
			words = append(words, fmt.Sprintf("%s:%d%v", user.Name, len(user.SSHKeys), user.Groups))
		}
	}
	return strings.Join(words, " ")
}

// A partLink fails a file with the content "typo", and is cut off by one with the content "drop".
type partLink struct {
	*fakeLink
	applied []string // each new or reverted declaration, in the notation of describe
}

func (l *partLink) Apply(d *resource.Declaration, trigger string) (r resource.Report, err error) {
	l.inEffect = describe(d)
	if trigger == triggerDeclaration || trigger == resource.TriggerRevert {
		l.applied = append(l.applied, l.inEffect)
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
	link := &partLink{fakeLink: newFakeLink(nil)}
	for _, d := range all {
		link.plane = func(link *fakeLink, call string, generation int64) (api.LinkResponse, error) {
			if strings.Contains(link.inEffect, "drop") {
				return api.LinkResponse{}, errUnreachable
			}
			return serving(d)(link, call, generation)
		}
		link.stopAfter(2 * reconcileInterval)
		runAgent(link)

		// Only what is stored as JSON survives the restart.
		stored, err := json.Marshal(link.saved)
		expect.NoError(t, "Marshal", err)
		link.saved = PersistedState{}
		expect.NoError(t, "Unmarshal", json.Unmarshal(stored, &link.saved))
	}
	return link
}

// expectApplies checks what was applied after the first declaration, in the notation of describe.
func expectApplies(t *testing.T, link *partLink, want ...string) {
	t.Helper()
	expect.Equal(t, "the applies after the first", link.applied[1:], want)
}

// expectReverted checks which modules the last report names as reverted. None may still await its retry.
func expectReverted(t *testing.T, link *partLink, want ...string) {
	t.Helper()
	var modules []string
	for _, revert := range link.lastReport.Reverts {
		modules = append(modules, revert.Module)
		expect.Equal(t, "Retrying of "+revert.Module, revert.Retrying, false)
	}
	expect.Equal(t, "the reverted modules", modules, want)
}

// Generation 2 has a typo in the firewall's file, and a good update of ssh. Only the firewall returns to
// its old content. Each expected apply lists the contents of the two files.
func TestFailureRevertsOnlyItsPart(t *testing.T) {
	good := declare(t, 1, fileIn("fw", 1, "fw1"), fileIn("ssh", 1, "ssh1"))
	faulty := declare(t, 2, fileIn("fw", 1, "typo"), fileIn("ssh", 2, "ssh2"))
	stillFaulty := declare(t, 3, fileIn("fw", 1, "typo"), fileIn("ssh", 3, "ssh3"))

	t.Run("the revert stands while another part changes", func(t *testing.T) {
		link := deliver(t, good, faulty, stillFaulty)
		expectApplies(t, link, "typo ssh2", "fw1 ssh2", "fw1 ssh3")
		expectReverted(t, link, "fw")
	})
	t.Run("a fix ends the revert", func(t *testing.T) {
		fixed := declare(t, 4, fileIn("fw", 1, "fw2"), fileIn("ssh", 3, "ssh3"))
		link := deliver(t, good, faulty, stillFaulty, fixed)
		expectApplies(t, link, "typo ssh2", "fw1 ssh2", "fw1 ssh3", "fw2 ssh3")
		expectReverted(t, link)
	})
	t.Run("a new start by the planner tries again", func(t *testing.T) {
		const fwStartedIn = 3 // the new generation
		restarted := started(declare(t, 3, fileIn("fw", 1, "typo"), fileIn("ssh", 2, "ssh2")), fwStartedIn)
		link := deliver(t, good, faulty, restarted)
		expectApplies(t, link, "typo ssh2", "fw1 ssh2", "typo ssh2", "fw1 ssh2")
		expectReverted(t, link, "fw")
	})
}

// The module app asks for no confirmation, so its failure stays in effect.
func TestFailureWithoutConfirmRevertsNothing(t *testing.T) {
	link := deliver(t,
		declare(t, 1, fileIn("app", 1, "app1"), fileIn("ssh", 1, "ssh1")),
		declare(t, 2, fileIn("app", 2, "typo"), fileIn("ssh", 2, "ssh2")))
	expectApplies(t, link, "typo ssh2")
	expectReverted(t, link)
}

// A file with the content "drop" disconnects the node. The agent reverts every change, and retries each to find the cause.
func TestChangesAreRetriedOneAtATime(t *testing.T) {
	first := declare(t, 1, fileIn("app", 1, "app1"), fileIn("fw", 1, "fw1"), fileIn("ssh", 1, "ssh1"))

	t.Run("one of three changes disconnects", func(t *testing.T) {
		link := deliver(t, first, declare(t, 2, fileIn("app", 2, "app2"), fileIn("fw", 2, "drop"), fileIn("ssh", 2, "ssh2")))
		expectApplies(t, link,
			"app2 drop ssh2", "app1 fw1 ssh1", // everything is reverted
			"app2 fw1 ssh1",                   // app succeeds
			"app2 drop ssh1", "app2 fw1 ssh1", // fw is reverted again
			"app2 fw1 ssh2") // ssh succeeds
		expectReverted(t, link, "fw")
	})
	t.Run("what remains after the revert of a failure must still be confirmed", func(t *testing.T) {
		link := deliver(t, first, declare(t, 2, fileIn("app", 1, "app1"), fileIn("fw", 2, "drop"), fileIn("ssh", 2, "typo")))
		expectApplies(t, link, "app1 drop typo", "app1 drop ssh1", "app1 fw1 ssh1")
		expectReverted(t, link, "ssh", "fw")
	})
	t.Run("an unprotected change is retried, since the control plane may have been down", func(t *testing.T) {
		link := deliver(t, first, declare(t, 2, fileIn("app", 2, "drop"), fileIn("fw", 1, "fw1"), fileIn("ssh", 1, "ssh1")))
		expectApplies(t, link, "drop fw1 ssh1", "app1 fw1 ssh1", "drop fw1 ssh1", "app1 fw1 ssh1")
		expectReverted(t, link, "app")
	})
}

// The agent does not retry a change that the planner has started within the disruption budget. It asks the planner to.
func TestOnlyThePlannerRepeatsARestart(t *testing.T) {
	type starts struct{ app, ssh int64 } // the generations in which the planner last started each placement
	first := started(declare(t, 1, fileIn("app", 1, "app1"), fileIn("ssh", 1, "ssh1")), 1, 1)
	update := func(generation int64, appContent string, since starts) *resource.Declaration {
		return started(declare(t, generation, fileIn("app", 2, appContent), fileIn("ssh", 2, "ssh2")), since.app, since.ssh)
	}
	requests := func(link *partLink) []resource.Revert {
		return slices.DeleteFunc(link.lastReport.Reverts, func(revert resource.Revert) bool { return !revert.Requested })
	}

	t.Run("the agent asks for both retries", func(t *testing.T) {
		link := deliver(t, first, update(2, "drop", starts{app: 2, ssh: 2}))
		expectApplies(t, link, "drop ssh2", "app1 ssh1")
		expect.Len(t, "the requested retries", requests(link), 2)
	})
	t.Run("the planner starts one after the other, and the second failure is blamed", func(t *testing.T) {
		link := deliver(t, first,
			update(2, "drop", starts{app: 2, ssh: 2}),
			update(3, "drop", starts{app: 3, ssh: 2}),
			update(4, "drop", starts{app: 3, ssh: 4}))
		expectApplies(t, link, "drop ssh2", "app1 ssh1", "drop ssh1", "app1 ssh1", "app1 ssh2")
		expectReverted(t, link, "app")
	})
	t.Run("a changed value, which the planner does not pace, asks for an attempt too", func(t *testing.T) {
		link := deliver(t, first,
			update(2, "drop", starts{app: 2, ssh: 1}),
			update(3, "drop", starts{app: 3, ssh: 1}),
			update(4, "app2", starts{app: 3, ssh: 1}))
		expectApplies(t, link, "drop ssh2", "app1 ssh1", "app1 ssh2", "drop ssh2", "app1 ssh2", "app1 ssh2")
		expect.Len(t, "the requested retries", requests(link), 1)
	})
}

func TestRequestedApplyRetriesRevertedRemoval(t *testing.T) {
	// Generation 2 removes fw and updates ssh. Both changes have been reverted.
	before := declare(t, 1, fileIn("fw", 1, "fw1"), fileIn("ssh", 1, "ssh1"))
	after := started(declare(t, 2, fileIn("ssh", 2, "ssh2")), 2)
	link := deliver(t, before)
	link.saved.Delivered, link.saved.Newest = after, after.Generation
	link.saved.PendingConfirm = &PendingConfirm{Before: before}
	link.saved = link.saved.reverting([]resource.Revert{{Part: "fw", Module: "fw"}, {Part: "ssh", Module: "ssh"}})

	// An operator requests an apply.
	link.plane = serving(after, api.CommandReportNow)
	link.stopAfter(reconcileInterval)
	runAgent(link)

	// The agent retries the removal. It leaves the update to the planner, which keeps to the disruption budget.
	expectApplies(t, link, "ssh1")
	expectReverted(t, link, "ssh")
	expect.Equal(t, "whether the retry of ssh is requested", link.lastReport.Reverts[0].Requested, true)
}

// Generation 2 of the node's own resources, which belong to no module, has disconnected the node and was reverted. When an
// operator requests an apply, the agent tries that generation exactly once more, and reverts it again.
func TestRequestedApplyRetriesOwnResourcesWithConfirmation(t *testing.T) {
	own := func(generation int64, content string) *resource.Declaration {
		return &resource.Declaration{Generation: generation, Confirm: "2m", Resources: []resource.Resource{fileWith("/a", content)}}
	}
	link := deliver(t, own(1, "good"), own(2, "drop"))

	// The command is delivered twice, and the retry cuts the node off again.
	link.plane = unreachableUnder("drop", serving(own(2, "drop"), api.CommandReportNow, api.CommandReportNow))
	link.applied = nil
	link.stopAfter(2 * reconcileInterval)
	runAgent(link)

	applies := strings.Join(link.applied, ", ")
	expect.Equal(t, "the number of attempts in "+applies, strings.Count(applies, "drop"), 1)
	if !strings.HasSuffix(applies, "drop, good") {
		t.Errorf("the applies are %q, want them to end with the attempt and its revert", applies)
	}
}

// An operator requests an apply, which fails and is reverted. The report of the revert must
// carry the request's trigger, so that it counts as the answer.
func TestRevertOfRequestedApplyAnswersTheRequest(t *testing.T) {
	link := deliver(t, declare(t, 1, fileIn("fw", 1, "fw1")))
	link.plane = serving(declare(t, 2, fileIn("fw", 2, "typo")), api.CommandReportNow)
	link.stopAfter(reconcileInterval / 2) // before a periodic report replaces the answer
	runAgent(link)
	expect.Equal(t, "the trigger of the last report", link.lastReport.Trigger, resource.TriggerRequested)
	expect.Len(t, "its reverts", link.lastReport.Reverts, 1)
}

// The module "new" takes the file /old over from the module "old", and fails. The revert restores the file.
func TestRevertKeepsResourceThatChangedHands(t *testing.T) {
	renamed := placement{module: "new", version: 1, resources: `{file: {path: /old, content: typo}}`}
	link := deliver(t, declare(t, 1, fileIn("old", 1, "old1")), declare(t, 2, renamed))
	expectApplies(t, link, "typo", "old1")
	expectReverted(t, link, "new")
}

// The declaration that stops an exclusive service also disconnects the node, and is reverted. The
// revert restores the firewall's file, but must not start the service again.
func TestRevertUndoesNoStop(t *testing.T) {
	db := placement{module: "db", version: 1, resources: `{service: {name: db}}`}
	running := declare(t, 1, fileIn("fw", 1, "fw1"), db)
	running.Exclusive = []string{"db"}
	stopped := declare(t, 2, fileIn("fw", 2, "drop"), db)
	stopped.Find("service:db.service").Stopped = true
	removed := declare(t, 2, fileIn("fw", 2, "drop"))

	for name, next := range map[string]*resource.Declaration{"stopped": stopped, "removed": removed} {
		t.Run(name, func(t *testing.T) {
			link := deliver(t, running, next)
			expectApplies(t, link, "drop", "fw1")
			expectReverted(t, link, "fw")
			if service := link.saved.Declaration.Find("service:db.service"); service != nil && service.KeepsRunning() {
				t.Error("the revert declares the service as running, want it to stay stopped")
			}
		})
	}
}

// Generation 2 changes a secret that two modules use, withdraws a grant, and has a typo in the module net. The
// revert of net gives the old secret back to net alone, and the withdrawn grant to nobody.
func TestRevertKeepsValuesApartAndReturnsNoGrant(t *testing.T) {
	version := func(generation int64, content string, values map[string]string) *resource.Declaration {
		app := placement{module: "app", version: 1, resources: `{file: {path: /app, secret: true, template: "{{ secret_s }}"}}`}
		net := placement{module: "net", version: generation, resources: `{file: {path: /net, content: ` + content + `}},
			{file: {path: /s, secret: true, template: "{{ secret_s }}"}},
			{file: {path: /g, secret: true, template: "{{ grant_db_password }}"}}`}
		d := declare(t, generation, app, net)
		d.Values = values
		return d
	}
	link := deliver(t,
		version(1, "net1", map[string]string{"secret_s": "old", "grant_db_password": "granted"}),
		version(2, "typo", map[string]string{"secret_s": "new"}))

	// The words are the contents of /app, /net, /s and /g. Only net returns to the old secret.
	expectApplies(t, link, "new typo new (none)", "new net1 old (none)")
	expectReverted(t, link, "net")
}

// A module's users lose an SSH key, a group or their account. No revert or rollback to the old version may give that back, and the report
// says what is withheld. Only a newer version of the module, or a new placement of it, grants the access again.
func TestRevokedAccessDoesNotReturn(t *testing.T) {
	const (
		full = `{user: {name: ops, groups: [sudo, adm], ssh_keys: [` + testKey + `, ` + formerKey + `]}}, ` +
			`{user: {name: temp}}, {user: {name: web, system: true, groups: [tls]}}`
		reduced                 = `{user: {name: ops, groups: [adm], ssh_keys: [` + testKey + ` renamed]}}`
		reducedAndFailing       = reduced + `, {file: {path: /f, content: typo}}`
		reducedAndDisconnecting = reduced + `, {file: {path: /f, content: drop}}`
	)
	// These are in the notation of describe. The system user web is not a person's access, and always returns.
	const fullAccess, reducedAccess, noAccess = "ops:2[sudo adm] temp:0[] web:0[tls]", "ops:1[adm] web:0[tls]", "web:0[tls]"

	type declarations = []*resource.Declaration
	ssh := func(generation, version int64, resources string) *resource.Declaration {
		return declare(t, generation, placement{"ssh", version, resources})
	}
	placedAgain := func(d *resource.Declaration) *resource.Declaration {
		d.Parts[1].ID = "another"
		return d
	}
	withAccess := func(version resource.AccessVersion, d *resource.Declaration) *resource.Declaration {
		d.AccessVersions = map[string]resource.AccessVersion{"ssh": version}
		return d
	}
	keysOf := func(version int64, d *resource.Declaration) *resource.Declaration {
		return withAccess(resource.AccessVersion{Keys: version}, d)
	}
	reselected := func(d *resource.Declaration) *resource.Declaration {
		return withAccess(resource.AccessVersion{Reselected: 3}, d)
	}
	withoutTemp := func(d *resource.Declaration) *resource.Declaration {
		d.Revocations = []resource.Revocation{{Access: resource.Access{Module: "ssh", User: "temp"}, Version: 1, Placement: "ssh"}}
		return d
	}
	oneKey := strings.Replace(full, ", "+formerKey, "", 1)
	const oneKeyAccess, accessWithoutTemp = "ops:1[sudo adm] temp:0[] web:0[tls]", "ops:2[sudo adm] web:0[tls]"
	for name, tc := range map[string]struct {
		then declarations // after generation 1, which has version 1 of the module with full access
		want string
	}{
		"revert":                 {declarations{ssh(2, 2, reducedAndFailing)}, reducedAccess},
		"revert of a label":      {declarations{ssh(2, 1, reducedAndDisconnecting)}, reducedAccess},
		"rollback or restore":    {declarations{ssh(2, 2, reduced), ssh(3, 1, full), ssh(4, 1, full)}, reducedAccess},
		"new version":            {declarations{ssh(2, 2, reduced), ssh(3, 1, full), ssh(4, 3, full)}, fullAccess},
		"removal is undone":      {declarations{declare(t, 2), ssh(3, 1, full)}, noAccess},
		"module is placed again": {declarations{declare(t, 2), placedAgain(ssh(3, 1, full))}, fullAccess},
		"key revoked ahead":      {declarations{keysOf(2, ssh(2, 1, oneKey)), ssh(3, 1, full)}, oneKeyAccess},
		"key granted ahead":      {declarations{keysOf(2, ssh(2, 1, oneKey)), keysOf(3, ssh(3, 1, full))}, fullAccess},
		"unselected is undone":   {declarations{withoutTemp(ssh(2, 1, full)), ssh(3, 1, full)}, accessWithoutTemp},
		"selected again":         {declarations{withoutTemp(ssh(2, 1, full)), reselected(ssh(3, 1, full))}, fullAccess},
		"revoked when selected":  {declarations{withoutTemp(ssh(2, 1, full)), withoutTemp(reselected(ssh(3, 1, full)))}, accessWithoutTemp},
		"removed after that":     {declarations{reselected(ssh(3, 1, full)), declare(t, 4), reselected(ssh(5, 1, full))}, noAccess},
		"revoked while away":     {declarations{declare(t, 2), placedAgain(ssh(3, 2, reduced)), placedAgain(ssh(4, 1, full))}, reducedAccess},
	} {
		t.Run(name, func(t *testing.T) {
			link := deliver(t, append(declarations{ssh(1, 1, full)}, tc.then...)...)
			expect.Equal(t, "the access on the machine", link.inEffect, tc.want)
			isReported := slices.ContainsFunc(link.lastReport.Lines, func(line resource.Line) bool { return line.Withheld })
			expect.Equal(t, "whether the report says that access is withheld", isReported, tc.want != fullAccess)
		})
	}
}

// The agent reverts a change that has also replaced a user's only key. The user keeps the new key.
func TestRevertKeepsNewKey(t *testing.T) {
	link := deliver(t,
		declare(t, 1, placement{"ssh", 1, `{user: {name: ops, ssh_keys: [` + formerKey + `]}}`}),
		declare(t, 2, placement{"ssh", 2, `{user: {name: ops, ssh_keys: [` + testKey + `]}}, {file: {path: /f, content: typo}}`}),
	)
	expectReverted(t, link, "ssh")
	expect.Equal(t, "the keys of ops", link.saved.Declaration.Find("user:ops").User.SSHKeys, []string{testKey})
}

// The list of revocations is full when another user is dropped. It must take the new entry without growing.
func TestRevocationsAreBounded(t *testing.T) {
	state := PersistedState{
		Revocations: make([]resource.Revocation, maxRevocations),
		Declaration: declare(t, 1, placement{module: "ssh", version: 1, resources: `{user: {name: last}}`}),
	}
	revocations := state.revocationsAfter(declare(t, 2)) // which drops the user
	expect.Len(t, "the revocations", revocations, maxRevocations)
	expect.Equal(t, "the user of the newest revocation", revocations[maxRevocations-1].User, "last")
}

// A report replaces one that was not delivered. It keeps that one's changes, and the entries that a recovery rejected.
func TestUndeliveredChangesAreReported(t *testing.T) {
	agent := &node{state: savedGeneration(1), unrecovered: []resource.Line{{Ref: "file:/gone", Reason: "it has changed"}}}
	agent.queueReport(resource.Report{Lines: []resource.Line{{Ref: "file:/a", Outcome: resource.OutcomeChanged, Action: "updated"}}})
	agent.queueReport(resource.Report{Lines: []resource.Line{{Ref: "file:/a", Outcome: resource.OutcomeOK}}})

	// The second report says that /a is fine, but the merged one must still show its update.
	expect.Len(t, "the lines of the report", agent.report.Lines, 2)
	changed, unrecovered := agent.report.Lines[0], agent.report.Lines[1]
	expect.Equal(t, "the action for /a", changed.Action, "updated")
	expect.Equal(t, "whether /gone is released", unrecovered.Released(), true)
	expect.Contains(t, "the reason for /gone", unrecovered.Reason, "did not recover it")
}

// The agent has adopted a file, and later loses its backup of the original. Whether the file stays declared or not, the
// report must say so, and the ledger must plan to forget the file instead of restoring it.
func TestLostOriginalIsReported(t *testing.T) {
	const adopted = `resources: [{file: {path: /b, content: managed}, adopt: true, resolve: take}]`
	host, lostLedger := newMachineAndLedger()
	host.resources["file:/b"] = resource.State{"type": "file", "content": "original", "mode": "0644", "owner": "root", "group": "root"}
	apply(t, host, lostLedger, adopted)

	// The ledger is recovered from its copy, but the backup of the original file is gone.
	ledger := newLedger(host.powerSupply)
	recovered, _, err := Recover(lostLedger.All(), host, ledger, noBackups)
	expect.NoError(t, "Recover", err)
	expect.Equal(t, "the number of recovered entries", recovered, 1)

	for _, text := range []string{adopted, noResources} {
		expect.Contains(t, "the reason after "+text, apply(t, host, ledger, text).Lines[0].Reason, "original was lost")
		entry, _ := ledger.Get("file:/b")
		expect.Equal(t, "the backup after "+text, entry.Original, "")
		expect.Equal(t, "the removal after "+text, entry.Removal(), resource.RemovalForget)
	}
}

// An adopted user gets its original keys and groups back when they are no longer declared. The report warns of that.
func TestRestoredKeysAreReported(t *testing.T) {
	for name, next := range map[string]string{"user undeclared": noResources, "fields dropped": "resources: [{user: {name: a}, adopt: true}]"} {
		t.Run(name, func(t *testing.T) {
			host, ledger := newMachineAndLedger()
			host.resources["user:a"] = resource.State{"type": "user", "removing": "", "groups": "sudo", "ssh_keys": "old"}
			applyAccounts(t, host, ledger, `{user: {name: a, groups: [], ssh_keys: []}, adopt: true, resolve: take}`, "changed user:a updated")

			report := mustApply(t, Work{Declaration: parseDeclaration(t, next)}, accountMachine{host}, ledger)
			expect.Contains(t, "the reason", report.Lines[0].Reason, "SSH keys that it had", "sudo")
		})
	}
}
