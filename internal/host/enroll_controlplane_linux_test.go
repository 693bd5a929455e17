package host

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/state"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/proto/ticket"
)

// readFiles returns the names and contents of the files in dir.
func readFiles(t *testing.T, dir string) map[string]string {
	t.Helper()
	all := map[string]string{}
	entries, err := os.ReadDir(dir)
	if err != nil && !os.IsNotExist(err) {
		t.Fatal(err)
	}
	for _, f := range entries {
		text, err := os.ReadFile(filepath.Join(dir, f.Name()))
		if err != nil {
			t.Fatal(err)
		}
		all[f.Name()] = string(text)
	}
	return all
}

// modifyToken re-encodes a token after calling change on it.
func modifyToken(t *testing.T, word string, change func(*enrolltoken.Token)) string {
	t.Helper()
	tok, err := enrolltoken.Decode(word)
	if err != nil {
		t.Fatal(err)
	}
	change(&tok)
	s, err := tok.Encode()
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// Each problem with a token or a machine has its own message and exit status, and
// leaves the machine unchanged.
func TestEnrollErrors(t *testing.T) {
	t.Parallel()
	var ahead atomic.Int64
	p := newRealPlane(t, func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) })
	other := newRealPlane(t, nil)
	b := newTestHost(t)
	used := p.IssueToken("")
	if code, out := b.enroll(used); code != 0 {
		t.Fatal(out)
	}
	revoked := p.IssueToken("")
	tok, err := enrolltoken.Decode(revoked)
	if err != nil {
		t.Fatal(err)
	}
	if err := p.Admin.RevokeEnrollmentToken(t.Context(), tok.ID); err != nil {
		t.Fatal(err)
	}
	short, err := p.Admin.IssueEnrollmentToken(t.Context(), api.IssueEnrollmentTokenRequest{ExpiresIn: 60})
	if err != nil {
		t.Fatal(err)
	}
	good := p.IssueToken("")
	for name, k := range map[string]struct {
		token    string
		enrolled bool // the machine is already enrolled
		ahead    time.Duration
		code     int
		wantText string
	}{
		"truncated":             {good[:len(good)-7], false, 0, exitTokenDamaged, "truncated or mistyped"},
		"forged":                {modifyToken(t, good, func(t *enrolltoken.Token) { t.Secret[3]++ }), false, 0, exitTokenUnknown, "is unknown"},
		"unknown ID":            {modifyToken(t, good, func(t *enrolltoken.Token) { t.ID = strings.Repeat("a", 12) }), false, 0, exitTokenUnknown, "is unknown"},
		"another fingerprint":   {modifyToken(t, good, func(t *enrolltoken.Token) { t.Fingerprint[3]++ }), false, 0, exitUntrusted, "nothing was sent: "},
		"no route":              {modifyToken(t, good, func(t *enrolltoken.Token) { t.URL = "https://127.0.0.1:1" }), false, 0, exitUnreachable, "cannot reach the control plane at https://127.0.0.1:1"},
		"used":                  {used, false, 0, exitTokenUsed, "already used by this machine; if the response was lost, ask an operator to issue another for its node (muster auth token issue --as"},
		"revoked":               {revoked, false, 0, exitTokenRevoked, "was revoked"},
		"expired":               {short.Token, false, 10 * time.Minute, exitTokenExpired, "expired at"},
		"enrolled here":         {good, true, 0, exitEnrolled, "for the token's control plane"},
		"enrolled elsewhere":    {other.IssueToken(""), true, 0, exitEnrolled, "for a different control plane, " + p.URL()},
		"a live node not named": {good, false, 0, exitRefused, "for the node (--as " + p.activeNode()},
	} {
		t.Run(name, func(t *testing.T) {
			c := newTestHost(t)
			if k.enrolled {
				c.state = b.state
			}
			before := readFiles(t, c.state)
			ahead.Store(int64(k.ahead))
			defer ahead.Store(0)
			code, out := c.enroll(k.token)
			if code != k.code || !strings.Contains(out, k.wantText) {
				t.Errorf("status %d, want %d with %q: %s", code, k.code, k.wantText, out)
			}
			if strings.Contains(out, good[10:40]) {
				t.Errorf("the output leaks the secret: %s", out)
			}
			if after := readFiles(t, c.state); !maps.Equal(before, after) {
				t.Errorf("state files are %q, were %q", slices.Collect(maps.Keys(after)), slices.Collect(maps.Keys(before)))
			}
		})
	}
	if nodes, err := api.All(t.Context(), other.Admin.Nodes, api.NodeFilter{}); err != nil || len(nodes) != 0 {
		t.Errorf("the other control plane has %v, %v", nodes, err)
	}
}

