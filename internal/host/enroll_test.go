package host

import (
	"bytes"
	"crypto/sha256"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/credential"
	"muster.internal/internal/proto/enrolltoken"
)

// newToken returns a token for this control plane, modified by change if that is not
// nil.
func (c *controlPlane) newToken(t *testing.T, change func(*enrolltoken.Token)) string {
	t.Helper()
	sum := sha256.Sum256(c.Certificate().Raw)
	tok := enrolltoken.Token{URL: c.URL, Fingerprint: sum[:], ID: "q2qywnguwzb4", Secret: bytes.Repeat([]byte{7}, 32)}
	if change != nil {
		change(&tok)
	}
	s, err := tok.Encode()
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestEnroll(t *testing.T) {
	c := newControlPlane(t)
	c.reply["/v1/agent/enroll"] = api.EnrollReply{NodeID: "N1", APIKey: "mus_planted"}
	file := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(file, []byte(c.newToken(t, nil)+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for from, in := range map[string]string{"-": c.newToken(t, nil) + "\n", "@" + file: ""} {
		state := t.TempDir()
		var out bytes.Buffer
		args := []string{"enroll", "--token", from, "--state", state, "--uuid", machine}
		if code := runCommand(t.Context(), args, strings.NewReader(in), &out, &out); code != 0 || !strings.Contains(out.String(), "node N1") || strings.Contains(out.String(), "planted") {
			t.Fatalf("%s: status %d\n%s", from, code, out.String())
		}
		cred, err := credential.Load(filepath.Join(state, "credential"))
		if err != nil || cred.APIKey != "mus_planted" || cred.URL != c.URL || cred.CA != c.ca || cred.ServerUUID != machine {
			t.Errorf("stored %+v, %v", cred, err)
		}
		out.Reset()
		if code := runCommand(t.Context(), args, strings.NewReader(in), &out, &out); code != exitEnrolled || !strings.Contains(out.String(), "already has a credential") {
			t.Errorf("a second time: %d %s", code, out.String())
		}
	}
}

// Nothing is sent if the server does not match the token, the token is damaged, or the
// token is passed as an argument.
func TestEnrollSendsNothing(t *testing.T) {
	c := newControlPlane(t)
	good := c.newToken(t, nil)
	for name, k := range map[string]struct {
		from, in string
		code     int
		wantText string
	}{
		"another fingerprint": {"-", c.newToken(t, func(t *enrolltoken.Token) { t.Fingerprint = make([]byte, 32) }), exitUntrusted, "does not match the pinned CA"},
		"cut":                 {"-", good[:len(good)-9], exitTokenDamaged, "truncated"},
		"nothing":             {"-", "", exitTokenDamaged, "the enrollment token is empty"},
		"not a token":         {"-", "q2qywnguwzb4\n", exitTokenDamaged, "not an enrollment token"},
		"an argument":         {good, "", exitUsage, "never the token itself"},
		"no terminal":         {"", good, exitUsage, "--token -"},
		"no file":             {"@/no/such", "", exitFailed, "/no/such"},
	} {
		var out bytes.Buffer
		code := runCommand(t.Context(), []string{"enroll", "--token", k.from, "--state", t.TempDir(), "--uuid", machine}, strings.NewReader(k.in), &out, &out)
		if code != k.code || !strings.Contains(out.String(), k.wantText) || strings.Contains(out.String(), good[10:40]) {
			t.Errorf("%s: status %d: %s", name, code, out.String())
		}
	}
	if len(c.requests) > 0 {
		t.Errorf("requests %q", c.requests)
	}
}

func TestEnrollRejected(t *testing.T) {
	c := newControlPlane(t)
	c.reply["/v1/agent/enroll"] = api.Problemf(api.CodeConflict, "enrollment token q2qywnguwzb4 was used already")
	state := t.TempDir()
	var out bytes.Buffer
	if code := runCommand(t.Context(), []string{"enroll", "--token", "-", "--state", state, "--uuid", machine}, strings.NewReader(c.newToken(t, nil)), &out, &out); code != exitRefused || !strings.Contains(out.String(), "used already") {
		t.Errorf("status %d: %s", code, out.String())
	}
	if left, _ := os.ReadDir(state); len(left) != 0 || len(c.requests) != 2 {
		t.Errorf("left %v, requests %q", left, c.requests)
	}
}

func TestEnrollSavesProxy(t *testing.T) {
	c := newControlPlane(t)
	c.reply["/v1/agent/enroll"] = api.EnrollReply{NodeID: "N1", APIKey: "mus_planted"}
	state := t.TempDir()
	enroll := func(proxyURL string, want int) {
		t.Helper()
		t.Setenv("HTTPS_PROXY", proxyURL)
		var out bytes.Buffer
		token := strings.NewReader("\ufeff" + c.newToken(t, nil) + " \r\n")
		if got := runCommand(t.Context(), []string{"enroll", "--token", "-", "--state", state, "--uuid", "4c4c4544-0043-5810-8032-b8c04f503533"}, token, &out, &out); got != want || strings.Contains(out.String(), "hunter2") {
			t.Fatalf("exit status %d, want %d and no password: %s", got, want, &out)
		}
	}
	enroll("http://u:hunter2/@proxy.example", exitUsage)
	enroll("http://u:hunter2@proxy.example", 0) // loopback is reached directly
	if saved, err := os.ReadFile(filepath.Join(state, "proxy.env")); !strings.Contains(string(saved), "https_proxy=http://u:hunter2@proxy.example\n") {
		t.Errorf("saved %q, %v", saved, err)
	}
}

func TestRegisterWithMalformedValueIsUsageError(t *testing.T) {
	fingerprint := " --ca-fingerprint " + strings.Repeat("ab", 32)
	for _, args := range []string{"--url https://h:1 --ca-fingerprint abc", "--url https://h:1 --ca /dev/null", "--url h:1" + fingerprint,
		"--url https://h:84430" + fingerprint, "--url https://https://h" + fingerprint, "--url https://u:hunter2@h" + fingerprint} {
		var out bytes.Buffer
		if got := runCommand(t.Context(), strings.Fields("register --state "+t.TempDir()+" "+args), nil, &out, &out); got != exitUsage || strings.Contains(out.String(), "hunter2") {
			t.Errorf("%s: exit status %d: %s", args, got, &out)
		}
	}
}
