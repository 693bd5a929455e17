package host

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/credential"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/testbed/expect"
)

const oneFile = `resources: [{file: {path: DIR/motd, content: "GENERATION\n", OWNED}}]`

// motdDeclaration declares the file DIR/motd, with text as its only line.
func motdDeclaration(text string) string { return strings.ReplaceAll(oneFile, "GENERATION", text) }

// motd returns the content of DIR/motd, or "" if it does not exist.
func (b *testHost) motd() string {
	text, _ := os.ReadFile(filepath.Join(b.dir, "motd"))
	return string(text)
}

// startWithMotd starts an agent, and waits until it has reported generation 1, in which DIR/motd says "one".
func (b *testHost) startWithMotd(p *linkPlane) *process {
	b.t.Helper()
	p.declare(b, 1, motdDeclaration("one"))
	r := b.startLinkedTo(p)
	p.awaitReport(1, "declaration", resource.OutcomeChanged)
	return r
}

// linkOnce runs the agent until its first poll, so that the machine has a credential and a certificate.
func (b *testHost) linkOnce(p *linkPlane) {
	b.t.Helper()
	r := b.startLinkedTo(p)
	p.awaitFirstPoll()
	r.stop()
}

func TestLinkAppliesDeclarationAndDescribesNode(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	running := host.startLinkedTo(plane)
	plane.awaitFirstPoll()
	plane.declare(host, 1, motdDeclaration("one"))
	plane.awaitReport(1, "declaration", resource.OutcomeChanged)
	host.expectFile("motd", "one\n")
	plane.waitUntil("the ledger is mirrored", func() bool { return isLedgerComplete(plane.owned, 1) })
	plane.waitUntil("the profile is sent", func() bool { return plane.profile.Facts["node_id"] == "n1" && len(plane.profile.Profile) > 0 })
	plane.waitUntil("it polls with generation 1", func() bool { return plane.lastPoll().CurrentGeneration == 1 })
	plane.expectStopsCleanly(running)

	poll := plane.lastPoll()
	expect.Equal(t, "the generation in the last poll", poll.CurrentGeneration, 1)
	expect.Equal(t, "the capability in the last poll", poll.Capability, api.Capability)
	if poll.BootID == "" {
		t.Error("the last poll has no boot ID")
	}
}

// An inventory runs zpool, which does not exit. The agent still receives and applies declarations.
func TestHangingPoolToolHoldsNoDeclaration(t *testing.T) {
	plane, host := newLinkPlane(t), newTestHost(t)
	t.Setenv("PATH", host.dir+":"+os.Getenv("PATH"))
	running := host.startWithMotd(plane)
	plane.waitUntil("the first profile is sent", func() bool { return len(plane.profile.Profile) > 0 })

	const script = "#!/bin/sh\n: >\"$0.started\"\nwhile [ -e \"$0\" ]; do sleep 0.1; done\nexit 1\n"
	expect.NoError(t, "WriteFile", os.WriteFile(host.path("zpool"), []byte(script), 0o755))
	plane.send(api.CommandReportNow)
	running.waitUntil(t, "zpool has started", func() bool {
		_, err := os.Stat(host.path("zpool.started"))
		return err == nil
	})
	plane.declare(host, 2, motdDeclaration("two"))
	plane.awaitReport(2, "declaration", resource.OutcomeChanged)

	expect.NoError(t, "Remove", os.Remove(host.path("zpool")))
	plane.expectStopsCleanly(running)
}

// expectStopsCleanly stops the agent and the control plane. It checks that the agent never printed its
// API key, and that it authenticated each request properly.
func (p *linkPlane) expectStopsCleanly(r *process) {
	p.t.Helper()
	result := r.stop()
	result.expectExit(exitSuccess)
	result.expectNotInOutput("planted")
	p.Close()
	for _, request := range p.requests {
		if path, caller, _ := strings.Cut(request, " by "); !mayRequest(caller, path) {
			p.t.Errorf("the agent sent a request without the proper authentication: %s", request)
		}
	}
}

func TestLinkRevertsAndReportsDrift(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	running := host.startWithMotd(plane)
	host.write("motd", "by hand\n")
	plane.send(api.CommandReportNow)

	report := plane.awaitReport(1, "asked", resource.OutcomeChanged)
	host.expectFile("motd", "one\n")
	expect.Len(t, "the report's lines", report.Lines, 1)
	expect.Equal(t, "whether the line shows drift", report.Lines[0].Drift, true)
	host.run("briefing").expectExit(exitSuccess,
		"file:DIR/motd  updated: changed outside muster",
		"outcome: ok (1 ok, 0 kept, 0 unknown, 0 failed), generation 1")
	plane.expectStopsCleanly(running)
}