// A wrong clock is reported even when it is so far off that a normal TLS handshake
// would fail.
func TestEnrollWithWrongClock(t *testing.T) {
	t.Parallel()
	const year = 365 * 24 * time.Hour
	for name, ahead := range map[string]time.Duration{"behind": 30 * year, "ahead": -30 * year} {
		t.Run(name, func(t *testing.T) {
			theirs := func() time.Time { return time.Now().Add(ahead) }
			p, b := newRealPlane(t, theirs), newTestHost(t)
			code, out := b.enroll(p.IssueToken(""))
			if code != exitClock || len(readFiles(t, b.state)) > 0 {
				t.Errorf("status %d, left %v", code, readFiles(t, b.state))
			}
			for _, wantText := range []string{"this machine's clock is wrong: it reads " + time.Now().UTC().Format("2006-"), "the control plane's reads " + theirs().UTC().Format("2006-")} {
				if !strings.Contains(out, wantText) {
					t.Errorf("the output lacks %q: %s", wantText, out)
				}
			}
		})
	}
}

// A machine re-enrolls as the same node if it was disabled or the token names the node,
// and as a new node if it was decommissioned. A running agent switches to the new
// credential.
func TestReenroll(t *testing.T) {
	t.Parallel()
	p, b := newRealPlane(t, nil), newTestHost(t)
	first := p.enrollNode(b)
	p.declare(b, first, strings.ReplaceAll(oneFile, "GENERATION", "one"))
	r := b.start(nil)
	p.awaitReport(r, first, 1, "")
	again := func(what, token string) string {
		t.Helper()
		if code, out := b.enroll(token, "--again"); code != 0 {
			t.Fatalf("%s: status %d: %s", what, code, out)
		}
		return p.activeNode()
	}
	if id := again("named by the token", p.IssueToken(first)); id != first {
		t.Errorf("with a token for the node, it enrolled as %s, want %s", id, first)
	}
	p.declare(b, first, strings.ReplaceAll(oneFile, "GENERATION", "two"))
	p.awaitReport(r, first, 2, "")
	if _, err := p.Admin.TransitionRegistration(t.Context(), machine, lifecycle.Disable); err != nil {
		t.Fatal(err)
	}
	if id := again("disabled", p.IssueToken("")); id != first {
		t.Errorf("after being disabled, it enrolled as %s, want %s", id, first)
	}
	p.declare(b, first, strings.ReplaceAll(oneFile, "GENERATION", "three"))
	p.awaitReport(r, first, 3, "")
	if _, err := p.Admin.TransitionRegistration(t.Context(), machine, lifecycle.Disable); err != nil {
		t.Fatal(err)
	}
	if err := p.Admin.DeleteRegistration(t.Context(), machine, machine); err != nil { // the agent is not notified
		t.Fatal(err)
	}
	r.waitUntil(t, "it is decommissioned", func() bool { return p.activeNode() == "" })
	second := again("decommissioned", p.IssueToken(""))
	if second == first || second == "" {
		t.Fatalf("after being decommissioned, it enrolled as %s", second)
	}
	// It still owns the first node's resources, and removes them when they are not
	// declared.
	if b.motd() != "three\n" {
		t.Errorf("the file contains %q", b.motd())
	}
	p.declare(b, second, "resources: []")
	p.awaitReport(r, second, 1, "")
	if b.motd() != "" {
		t.Errorf("%q is left", b.motd())
	}
	// A graceful removal completes only after the manually declared resources are
	// removed.
	p.declare(b, second, strings.ReplaceAll(oneFile, "GENERATION", "four"))
	p.awaitReport(r, second, 2, "")
	if _, err := p.Admin.TransitionNode(t.Context(), second, lifecycle.GracefulRemove); err != nil {
		t.Fatal(err)
	}
	r.waitUntil(t, "the node is removed", func() bool { return p.activeNode() == "" })
	if b.motd() != "" {
		t.Errorf("the node is removed, but the file contains %q", b.motd())
	}
	if _, text := r.stop(); strings.Count(text, "was re-enrolled") != 3 {
		t.Errorf("output: %s", text)
	}
}

