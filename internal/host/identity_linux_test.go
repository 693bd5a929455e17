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
	"muster.internal/internal/host/state"
)

// newLink returns a certified link for the enrolled machine, for the test to drive
// directly.
func (b *bench) link() (*link, *strings.Builder) {
	b.t.Helper()
	said := new(strings.Builder)
	l := &link{ctx: b.t.Context(), stop: func() {}, e: &env{out: said, err: said}, dir: b.state, monitor: newMonitor("", nil)}
	var errs [3]error
	l.credential, errs[0] = credential.Load(credentialFile(b.state))
	l.identity, errs[1] = ownIdentity(b.state)
	l.key, errs[2] = client.New(l.credential.URL, l.credential.APIKey, client.Trust{CA: []byte(l.credential.CA)})
	if err := errors.Join(errs[:]...); err != nil {
		b.t.Fatal(err)
	}
	b.t.Cleanup(func() { l.hangUp(); l.key.Close() })
	if err := l.Certify(false, false); err != nil {
		b.t.Fatal(err)
	}
	return l, said
}

// linkAwaitingRekey returns the link of a node with a pending rekey command.
func (p *truePlane) toRekey(b *bench) (*link, *strings.Builder) {
	p.Helper()
	id := p.node(b)
	p.declare(b, id, oneFile)
	l, said := b.link()
	if err := l.Mirror(); err != nil {
		p.Fatal(err)
	}
	p.order(id, api.CommandRekey)
	return l, said
}

// After re-enrolling with another control plane, the agent does nothing more for the
// previous one.
func TestNothingIsDoneForTheFleetThatWasLeft(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	l, _ := newTruePlane(t, nil).toRekey(b)
	if code, out := b.enrol(newTruePlane(t, nil).token(""), "--again"); code != 0 {
		t.Fatal(out)
	}
	was := files(t, b.state)
	for what, do := range map[string]func() error{
		"hear":   func() error { _, err := l.Next(0); return err },
		"hold":   func() error { return l.Save(agent.PersistedState{Newest: 1}) },
		"renew":  l.certify,
		"rekey":  l.rekey,
		"retire": l.DeleteIdentity,
	} {
		l.ousted = nil
		if err := do(); !errors.Is(errors.Join(err, l.ousted), agent.ErrReplaced) {
			t.Errorf("%s: %v", what, err)
		}
		if diff := cmp.Diff(was, files(t, b.state)); diff != "" {
			t.Fatalf("%s: %s", what, diff)
		}
	}
}

func TestAKeyThatCannotBeKeptEndsNoLink(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	l, said := newTruePlane(t, nil).toRekey(b)
	os.MkdirAll(filepath.Join(nextFile(b.state), "in the way"), 0o700)
	if err := l.Certify(false, true); err != nil || !strings.Contains(said.String(), "stays in use") {
		t.Fatalf("%v: %s", err, said)
	}
	if _, err := l.Next(0); err != nil {
		t.Error(err)
	}
}

func TestOneEnrolmentAtATime(t *testing.T) {
	t.Parallel()
	token, b := newTruePlane(t, nil).token(""), newBench(t)
	end, err := state.Enrolling(b.state)
	if err != nil {
		t.Fatal(err)
	}
	if code, out := b.enrol(token); code == 0 || !strings.Contains(out, "another muster-host is enrolling") {
		t.Errorf("%d %s", code, out)
	}
	end()
	if code, out := b.enrol(token); code != 0 {
		t.Error(out)
	}
}

func TestItsStateCannotBeDeclared(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	os.MkdirAll(b.state, 0o700)
	os.WriteFile(credentialFile(b.state), []byte("its own"), 0o600)
	code, text := b.run(strings.Replace(takenFile, "DIR/motd", credentialFile(b.state), 1), "apply", "-")
	if is, _ := os.ReadFile(credentialFile(b.state)); code != exitFailed || !strings.Contains(text, "the agent's state directory") || string(is) != "its own" {
		t.Errorf("%d %s; the credential contains %q", code, text, is)
	}
}