func TestManualReconcileNeedsNoControlPlane(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	host.startWithMotd(plane).stop()
	plane.Close()

	host.write("motd", "by hand\n")
	host.run("reconcile").expectExit(exitSuccess)
	host.expectFile("motd", "one\n")
}

// A node without a declaration applies nothing, but its disks can change all the same. So a requested report
// makes a new inventory due, by resetting takenAt, and another report does not.
func TestRequestedReportRenewsInventory(t *testing.T) {
	t.Parallel()
	host := newTestHost(t)
	host.linkOnce(newLinkPlane(t))
	node := host.certifiedNode(nil)
	for trigger, wantDue := range map[string]bool{resource.TriggerRequested: true, resource.TriggerRevert: false} {
		node.machine.inventory.takenAt = time.Minute
		const mustSend = true
		_, err := node.Report(resource.Report{Trigger: trigger}, mustSend)
		expect.NoError(t, "Report", err)
		isDue := node.machine.inventory.takenAt == 0
		expect.Equal(t, "whether an inventory is due after the trigger "+trigger, isDue, wantDue)
	}
}

// A reconnecting agent gets the newest declaration. An agent that starts while the
// control plane is down uses its saved one.
func TestLinkReconnect(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	host.startWithMotd(plane).stop()
	address := plane.Listener.Addr().String()
	plane.Close()

	// Without the control plane, the agent restores a deleted file from its saved declaration.
	os.Remove(host.path("motd"))
	running := host.startLinkedTo(plane)
	plane.waitUntil("the saved declaration is applied", func() bool { return host.motd() == "one\n" })

	// The control plane returns, several generations later.
	plane.declare(host, 7, motdDeclaration("seven"))
	plane.start(address)
	plane.awaitReport(7, "declaration", resource.OutcomeChanged)
	running.stop()
	host.expectFile("motd", "seven\n")
}

// A revoked agent leaves the machine unchanged. If it is then expunged, it stops permanently.
func TestLinkRevokedAndExpunged(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	running := host.startWithMotd(plane)
	// The second refusal shows that the agent has processed the first.
	plane.refuseAndAwait(api.Problemf(api.CodeUnauthenticated, "the registration was disabled"), 2)
	running.stop().expectExit(exitSuccess, "leaving the machine unchanged")
	host.expectFile("motd", "one\n")

	// Once it is expunged, the agent manages no resource any more, and leaves the file in place.
	plane.refuseAll(plane.expunged())
	running = host.startLinkedTo(plane)
	running.waitUntil(t, "it has stopped its work", func() bool { return strings.Contains(host.run("briefing").output, "(0 ok,") })
	running.stop().expectExit(exitSuccess, "permanently cut off")
	host.expectFile("motd", "one\n")

	// Not even a manual reconcile changes the expunged machine.
	host.write("motd", "by hand\n")
	host.run("reconcile").expectExit(exitFailed, "stolen")
	host.expectFile("motd", "by hand\n")
}

// A running agent switches to a new credential without a restart, whatever the old
// control plane does.
func TestReenrollWhileRunning(t *testing.T) {
	t.Parallel()
	for name, changeOldPlane := range map[string]func(*linkPlane){
		"linked":   func(*linkPlane) {},
		"away":     func(old *linkPlane) { old.Close() },
		"disabled": func(old *linkPlane) { old.refuseAndAwait(api.Problemf(api.CodeUnauthenticated, "disabled"), 2) },
		"expunged": func(old *linkPlane) { old.refuseAndAwait(old.expunged(), 1) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			old, next, host := newLinkPlane(t), newRealPlane(t), newTestHost(t)
			running := host.startWithMotd(old)
			changeOldPlane(old)
			host.enroll(next.IssueToken(""), "--again").mustExit(exitSuccess)

			// In another fleet, the agent no longer owns the file, and so must adopt it.
			next.declare(host, next.activeNode(), `resources: [{file: {path: DIR/motd, content: "new\n", OWNED}, adopt: true, resolve: take}]`)
			running.waitUntil(t, "the new control plane's declaration is applied", func() bool { return host.motd() == "new\n" })
		})
	}
}

