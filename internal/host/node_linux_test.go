package host

import (
	"context"
	"errors"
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
)

const oneFile = `resources: [{file: {path: DIR/motd, content: "GENERATION\n", OWNED}}]`

func (b *testHost) motd() string {
	text, _ := os.ReadFile(filepath.Join(b.dir, "motd"))
	return string(text)
}

func TestLinkDeclareDriftAndBriefing(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	r := b.start(p)
	p.waitUntil("it polls", func() bool { return len(p.polls) > 0 })
	p.declare(b, 1, strings.ReplaceAll(oneFile, "GENERATION", "one"))
	p.awaitReport(1, "declaration", resource.OutcomeChanged)
	p.waitUntil("the ledger is mirrored", func() bool { return len(p.owned) == 1 && !p.owned[0].Pending })
	if b.motd() != "one\n" {
		t.Errorf("the file contains %q", b.motd())
	}
	p.waitUntil("it is described", func() bool { return p.profile.Facts["node_id"] == "n1" && len(p.profile.Profile) > 0 })
	// Drift is reverted and reported.
	os.WriteFile(filepath.Join(b.dir, "motd"), []byte("by hand\n"), 0o644)
	p.mu.Lock()
	p.orders = []api.CommandKind{api.CommandReportNow}
	p.mu.Unlock()
	drift := p.awaitReport(1, "asked", resource.OutcomeChanged)
	if b.motd() != "one\n" || len(drift.Lines) != 1 || !drift.Lines[0].Drift {
		t.Errorf("the file contains %q; %+v", b.motd(), drift)
	}
	if code, text := b.run("", "briefing"); code != 0 || !strings.Contains(text, "file:DIR/motd  updated: changed outside muster") || !strings.Contains(text, "outcome: ok (1 ok, 0 kept, 0 unknown, 0 failed), generation 1") {
		t.Errorf("%d %s", code, text)
	}
	if code, text := r.stop(); code != 0 || strings.Contains(text, "planted") {
		t.Errorf("it ended with %d: %s", code, text)
	}
	// A manual reconcile works without the control plane.
	p.Close()
	os.WriteFile(filepath.Join(b.dir, "motd"), []byte("by hand\n"), 0o644)
	if code, text := b.run("", "reconcile"); code != 0 || b.motd() != "one\n" {
		t.Errorf("%d %s", code, text)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, a := range p.requests {
		if strings.Contains(a, "nobody") || strings.Contains(a, "stranger") || strings.HasPrefix(a, "link/") && strings.HasSuffix(a, "key") && !strings.HasPrefix(a, "link/certificate") {
			t.Errorf("asked for %s", a)
		}
	}
	if q := p.polls[len(p.polls)-1]; q.CurrentGeneration != 1 || q.BootID == "" || q.Capability != api.Capability {
		t.Errorf("it polls with %+v", q)
	}
}

// A node without a declaration applies nothing, but its disks can change all the same.
func TestRequestedReportRenewsInventory(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	r := b.start(p)
	p.waitUntil("it polls", func() bool { return len(p.polls) > 0 })
	r.stop()
	n := b.certifiedNode(nil)
	for trigger, due := range map[string]bool{resource.TriggerRequested: true, resource.TriggerRevert: false} {
		n.machine.inventory.takenAt = time.Minute
		_, err := n.Report(resource.Report{Trigger: trigger}, true)
		if err != nil {
			t.Fatal(err)
		}
		if takenAt := n.machine.inventory.takenAt; (takenAt == 0) != due {
			t.Errorf("%s: the inventory counts as taken at %v", trigger, takenAt)
		}
	}
}

// A reconnecting agent gets the newest declaration. An agent that starts while the
// control plane is down uses its saved one.
func TestLinkReconnect(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	p.declare(b, 1, strings.ReplaceAll(oneFile, "GENERATION", "one"))
	r := b.start(p)
	p.awaitReport(1, "declaration", resource.OutcomeChanged)
	r.stop()
	addr := p.Listener.Addr().String()
	p.Close()
	os.Remove(filepath.Join(b.dir, "motd"))
	r = b.start(p)
	p.waitUntil("it is there again", func() bool { return b.motd() == "one\n" })
	p.declare(b, 7, strings.ReplaceAll(oneFile, "GENERATION", "seven"))
	p.start(addr)
	p.awaitReport(7, "declaration", resource.OutcomeChanged)
	if _, text := r.stop(); b.motd() != "seven\n" {
		t.Errorf("the file contains %q; output: %s", b.motd(), text)
	}
}

// A revoked agent leaves the machine unchanged. An expunged agent stops permanently.
func TestLinkRevokedAndExpunged(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	p.declare(b, 1, strings.ReplaceAll(oneFile, "GENERATION", "one"))
	r := b.start(p)
	p.awaitReport(1, "declaration", resource.OutcomeChanged)
	p.mu.Lock()
	p.refusal = api.Problemf(api.CodeUnauthenticated, "the registration was disabled")
	n := len(p.requests)
	p.mu.Unlock()
	p.waitUntil("it is refused", func() bool { return len(p.requests) > n+1 }) // and has processed the rejection
	if code, text := r.stop(); code != 0 || !strings.Contains(text, "leaving the machine unchanged") || b.motd() != "one\n" {
		t.Errorf("%d %s", code, text)
	}
	p.mu.Lock()
	p.refusal = api.Problemf(api.CodeGone, "this machine was expunged: stolen")
	p.refusal.Type = api.TypeExpunged
	p.refusal.Tombstone, _ = credential.SignTombstone(p.key, "planted")
	p.mu.Unlock()
	r = b.start(p)
	r.waitUntil(t, "it has stopped its work", func() bool {
		_, text := b.run("", "briefing")
		return strings.Contains(text, "(0 ok,")
	})
	if code, text := r.stop(); code != 0 || !strings.Contains(text, "permanently cut off") || b.motd() != "one\n" {
		t.Errorf("%d %s", code, text)
	}
	os.WriteFile(filepath.Join(b.dir, "motd"), []byte("by hand\n"), 0o644)
	if code, text := b.run("", "reconcile"); code != exitFailed || !strings.Contains(text, "stolen") || b.motd() != "by hand\n" {
		t.Errorf("%d %s", code, text)
	}
}

// A running agent switches to a new credential without a restart, whatever the old
// control plane does.
func TestReenrollWhileRunning(t *testing.T) {
	t.Parallel()
	refuse := func(p *linkPlane, cause *api.Problem, times int) {
		p.mu.Lock()
		p.refusal = cause
		n := len(p.requests)
		p.mu.Unlock()
		p.waitUntil("it is refused", func() bool { return len(p.requests) >= n+times })
	}
	for name, befall := range map[string]func(*linkPlane){
		"linked":   func(*linkPlane) {},
		"away":     func(p *linkPlane) { p.Close() },
		"disabled": func(p *linkPlane) { refuse(p, api.Problemf(api.CodeUnauthenticated, "disabled"), 2) },
		"expunged": func(p *linkPlane) {
			cause := api.Problemf(api.CodeGone, "expunged")
			cause.Type = api.TypeExpunged
			cause.Tombstone, _ = credential.SignTombstone(p.key, "planted")
			refuse(p, cause, 1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			old, next, b := newLinkPlane(t), newRealPlane(t, nil), newTestHost(t)
			old.declare(b, 1, strings.ReplaceAll(oneFile, "GENERATION", "old"))
			r := b.start(old)
			old.awaitReport(1, "declaration", resource.OutcomeChanged)
			befall(old)
			if code, out := b.enroll(next.IssueToken(""), "--again"); code != 0 {
				t.Fatal(out)
			}
			// In another fleet, the agent no longer owns the file.
			adopted := strings.NewReplacer("GENERATION", "new", "}}", "}, adopt: true, resolve: take}").Replace(oneFile)
			next.declare(b, next.activeNode(), adopted)
			r.waitUntil(t, "the new control plane's declaration is applied", func() bool { return b.motd() == "new\n" })
		})
	}
}

func TestTombstoneVerification(t *testing.T) {
	t.Parallel()
	p, other := newLinkPlane(t), newLinkPlane(t)
	b := newTestHost(t)
	own := setup.Credential{URL: p.URL, CA: p.caPEM, APIKey: "mus_own_se_cret", ServerUUID: machine}
	if err := credential.Store(credentialFile(b.state), own); err != nil {
		t.Fatal(err)
	}
	own.APIKey = "mus_next_secret"
	if err := credential.Store(nextCredentialFile(b.state), own); err != nil {
		t.Fatal(err)
	}
	l := b.openNode(nil)
	signed := func(by *linkPlane, keyID string) string {
		s, err := credential.SignTombstone(by.key, keyID)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	if !l.Expunged(signed(p, "own")) || !l.Expunged(signed(p, "next")) {
		t.Error("its own tombstone was rejected")
	}
	for what, s := range map[string]string{"none": "", "nonsense": "!", "another machine's": signed(p, "theirs"), "another authority's": signed(other, "own")} {
		if l.Expunged(s) {
			t.Errorf("%s was accepted", what)
		}
	}
	if err := credential.Store(credentialFile(b.state), setup.Credential{URL: p.URL, APIKey: "mus_new_secret", ServerUUID: machine}); err != nil {
		t.Fatal(err)
	}
	if l.Expunged(signed(p, "own")) {
		t.Error("the previous node's tombstone was accepted")
	}
}

// A lost ledger is recovered from the control plane, except for resources that have
// changed since. Removal still works.
func TestLinkLostStore(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	p.declare(b, 1, `resources: [{file: {path: DIR/motd, content: "one\n", OWNED}}, {file: {path: DIR/b, content: "b\n", OWNED}}]`)
	r := b.start(p)
	p.awaitReport(1, "declaration", resource.OutcomeChanged)
	p.waitUntil("the ledger is mirrored", func() bool { return len(p.owned) == 2 && !p.owned[0].Pending && !p.owned[1].Pending })
	r.stop()
	for _, name := range []string{"owned.a", "owned.b", "held.a", "held.b", "report.a", "report.b"} {
		if err := os.Remove(filepath.Join(b.state, name)); err != nil {
			t.Fatal(err)
		}
	}
	os.WriteFile(filepath.Join(b.dir, "b"), []byte("theirs\n"), 0o644)
	p.declare(b, 2, `resources: []`)
	r = b.start(p)
	report := p.awaitReport(2, "declaration", resource.OutcomeKept)
	if l := report.Lines; len(l) != 2 || l[0].Action != resource.LineRemoved || l[1].Action != resource.LineForgotten {
		t.Errorf("want the managed file removed and the changed file forgotten: %+v", l)
	}
	_, text := r.stop()
	if !strings.Contains(text, "lists 2 resources, of which 1 were recovered") {
		t.Errorf("output: %s", text)
	}
	if _, err := os.Lstat(filepath.Join(b.dir, "motd")); err == nil {
		t.Error("the managed file was not removed")
	}
	if text, _ := os.ReadFile(filepath.Join(b.dir, "b")); string(text) != "theirs\n" {
		t.Error("the externally changed file was touched")
	}
}

// A declaration is confirmed only over a new connection, because a new firewall rule
// may spare existing ones.
func TestLinkConfirmsOverNewConnection(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	b.start(p)
	p.waitUntil("it polls", func() bool { return len(p.polls) > 0 })
	p.declare(b, 1, "confirm: 1m\n"+strings.ReplaceAll(oneFile, "GENERATION", "one"))
	p.awaitReport(1, "declaration", resource.OutcomeChanged)
	p.mu.Lock()
	defer p.mu.Unlock()
	at := slices.IndexFunc(p.from, func(s string) bool { return strings.HasPrefix(s, "link/report ") })
	_, connection, _ := strings.Cut(p.from[at], " from ")
	if slices.Contains(p.from[:at], "link/next from "+connection) {
		t.Errorf("confirmed over the connection that delivered it: %q", p.from)
	}
}

// A declaration that disconnects the machine is reverted, even if the agent is killed
// in between.
func TestLinkConfirm(t *testing.T) {
	t.Parallel()
	for name, kill := range map[string]bool{"alive": false, "killed": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p, b := newLinkPlane(t), newTestHost(t)
			p.declare(b, 1, strings.ReplaceAll(oneFile, "GENERATION", "one"))
			r := b.start(p)
			p.awaitReport(1, "declaration", resource.OutcomeChanged)
			p.declare(b, 2, "confirm: 1s\n"+strings.ReplaceAll(oneFile, "GENERATION", "two"))
			p.awaitReport(2, "declaration", resource.OutcomeChanged) // confirmed, so this one stays
			addr := p.Listener.Addr().String()
			p.mu.Lock()
			p.last = 3 // so that the agent cannot report it
			// The agent cannot revert while it awaits a response, so this cannot miss the file's new content.
			wasApplied := false
			p.onRefusal = func() { wasApplied = wasApplied || b.motd() == "three\n" }
			p.mu.Unlock()
			confirm := "confirm: 3s\n"
			if kill {
				confirm = "confirm: 1h\n" // the first process must not revert, however late it is stopped
			}
			p.declare(b, 3, confirm+strings.ReplaceAll(oneFile, "GENERATION", "three"))
			p.waitUntil("it is applied", func() bool { return wasApplied })
			p.Close()
			if kill {
				r.stop()
				b.shortenConfirmation(3 * time.Second)
				r = b.start(p)
			}
			p.waitUntil("the declaration is reverted", func() bool { return b.motd() == "two\n" })
			p.mu.Lock()
			p.refusal = nil
			p.mu.Unlock()
			p.start(addr)
			p.awaitReport(3, resource.TriggerRevert, resource.OutcomeChanged)
			p.waitUntil("it is not sent again", func() bool { return p.polls[len(p.polls)-1].CurrentGeneration == 3 })
			if _, text := r.stop(); !strings.Contains(text, "declaration 3: reverted the change to its own resources: the agent could not reach") {
				t.Errorf("output: %s", text)
			}
		})
	}
}

