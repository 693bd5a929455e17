package host

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/lifecycle"
)

func (b *testHost) credential() (string, credential.Identity) {
	b.t.Helper()
	c, err := credential.Load(credentialFile(b.state))
	if err != nil {
		b.t.Fatal(err)
	}
	id, err := credential.LoadIdentity(identityFile(b.state))
	if err != nil {
		b.t.Fatal(err)
	}
	return c.APIKey, id
}

// A report command causes a new apply. Its report is stored even if it is identical to
// the previous one.
func TestReportNowWithControlPlane(t *testing.T) {
	t.Parallel()
	p, b := newRealPlane(t, nil), newTestHost(t)
	id := p.enrollNode(b)
	p.declare(b, id, strings.ReplaceAll(oneFile, "GENERATION", "one"))
	r := b.start(nil)
	first := p.awaitReport(r, id, 1, "")
	p.SendNodeCommand(id, api.CommandReportNow)
	second := p.awaitReport(r, id, 1, resource.TriggerRequested)
	p.SendNodeCommand(id, api.CommandReportNow)
	r.waitUntil(t, "it has reported again", func() bool {
		n, err := p.Admin.NodeReport(t.Context(), id)
		return err == nil && n.ReportedAt.After(second.ReportedAt) && p.CommandsDone(id)
	})
	if !second.ReportedAt.After(first.ReportedAt) {
		t.Errorf("reported at %v, then at %v", first.ReportedAt, second.ReportedAt)
	}
}

// A rekey creates a new key pair. The old credentials are revoked once the new ones are
// used, and the agent keeps working.
func TestRekeyWithControlPlane(t *testing.T) {
	t.Parallel()
	p, b := newRealPlane(t, nil), newTestHost(t)
	id := p.enrollNode(b)
	r := b.start(nil)
	linked := func() bool { d, err := p.Admin.Node(t.Context(), id); return err == nil && d.Link != nil }
	r.waitUntil(t, "it is linked", linked)
	key, was := b.credential()
	p.SendNodeCommand(id, api.CommandRekey)
	r.waitUntil(t, "it has another key pair", func() bool { return p.CommandsDone(id) })
	p.declare(b, id, strings.ReplaceAll(oneFile, "GENERATION", "one"))
	p.awaitReport(r, id, 1, "")
	_, text := r.stop()
	now, is := b.credential()
	if now == key || is.Key.Equal(was.Key) || is.NodeID() != id || strings.Contains(text, now) {
		t.Errorf("new key %v, new pair %v, node %s; output: %s", now != key, !is.Key.Equal(was.Key), is.NodeID(), text)
	}
	old, err := client.New(p.URL(), "", client.Trust{CA: p.CA(), Pair: was.TLS()})
	if err != nil {
		t.Fatal(err)
	}
	defer old.Close()
	if _, err := old.LinkOwned(t.Context()); !api.IsCode(err, api.CodeUnauthenticated) {
		t.Errorf("the old certificate: %v", err)
	}
	if _, err := old.WithToken(key).LinkCertificate(t.Context(), api.CertificateRequest{}); !api.IsCode(err, api.CodeUnauthenticated) {
		t.Errorf("the old key: %v", err)
	}
	if left, _ := filepath.Glob(filepath.Join(b.state, "*.next")); len(left) > 0 {
		t.Errorf("left %q", left)
	}
}

