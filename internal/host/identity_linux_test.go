package host

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/host/state"
)

// A drivenNode is the agent of an enrolled machine without its main loop, for a test to drive directly.
type drivenNode struct {
	*nodeclient.Client
	machine *linuxNode
	output  *strings.Builder
}

// A hurriedClock shortens every sleep to a millisecond.
type hurriedClock struct{ nodeclient.SystemClock }

func (c hurriedClock) Sleep(ctx context.Context, _ time.Duration) error {
	return c.SystemClock.Sleep(ctx, time.Millisecond)
}

// A slowMachine calls a function in place of each apply.
type slowMachine struct {
	*linuxNode
	during func()
}

func (m slowMachine) Apply(*resource.Declaration, string) (resource.Report, error) {
	m.during()
	return resource.Report{}, nil
}

// Health reports a running guest for the placement with the ID "guest".
func (m slowMachine) Health() ([]api.PlacementHealth, bool) {
	all, complete := m.linuxNode.Health()
	for i := range all {
		if all[i].ID == "guest" {
			all[i].Guest = &resource.GuestStatus{State: resource.GuestRunning}
		}
	}
	return all, complete
}

// openNode returns the agent of the enrolled machine, which has not connected yet. Its only subsystem is
// the trust quorum. If duringApply is not nil, it replaces the machine's applies.
func (b *testHost) openNode(duringApply func()) drivenNode {
	b.t.Helper()
	c, err := credential.Load(credentialFile(b.state))
	if err != nil {
		b.t.Fatal(err)
	}
	output := new(strings.Builder)
	l := &linuxNode{
		ctx: b.t.Context(), stop: func() {}, e: &env{out: output, err: output, machine: newMachine(slog.New(slog.DiscardHandler))}, dir: b.state, apiKey: c.APIKey,
		subsystems: subsystems{monitor: newMonitor("", idleMachine()), logs: logstream.NewServer(b.t.Context(), nil)},
	}
	addresses, err := l.e.learnAddresses(b.state, c)
	if err != nil {
		b.t.Fatal(err)
	}
	config := nodeclient.Config{
		Addresses: addresses, Clock: hurriedClock{l.clock().SystemClock}, Store: l, Machine: l, Log: l.Log,
		Subsystems: []nodeclient.Subsystem{l.startQuorum()},
	}
	if duringApply != nil {
		config.Machine = slowMachine{l, duringApply}
	}
	nodeClient, err := nodeclient.New(l.ctx, config)
	if err != nil {
		b.t.Fatal(err)
	}
	b.t.Cleanup(nodeClient.Close)
	return drivenNode{nodeClient, l, output}
}

// certifiedNode is like openNode, and also gets a certificate.
func (b *testHost) certifiedNode(duringApply func()) drivenNode {
	b.t.Helper()
	n := b.openNode(duringApply)
	if err := n.Certify(false, false); err != nil {
		b.t.Fatal(err)
	}
	return n
}

// nodeAwaitingRekey returns a node with a pending rekey command.
func (p *realPlane) nodeAwaitingRekey(b *testHost) drivenNode {
	p.Helper()
	id := p.enrollNode(b)
	p.declare(b, id, oneFile)
	n := b.certifiedNode(nil)
	if _, err := n.Next(api.LinkPoll{}); err != nil {
		p.Fatal(err)
	}
	p.SendNodeCommand(id, api.CommandRekey)
	return n
}

// After re-enrolling with another control plane, the agent does nothing more for the
// previous one.
func TestReenrollStopsOldLink(t *testing.T) {
	t.Parallel()
	b := newTestHost(t)
	n := newRealPlane(t, nil).nodeAwaitingRekey(b)
	l := n.machine
	identity, err := credential.LoadIdentity(identityFile(b.state))
	if err != nil {
		t.Fatal(err)
	}
	if code, out := b.enroll(newRealPlane(t, nil).IssueToken(""), "--again"); code != 0 {
		t.Fatal(out)
	}
	was := readFiles(t, b.state)
	for what, do := range map[string]func() error{
		"hear":        func() error { _, err := n.Next(api.LinkPoll{}); return err },
		"hold":        func() error { return l.Save(agent.PersistedState{Newest: 1}) },
		"renew":       func() error { return n.Certify(true, false) },
		"certificate": func() error { return l.SaveIdentity(identity) },
		"rekey":       func() error { return n.Certify(false, true) },
		"retire":      n.DeleteIdentity,
	} {
		l.fatalErr = nil
		if err := do(); !errors.Is(errors.Join(err, l.fatalErr), agent.ErrReplaced) {
			t.Errorf("%s: %v", what, err)
		}
		if diff := cmp.Diff(was, readFiles(t, b.state)); diff != "" {
			t.Fatalf("%s: %s", what, diff)
		}
	}
}

func TestRekeyStoreFailureKeepsLink(t *testing.T) {
	t.Parallel()
	b := newTestHost(t)
	n := newRealPlane(t, nil).nodeAwaitingRekey(b)
	os.MkdirAll(filepath.Join(nextCredentialFile(b.state), "in the way"), 0o700)
	if err := n.Certify(false, true); err != nil || !strings.Contains(n.output.String(), "stays in use") {
		t.Fatalf("%v: %s", err, n.output)
	}
	if _, err := n.Next(api.LinkPoll{}); err != nil {
		t.Error(err)
	}
}

func TestDamagedIdentityIsReplaced(t *testing.T) {
	t.Parallel()
	b := newTestHost(t)
	id := newRealPlane(t, nil).enrollNode(b)
	b.certifiedNode(nil)
	if err := os.Truncate(identityFile(b.state), 0); err != nil {
		t.Fatal(err)
	}
	if n := b.certifiedNode(nil); n.Node() != id {
		t.Errorf("it is node %q, want %s: %s", n.Node(), id, n.output)
	}
}

func TestDamagedCredentialNamesTheWayBack(t *testing.T) {
	file := credentialFile(t.TempDir())
	if err := os.WriteFile(file, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := awaitCredential(t.Context(), nil, file)
	if err == nil {
		t.Fatal("an empty credential is accepted")
	}
	if !strings.Contains(err.Error(), file) || !strings.Contains(err.Error(), "muster-host enroll --again") {
		t.Error(err)
	}
}

func TestOneEnrollmentAtATime(t *testing.T) {
	t.Parallel()
	token, b := newRealPlane(t, nil).IssueToken(""), newTestHost(t)
	end, err := state.LockEnrollment(b.state)
	if err != nil {
		t.Fatal(err)
	}
	if code, out := b.enroll(token); code == 0 || !strings.Contains(out, "another muster-host is enrolling") {
		t.Errorf("%d %s", code, out)
	}
	end()
	if code, out := b.enroll(token); code != 0 {
		t.Error(out)
	}
}

func TestStateDirectoryCannotBeDeclared(t *testing.T) {
	t.Parallel()
	b := newTestHost(t)
	os.MkdirAll(b.state, 0o700)
	os.WriteFile(credentialFile(b.state), []byte("its own"), 0o600)
	code, text := b.run(strings.Replace(takenFile, "DIR/motd", credentialFile(b.state), 1), "apply", "-")
	if is, _ := os.ReadFile(credentialFile(b.state)); code != exitFailed || !strings.Contains(text, "the agent's state directory") || string(is) != "its own" {
		t.Errorf("%d %s; the credential contains %q", code, text, is)
	}
}