func TestEnrollInAnotherFleetRemovesNothing(t *testing.T) {
	t.Parallel()
	for name, deletesCredential := range map[string]bool{"with the old credential": false, "without it": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			previous, next, b := newRealPlane(t, nil), newRealPlane(t, nil), newTestHost(t)
			first := previous.enrollNode(b)
			previous.declare(b, first, strings.ReplaceAll(oneFile, "GENERATION", "one"))
			r := b.start(nil)
			previous.awaitReport(r, first, 1, "")
			if deletesCredential {
				if err := credential.Drop(credentialFile(b.state)); err != nil {
					t.Fatal(err)
				}
			}
			if code, out := b.enroll(next.IssueToken(""), "--again"); code != 0 || !strings.Contains(out, "no longer manages 1 resource") {
				t.Fatalf("status %d, want 0 and a warning: %s", code, out)
			}
			second := next.activeNode()
			next.declare(b, second, "resources: []")
			next.awaitReport(r, second, 1, "")
			if got, want := b.motd(), "one\n"; got != want {
				t.Errorf("the previous fleet's file contains %q, want %q", got, want)
			}
		})
	}
}

// A key is delivered only once, so storing it waits for another muster-host to finish.
// The state that the other one wrote last is discarded.
func TestEnrolledWhileBusy(t *testing.T) {
	t.Parallel()
	b := newTestHost(t)
	d, err := state.Open(b.state, 0)
	if err != nil {
		t.Fatal(err)
	}
	output, stored := make(chan string, 1), make(chan error, 1)
	store := func() error {
		return credential.Store(credentialFile(b.state), setup.Credential{APIKey: "mus_planted"})
	}
	go func() { stored <- replaceIdentity(b.state, false, func(text string) { output <- text }, store) }()
	select {
	case text := <-output:
		if !strings.Contains(text, "another muster-host is busy") {
			t.Error(text)
		}
	case err := <-stored:
		t.Fatalf("it did not wait: %v", err)
	}
	if _, err := os.Lstat(credentialFile(b.state)); err == nil {
		t.Error("the credential was stored while the other process held the lock")
	}
	if err := d.Save(stateRecord, agent.PersistedState{Newest: 57}); err != nil {
		t.Fatal(err)
	}
	d.Close()
	if err := <-stored; err != nil {
		t.Fatal(err)
	}
	if _, err := os.Lstat(credentialFile(b.state)); err != nil {
		t.Error(err)
	}
	if left, _ := filepath.Glob(filepath.Join(b.state, stateRecord+".*")); len(left) > 0 {
		t.Errorf("left %q", left)
	}
}

func TestDayOfClockSkewIsTolerated(t *testing.T) {
	t.Parallel()
	for want, ahead := range map[string]time.Duration{"1 day behind": 24 * time.Hour, "1 day ahead of": -24 * time.Hour} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			theirs := func() time.Time { return time.Now().Add(ahead) }
			p, b := newRealPlane(t, theirs), newTestHost(t)
			if code, out := b.enroll(p.IssueToken("")); code != 0 || !strings.Contains(out, "warning: this machine's clock is ") {
				t.Fatalf("status %d: %s", code, out)
			}
			id := p.activeNode()
			b.start(nil).waitUntil(t, "the skew is reported", func() bool {
				n, err := p.Admin.Node(t.Context(), id)
				return err == nil && strings.Contains(n.Link.ClockProblem(), want)
			})

			key, file := make([]byte, 32), filepath.Join(t.TempDir(), "credential")
			if err := credential.Store(file, setup.Credential{URL: p.URL(), CA: string(p.CA()), APIKey: "k", ServerUUID: machine, Tickets: setup.TicketKeys{Metadata: key}}); err != nil {
				t.Fatal(err)
			}
			for age, wantCode := range map[time.Duration]int{0: 0, 2 * time.Hour: exitFailed} {
				text, err := ticket.Mint(key, api.TicketMetadata, machine, "operator:ann", theirs().Add(-age), time.Hour)
				if err != nil {
					t.Fatal(err)
				}
				var out strings.Builder
				if code := runCommand(t.Context(), []string{"ticket", "--credential", file}, strings.NewReader(text), &out, &out); code != wantCode {
					t.Errorf("a ticket of age %s: status %d: %s", age, code, &out)
				}
			}
		})
	}
}