// After a power loss at any stage of a rekey, the agent resumes or restarts it and ends
// up connected.
func TestRekeyInterrupted(t *testing.T) {
	t.Parallel()
	p, b := newRealPlane(t, nil), newTestHost(t)
	id := p.enrollNode(b)
	r := b.start(nil)
	r.waitUntil(t, "it is linked", func() bool { d, err := p.Admin.Node(t.Context(), id); return err == nil && d.Link != nil })
	r.stop()
	for name, cut := range map[string]func(next, line *client.Client, key string){
		"the next key was made and its answer lost": func(_, _ *client.Client, _ string) {},
		"the next key was stored":                   func(_, _ *client.Client, key string) { b.storeNextKey(key) },
		"it was used, and nothing stored":           func(next, _ *client.Client, key string) { b.storeNextKey(key); b.signNewIdentity(next) },
		"the certificate was stored, and not the key": func(next, _ *client.Client, key string) {
			b.storeNextKey(key)
			if err := b.signNewIdentity(next).Store(identityFile(b.state)); err != nil {
				t.Fatal(err)
			}
		},
		"the stored key was superseded": func(_, line *client.Client, key string) {
			b.storeNextKey(key)
			if _, err := line.LinkKey(t.Context()); err != nil {
				t.Fatal(err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			before, was := b.credential()
			p.SendNodeCommand(id, api.CommandRekey)
			line, err := client.New(p.URL(), "", client.Trust{CA: p.CA(), Pair: was.TLS()})
			if err != nil {
				t.Fatal(err)
			}
			defer line.Close()
			k, err := line.LinkKey(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			cut(line.WithToken(k.APIKey), line, k.APIKey)
			r := b.start(nil)
			r.waitUntil(t, "it has another key pair", func() bool { return p.CommandsDone(id) })
			p.declare(b, id, strings.ReplaceAll(oneFile, "GENERATION", name))
			r.waitUntil(t, "a declaration is applied", func() bool { return b.motd() == name+"\n" })
			r.stop()
			if now, is := b.credential(); now == before || is.Key.Equal(was.Key) {
				t.Error("the key is the same")
			}
		})
	}
}

// storeNextKey performs the first step of a rekey.
func (b *testHost) storeNextKey(key string) {
	b.t.Helper()
	c, err := credential.Load(credentialFile(b.state))
	if err != nil {
		b.t.Fatal(err)
	}
	c.APIKey = key
	if err := credential.Store(nextCredentialFile(b.state), c); err != nil {
		b.t.Fatal(err)
	}
}

// signNewIdentity creates a key pair and gets a certificate for it.
func (b *testHost) signNewIdentity(by *client.Client) credential.Identity {
	b.t.Helper()
	id, err := credential.NewIdentity()
	if err != nil {
		b.t.Fatal(err)
	}
	csr, err := id.Request()
	if err != nil {
		b.t.Fatal(err)
	}
	c, err := by.LinkCertificate(b.t.Context(), api.CertificateRequest{CSR: csr})
	if err != nil {
		b.t.Fatal(err)
	}
	if id, err = id.WithPEM(c.Certificate); err != nil {
		b.t.Fatal(err)
	}
	return id
}

// A retired agent removes its declared resources, keeps its local ones, reports that,
// and waits for a new credential. The node is decommissioned. A disconnected agent does
// this when it reconnects.
func TestRetireWithControlPlane(t *testing.T) {
	t.Parallel()
	p, b := newRealPlane(t, nil), newTestHost(t)
	id := p.enrollNode(b)
	own := filepath.Join(b.dir, "own")
	if code, out := b.run(b.expand(`resources: [{file: {path: DIR/own, content: "own\n", OWNED}}]`), "apply", "-"); code != 0 {
		t.Fatal(out)
	}
	p.declare(b, id, strings.ReplaceAll(oneFile, "GENERATION", "one"))
	r := b.start(nil)
	p.awaitReport(r, id, 1, "")
	r.stop()
	p.SendNodeCommand(id, api.CommandRetire) // the agent is stopped, though its last poll may still receive the command
	if d, err := p.Admin.Node(t.Context(), id); err != nil || len(d.Commands) != 1 || d.Policy != api.PolicyGracefulRemove {
		t.Fatalf("%+v, %v", d, err)
	}
	r = b.start(nil)
	r.waitUntil(t, "it is hosted again", func() bool { _, err := os.Lstat(credentialFile(b.state)); return err != nil })
	n, err := p.Admin.NodeReport(t.Context(), id)
	if err != nil || n.Report.Trigger != resource.TriggerRetire || len(n.Report.Lines) != 2 || n.Report.Outcome != resource.OutcomeKept {
		t.Errorf("%+v, %v", n.Report, err)
	}
	if text, err := os.ReadFile(own); b.motd() != "" || string(text) != "own\n" {
		t.Errorf("left %q and %q, %v", b.motd(), text, err)
	}
	r.waitUntil(t, "it is decommissioned", func() bool { return p.activeNode() == "" })
	if _, text := r.stop(); !strings.Contains(text, "was retired") || !strings.Contains(text, "hosted:") {
		t.Errorf("output: %s", text)
	}
	if code, out := b.run("", "owned"); code != 0 || !strings.Contains(out, "own") {
		t.Errorf("%d %s", code, out)
	}
	if _, err := p.Admin.TransitionNode(t.Context(), id, lifecycle.Resume); !api.IsCode(err, api.CodeConflict) {
		t.Errorf("the retirement could be canceled: %v", err)
	}
}

// An obstacle to retirement is reported, and the retirement completes once it is gone.
func TestRetireBlockedByImmutableFile(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("needs root to make a file immutable")
	}
	t.Parallel()
	p, b := newRealPlane(t, nil), newTestHost(t)
	id := p.enrollNode(b)
	p.declare(b, id, strings.ReplaceAll(oneFile, "GENERATION", "one"))
	r := b.start(nil)
	p.awaitReport(r, id, 1, "")
	immutable := func(sign string) {
		if out, err := exec.Command("chattr", sign+"i", filepath.Join(b.dir, "motd")).CombinedOutput(); err != nil {
			t.Fatalf("chattr: %s", out)
		}
	}
	immutable("+")
	t.Cleanup(func() { exec.Command("chattr", "-i", filepath.Join(b.dir, "motd")).Run() })
	p.SendNodeCommand(id, api.CommandRetire)
	if n := p.awaitReport(r, id, 1, resource.TriggerRetire); n.Report.Outcome != resource.OutcomeFailed || p.CommandsDone(id) {
		t.Errorf("%+v", n.Report)
	}
	r.stop() // restarted below, as after a reboot
	immutable("-")
	start := time.Now()
	r = b.start(nil)
	r.waitUntil(t, "it is decommissioned", func() bool { return p.activeNode() == "" })
	t.Logf("retired %v after its start", time.Since(start))
}