// A tombstone proves that a machine was expunged. The agent accepts one only if its
// own CA has signed it for its current or its next API key.
func TestTombstoneVerification(t *testing.T) {
	t.Parallel()
	plane, otherPlane, host := newLinkPlane(t), newLinkPlane(t), newTestHost(t)
	// An API key has the form mus_ID_SECRET, and a tombstone names the ID.
	storeKey := func(file, apiKey string) {
		t.Helper()
		stored := plane.credential()
		stored.APIKey = apiKey
		expect.NoError(t, "credential.Store", credential.Store(file, stored))
	}
	storeKey(credentialFile(host.state), "mus_own_se_cret")
	storeKey(nextCredentialFile(host.state), "mus_next_secret")
	node := host.openNode(nil)

	for name, c := range map[string]struct {
		tombstone    string
		wantAccepted bool
	}{
		"its current key":       {tombstone: plane.tombstone("own"), wantAccepted: true},
		"its next key":          {tombstone: plane.tombstone("next"), wantAccepted: true},
		"no tombstone":          {tombstone: ""},
		"nonsense":              {tombstone: "!"},
		"another machine's key": {tombstone: plane.tombstone("theirs")},
		"signed by another CA":  {tombstone: otherPlane.tombstone("own")},
	} {
		expect.Equal(t, name+": Expunged", node.Expunged(c.tombstone), c.wantAccepted)
	}

	reenrolled := setup.Credential{URL: plane.URL, APIKey: "mus_new_secret", ServerUUID: machine}
	expect.NoError(t, "credential.Store", credential.Store(credentialFile(host.state), reenrolled))
	expect.Equal(t, "Expunged for the key before a re-enrollment", node.Expunged(plane.tombstone("own")), false)
}

// A lost ledger is recovered from the control plane, except for resources that have
// changed since. Removal still works.
func TestLinkLostStore(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	plane.declare(host, 1, `resources: [{file: {path: DIR/motd, content: "one\n", OWNED}}, {file: {path: DIR/b, content: "b\n", OWNED}}]`)
	running := host.startLinkedTo(plane)
	plane.awaitReport(1, "declaration", resource.OutcomeChanged)
	plane.waitUntil("the ledger is mirrored", func() bool { return isLedgerComplete(plane.owned, 2) })
	running.stop()

	// Both copies of each saved record are lost, somebody edits b, and both files are undeclared.
	for _, name := range []string{"owned.a", "owned.b", "held.a", "held.b", "report.a", "report.b"} {
		expect.NoError(t, "Remove", os.Remove(filepath.Join(host.state, name)))
	}
	host.write("b", "theirs\n")
	plane.declare(host, 2, `resources: []`)
	running = host.startLinkedTo(plane)

	report := plane.awaitReport(2, "declaration", resource.OutcomeKept)
	expect.Len(t, "the report's lines", report.Lines, 2)
	expect.Equal(t, "the action on the unchanged file", report.Lines[0].Action, resource.LineRemoved)
	expect.Equal(t, "the action on the changed file", report.Lines[1].Action, resource.LineForgotten)
	running.stop().expectOutput("lists 2 resources, of which 1 were recovered")
	expectMissing(t, host.path("motd"))
	host.expectFile("b", "theirs\n")
}

// A declaration is confirmed only over a new connection, because a new firewall rule
// may spare existing ones.
func TestLinkConfirmsOverNewConnection(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	host.startLinkedTo(plane)
	plane.awaitFirstPoll()
	plane.declare(host, 1, "confirm: 1m\n"+motdDeclaration("one"))
	plane.awaitReport(1, "declaration", resource.OutcomeChanged)

	plane.mu.Lock()
	defer plane.mu.Unlock()
	reportIndex := slices.IndexFunc(plane.from, func(request string) bool { return strings.HasPrefix(request, "link/report ") })
	_, reportConnection, _ := strings.Cut(plane.from[reportIndex], " from ")
	if slices.Contains(plane.from[:reportIndex], "link/next from "+reportConnection) {
		t.Errorf("the report came over the connection of an earlier poll, want a new one; requests: %q", plane.from)
	}
}

