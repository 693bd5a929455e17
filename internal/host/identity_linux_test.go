package host

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/burnjob"
	"muster.internal/internal/host/erasejob"
	"muster.internal/internal/host/logstream"
	"muster.internal/internal/host/patchjob"
	"muster.internal/internal/host/state"
)

// newLink returns a certified link for the enrolled machine, for the test to drive
// directly.
func (b *testHost) newLink() (*link, *strings.Builder) {
	b.t.Helper()
	output := new(strings.Builder)
	l := &link{
		ctx: b.t.Context(), stop: func() {}, e: &env{out: output, err: output}, dir: b.state, checkpoint: credential.LoadCheckpoint(b.state),
		subsystems: subsystems{monitor: newMonitor("", nil), logs: logstream.NewServer(b.t.Context(), nil)},
	}
	l.patches = patchjob.NewRunner(l.ctx, l.patch, l.Log)
	l.burnIn = burnjob.NewRunner(l.ctx, nil, l.Log)
	l.erasures = erasejob.NewRunner(l.ctx, erasingMachine{l}, erasejob.DefaultInterval)
	var errs [3]error
	l.credential, errs[0] = credential.Load(credentialFile(b.state))
	l.identity, errs[1] = loadOrCreateIdentity(b.state)
	l.keyClient, errs[2] = client.New(l.credential.URL, l.credential.APIKey, client.Trust{CA: []byte(l.credential.CA)})
	if err := errors.Join(errs[:]...); err != nil {
		b.t.Fatal(err)
	}
	b.t.Cleanup(func() { l.disconnect(); l.keyClient.Close() })
	b.t.Cleanup(l.startQuorum())
	if err := l.Certify(false, false); err != nil {
		b.t.Fatal(err)
	}
	return l, output
}

// linkAwaitingRekey returns the link of a node with a pending rekey command.
func (p *realPlane) linkAwaitingRekey(b *testHost) (*link, *strings.Builder) {
	p.Helper()
	id := p.enrollNode(b)
	p.declare(b, id, oneFile)
	l, output := b.newLink()
	if err := l.Mirror(); err != nil {
		p.Fatal(err)
	}
	p.SendNodeCommand(id, api.CommandRekey)
	return l, output
}

// After re-enrolling with another control plane, the agent does nothing more for the
// previous one.
func TestReenrollStopsOldLink(t *testing.T) {
	t.Parallel()
	b := newTestHost(t)
	l, _ := newRealPlane(t, nil).linkAwaitingRekey(b)
	if code, out := b.enroll(newRealPlane(t, nil).IssueToken(""), "--again"); code != 0 {
		t.Fatal(out)
	}
	was := readFiles(t, b.state)
	for what, do := range map[string]func() error{
		"hear":   func() error { _, err := l.Next(api.LinkPoll{}); return err },
		"hold":   func() error { return l.Save(agent.PersistedState{Newest: 1}) },
		"renew":  l.renewCertificate,
		"rekey":  l.rotateKey,
		"retire": l.DeleteIdentity,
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
	l, output := newRealPlane(t, nil).linkAwaitingRekey(b)
	os.MkdirAll(filepath.Join(nextCredentialFile(b.state), "in the way"), 0o700)
	if err := l.Certify(false, true); err != nil || !strings.Contains(output.String(), "stays in use") {
		t.Fatalf("%v: %s", err, output)
	}
	if _, err := l.Next(api.LinkPoll{}); err != nil {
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