// shortenConfirmation changes how long after its apply the saved declaration must be confirmed. The agent
// must not be running.
func (b *testHost) shortenConfirmation(within time.Duration) {
	b.t.Helper()
	s, err := openStore(b.state)
	if err != nil {
		b.t.Fatal(err)
	}
	defer s.close()
	h, err := s.loadState()
	if err != nil {
		b.t.Fatal(err)
	}
	if h.PendingConfirm == nil || h.PendingConfirm.Within != h.Declaration.ConfirmTimeout() {
		b.t.Fatalf("the saved declaration does not await confirmation for the declared time: %+v", h.PendingConfirm)
	}
	h.PendingConfirm.Within = within
	if err := s.dir.Save(stateRecord, h); err != nil {
		b.t.Fatal(err)
	}
}

// The certificate is renewed with the same key pair at half its lifetime, and also
// after it expires. A rekey command creates a new pair.
func TestLinkCertificate(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	p.certTTL = time.Minute + 2*time.Second // signed a minute ago, so more than half has elapsed
	r := b.start(p)
	p.waitUntil("it is renewed", func() bool { return p.issued >= 2 })
	r.stop()
	first, err := credential.LoadIdentity(identityFile(b.state))
	if err != nil {
		t.Fatal(err)
	}
	p.mu.Lock()
	p.certTTL, p.requests, p.polls = 30*24*time.Hour, nil, nil
	p.mu.Unlock()
	time.Sleep(time.Until(first.Certificate.NotAfter.Add(time.Second)))
	r = b.start(p)
	p.waitUntil("it polls", func() bool { return len(p.polls) > 0 })
	p.waitUntil("it was renewed by the key pair", func() bool {
		return strings.Contains(strings.Join(p.requests, ","), "link/certificate by lapsed certificate")
	})
	p.mu.Lock()
	n := p.issued
	p.orders = []api.CommandKind{api.CommandRekey}
	p.mu.Unlock()
	p.waitUntil("another is signed", func() bool { return p.issued > n })
	polls := -1
	p.waitUntil("it polls", func() bool {
		if polls < 0 {
			polls = len(p.polls)
		}
		return len(p.polls) > polls
	})
	r.stop()
	second, err := credential.LoadIdentity(identityFile(b.state))
	if err != nil || second.Key.Equal(first.Key) {
		t.Errorf("the key pair is the same: %v", err)
	}
}