// A declaration that disconnects the machine is reverted, even if the agent is killed
// in between.
func TestLinkConfirm(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		confirm string
		restart bool
	}{
		"alive":  {confirm: "confirm: 3s\n"},
		"killed": {confirm: "confirm: 1h\n", restart: true}, // the first process must not revert, however late it is stopped
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			plane, host := newLinkPlane(t), newTestHost(t)
			address := plane.Listener.Addr().String()
			running := host.startWithMotd(plane)
			plane.declare(host, 2, "confirm: 1s\n"+motdDeclaration("two"))
			plane.awaitReport(2, "declaration", resource.OutcomeChanged) // confirmed, so this one stays

			// Generation 3 cuts the agent off, so that it cannot be confirmed.
			wasApplied := false
			plane.locked(func() {
				plane.cutOffAfter = 3
				// The agent cannot revert while it awaits a response, so this cannot miss the file's new content.
				plane.onRefusal = func() { wasApplied = wasApplied || host.motd() == "three\n" }
			})
			plane.declare(host, 3, c.confirm+motdDeclaration("three"))
			plane.waitUntil("generation 3 is applied", func() bool { return wasApplied })
			plane.Close()
			if c.restart {
				running.stop()
				host.shortenConfirmation(3 * time.Second)
				running = host.startLinkedTo(plane)
			}
			plane.waitUntil("the declaration is reverted", func() bool { return host.motd() == "two\n" })

			// Once the control plane is reachable, it learns of the revert.
			plane.refuseAll(nil)
			plane.start(address)
			plane.awaitReport(3, resource.TriggerRevert, resource.OutcomeChanged)
			plane.waitUntil("it does not ask for generation 3 again", func() bool { return plane.lastPoll().CurrentGeneration == 3 })
			running.stop().expectOutput("declaration 3: reverted the change to its own resources: the agent could not reach")
		})
	}
}

// shortenConfirmation changes how long after its apply the saved declaration must be confirmed. The agent
// must not be running.
func (b *testHost) shortenConfirmation(within time.Duration) {
	b.t.Helper()
	s, err := openStore(b.state)
	expect.NoError(b.t, "openStore", err)
	defer s.close()
	h, err := s.loadState()
	expect.NoError(b.t, "loadState", err)
	if h.PendingConfirm == nil || h.PendingConfirm.Within != h.Declaration.ConfirmTimeout() {
		b.t.Fatalf("the saved declaration does not await confirmation for the declared time: %+v", h.PendingConfirm)
	}
	h.PendingConfirm.Within = within
	expect.NoError(b.t, "Save", s.dir.Save(stateRecord, h))
}

// The certificate is renewed with the same key pair at half its lifetime, and also
// after it expires. A rekey command creates a new pair.
func TestLinkCertificate(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	plane.certTTL = time.Minute + 2*time.Second // signed a minute ago, so more than half has elapsed
	running := host.startLinkedTo(plane)
	plane.waitUntil("the certificate is renewed", func() bool { return plane.issued >= 2 })
	running.stop()
	first, err := credential.LoadIdentity(identityFile(host.state))
	expect.NoError(t, "LoadIdentity", err)

	// The certificate expires while the agent is stopped.
	plane.locked(func() { plane.certTTL, plane.requests, plane.polls = 30*24*time.Hour, nil, nil })
	time.Sleep(time.Until(first.Certificate.NotAfter.Add(time.Second)))
	running = host.startLinkedTo(plane)
	plane.awaitFirstPoll()
	plane.waitUntil("the expired certificate renews itself", func() bool { return slices.Contains(plane.requests, "link/certificate by lapsed certificate") })

	// A rekey replaces the key pair. The next poll shows that the agent has stored it.
	var issued int64
	var polls int
	plane.locked(func() { issued = plane.issued })
	plane.send(api.CommandRekey)
	plane.waitUntil("another certificate is signed", func() bool { return plane.issued > issued })
	plane.locked(func() { polls = len(plane.polls) })
	plane.waitUntil("it polls again", func() bool { return len(plane.polls) > polls })
	running.stop()
	second, err := credential.LoadIdentity(identityFile(host.state))
	expect.NoError(t, "LoadIdentity", err)
	if second.Key.Equal(first.Key) {
		t.Error("the key pair is unchanged after the rekey, want a new one")
	}
}

// An agent sends keepalives during a long apply, and stops afterward.
func TestLinkBusy(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	host.linkOnce(plane)
	var duringApply func()
	node := host.openNode(func() { duringApply() })
	apply := func(during func()) {
		duringApply = during
		_, err := node.Environment().Applier.Apply(&resource.Declaration{Generation: 7}, "timer")
		expect.NoError(t, "Apply", err)
	}
	apply(func() {}) // an apply also works before the agent has connected
	expect.NoError(t, "Certify", node.ensureCertificate())

	// During an apply, the agent polls as busy, and still follows a change of its quorum.
	apply(func() {
		plane.waitUntil("it reports being busy", func() bool { return plane.lastPoll().Busy && plane.lastPoll().CurrentGeneration == 7 })
		plane.locked(func() { plane.quorumVersion = "2" })
		plane.waitUntil("it has fetched the quorum's assignment", func() bool { return plane.lastPoll().Quorum == "2" })
	})

	// The keepalives end with the apply.
	var pollsAtEnd, pollsLater int
	plane.locked(func() { pollsAtEnd = len(plane.polls) })
	time.Sleep(20 * time.Millisecond) // the node's clock sends a keepalive every millisecond
	plane.locked(func() { pollsLater = len(plane.polls) })
	if late := pollsLater - pollsAtEnd; late > 1 {
		t.Errorf("%d keepalives arrived after the apply, want at most the one in flight", late)
	}
}

// A retired agent removes its resources, reports that, and deletes its identity.
func TestRetireCommand(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	plane.quorumVersion = "1"
	running := host.startWithMotd(plane)
	plane.waitUntil("it has a member key", func() bool { return pathExists(filepath.Join(host.state, "quorum")) })

	plane.send(api.CommandRetire)
	plane.awaitReport(1, "retire", resource.OutcomeChanged)
	plane.waitUntil("its credential is gone", host.hasNoCredential)
	result := running.stop()
	result.expectExit(exitSuccess)
	if !strings.Contains(result.output, "hosted") && !strings.Contains(result.output, "was retired") {
		t.Errorf("want the agent to say that it is hosted or was retired, got:\n%s", result.output)
	}
	for _, name := range []string{"credential", "identity.pem", "held.a", "held.b", "quorum"} {
		expectMissing(t, filepath.Join(host.state, name))
	}
	expectMissing(t, host.path("motd"))
	expect.Empty(t, "the mirror of the ledger", plane.owned)
}

// Without a credential the agent waits, and it runs as a node as soon as one appears.
func TestRunHosted(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	ctx, cancel := context.WithCancel(t.Context())
	stored := make(chan error, 1)
	enrollOnceWaiting := &cancelOnOutput{word: "hosted:", end: sync.OnceFunc(func() {
		go func() { stored <- credential.Store(credentialFile(host.state), plane.credential()) }()
	})}
	stopOnceLinked := &cancelOnOutput{word: "linked as node n1", end: cancel}

	status := runCommand(ctx, []string{"run", "--state", host.state}, nil, io.MultiWriter(enrollOnceWaiting, stopOnceLinked), io.Discard)
	expect.Equal(t, "the exit status", status, exitSuccess)
	output := stopOnceLinked.String()
	if want := "muster-host: hosted: "; !strings.HasPrefix(output, want) {
		t.Fatalf("want the output to begin with %q, got:\n%s", want, output)
	}
	expect.NoError(t, "credential.Store", <-stored)
	expect.Equal(t, "the number of waiting messages", strings.Count(output, "hosted:"), 1)
}

func TestAgentStopsCleanlyWhileAwaitingCredential(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	stopOnceWaiting := &cancelOnOutput{word: "hosted:", end: cancel}
	status := runCommand(ctx, []string{"run", "--state", t.TempDir()}, nil, stopOnceWaiting, io.Discard)
	expect.Equal(t, "the exit status", status, exitSuccess)
}

// An agent is killed after its final retirement report but before deleting its
// credential, which is now rejected. It deletes the credential on restart.
func TestLinkRetiredAndRefused(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	host.linkOnce(plane)
	store, err := openStore(host.state)
	expect.NoError(t, "openStore", err)
	saved, err := store.loadState()
	expect.NoError(t, "loadState", err)
	expect.NoError(t, "saving the retired state", store.dir.Save(stateRecord, saved.Retired()))
	expect.NoError(t, "closing the store", store.close())
	plane.refuseAll(api.Problemf(api.CodeUnauthenticated, "it was decommissioned"))

	running := host.startLinkedTo(plane)
	plane.waitUntil("its credential is gone", host.hasNoCredential)
	running.stop().expectExit(exitSuccess, "was retired")
}

// An agent asks for anything it may have missed at startup and after a failed poll.
func TestLinkMissed(t *testing.T) {
	t.Parallel()
	plane, host := newLinkPlane(t), newTestHost(t)
	host.startLinkedTo(plane)
	var pollsBeforeFailure int
	// That need not be the second poll, because a check of the disks may interrupt the first.
	plane.waitUntil("a poll says that nothing was missed", func() bool {
		if len(plane.polls) == 0 || plane.lastPoll().Missed {
			return false
		}
		pollsBeforeFailure, plane.failsNextPoll = len(plane.polls), true
		return true
	})
	plane.waitUntil("a poll has failed and been retried", func() bool { return len(plane.polls) > pollsBeforeFailure })
	plane.locked(func() {
		expect.Equal(t, "Missed in the first poll", plane.polls[0].Missed, true)
		expect.Equal(t, "Missed in the poll after the failure", plane.polls[pollsBeforeFailure].Missed, true)
	})
}