// An agent sends keepalives during a long apply, and stops afterward.
func TestLinkBusy(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	r := b.start(p)
	p.waitUntil("it polls", func() bool { return len(p.polls) > 0 })
	r.stop()
	var during func()
	n := b.openNode(func() { during() })
	apply := func() {
		if _, err := n.Environment().Applier.Apply(&resource.Declaration{Generation: 7}, "timer"); err != nil {
			t.Fatal(err)
		}
	}
	during = func() {}
	apply() // not connected yet
	if err := n.Certify(false, false); err != nil {
		t.Fatal(err)
	}
	during = func() {
		p.waitUntil("it reports being busy", func() bool { q := p.polls[len(p.polls)-1]; return q.Busy && q.CurrentGeneration == 7 })
		p.mu.Lock()
		p.quorumVersion = "2"
		p.mu.Unlock()
		p.waitUntil("it has fetched the quorum's assignment", func() bool { return p.polls[len(p.polls)-1].Quorum == "2" })
	}
	apply()
	p.mu.Lock()
	output := len(p.polls) // one more may still be in flight
	p.mu.Unlock()
	time.Sleep(20 * time.Millisecond)
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.polls) > output+1 {
		t.Error("keepalives continued after done")
	}
}

// A retired agent removes its resources, reports that, and deletes its identity.
func TestRetireCommand(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	p.declare(b, 1, strings.ReplaceAll(oneFile, "GENERATION", "one"))
	p.quorumVersion = "1"
	r := b.start(p)
	p.awaitReport(1, "declaration", resource.OutcomeChanged)
	p.waitUntil("it has a member key", func() bool { _, err := os.Lstat(filepath.Join(b.state, "quorum")); return err == nil })
	p.mu.Lock()
	p.orders = []api.CommandKind{api.CommandRetire}
	p.mu.Unlock()
	p.awaitReport(1, "retire", resource.OutcomeChanged)
	p.waitUntil("its credential is gone", func() bool { _, err := os.Lstat(credentialFile(b.state)); return err != nil })
	if code, text := r.stop(); code != 0 || !strings.Contains(text, "hosted") && !strings.Contains(text, "was retired") {
		t.Errorf("%d %s", code, text)
	}
	for _, name := range []string{"credential", "identity.pem", "held.a", "held.b", "quorum"} {
		if _, err := os.Lstat(filepath.Join(b.state, name)); err == nil {
			t.Errorf("%s is left", name)
		}
	}
	if b.motd() != "" || len(p.owned) != 0 {
		t.Errorf("%q is left, and %v", b.motd(), p.owned)
	}
}

// Without a credential the agent waits, and it runs as a node as soon as one appears.
func TestRunHosted(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	ctx, cancel := context.WithCancel(t.Context())
	out := &cancelOnOutput{word: "linked as node n1", end: cancel}
	stored := make(chan error, 1)
	waits := &cancelOnOutput{word: "hosted:", end: sync.OnceFunc(func() {
		go func() {
			stored <- credential.Store(credentialFile(b.state), setup.Credential{URL: p.URL, CA: p.caPEM, APIKey: "mus_planted", ServerUUID: machine})
		}()
	})}
	if code := runCommand(ctx, []string{"run", "--state", b.state}, nil, io.MultiWriter(waits, out), io.Discard); code != 0 || !strings.HasPrefix(out.String(), "muster-host: hosted: ") {
		t.Errorf("status %d: %s", code, out.String())
	}
	if err := <-stored; err != nil {
		t.Error(err)
	}
	if n := strings.Count(out.String(), "hosted:"); n != 1 {
		t.Errorf("the waiting message was printed %d times", n)
	}
	ctx, cancel = context.WithCancel(t.Context())
	out = &cancelOnOutput{word: "hosted:", end: cancel}
	if code := runCommand(ctx, []string{"run", "--state", t.TempDir()}, nil, out, io.Discard); code != 0 {
		t.Errorf("stopped while waiting: status %d", code)
	}
}

// An agent is killed after its final retirement report but before deleting its
// credential, which is now rejected. It deletes the credential on restart.
func TestLinkRetiredAndRefused(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	r := b.start(p)
	p.waitUntil("it polls", func() bool { return len(p.polls) > 0 })
	r.stop()
	s, err := openStore(b.state)
	if err != nil {
		t.Fatal(err)
	}
	h, err := s.loadState()
	if err == nil {
		err = errors.Join(s.dir.Save(stateRecord, h.Retired()), s.close())
	}
	if err != nil {
		t.Fatal(err)
	}
	p.mu.Lock()
	p.refusal = api.Problemf(api.CodeUnauthenticated, "it was decommissioned")
	p.mu.Unlock()
	r = b.start(p)
	p.waitUntil("its credential is gone", func() bool { _, err := os.Lstat(credentialFile(b.state)); return err != nil })
	if code, text := r.stop(); code != 0 || !strings.Contains(text, "was retired") {
		t.Errorf("%d %s", code, text)
	}
}

// An agent asks for anything it may have missed at startup and after a failed poll.
func TestLinkMissed(t *testing.T) {
	t.Parallel()
	p, b := newLinkPlane(t), newTestHost(t)
	b.start(p)
	var polls int
	// That need not be the second poll, because a check of the disks may interrupt the first.
	p.waitUntil("a poll says that nothing was missed", func() bool {
		polls = len(p.polls)
		p.failsNextPoll = polls > 0 && !p.polls[polls-1].Missed
		return p.failsNextPoll
	})
	p.waitUntil("a poll has failed and been retried", func() bool { return len(p.polls) > polls })
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.polls[0].Missed || !p.polls[polls].Missed {
		t.Errorf("%+v", p.polls)
	}
}
