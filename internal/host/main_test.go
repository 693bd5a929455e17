package host

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/credential"
)

func TestCommandLine(t *testing.T) {
	for _, c := range []struct {
		args []string
		code int
		want string
	}{
		{nil, 0, "usage: muster-host"},
		{[]string{"help"}, 0, "register"},
		{[]string{"wipe"}, exitUsage, `unknown command "wipe"`},
		{[]string{"enrol"}, exitUsage, `unknown command "enrol": did you mean enroll?`},
		{[]string{"brief"}, exitUsage, "did you mean briefing?"},
		{[]string{"version"}, 0, "muster-host unknown"},
		{[]string{"version", "--output", "json"}, 0, fmt.Sprintf(`"capability": %d`, api.Capability)},
		{[]string{"version", "--output", "xml"}, exitUsage, "text or json"},
		{[]string{"version", "now"}, exitUsage, `unexpected argument "now"`},
		{[]string{"version", "--loud"}, exitUsage, "loud"},
		{[]string{"profile"}, 0, "architecture"},
		{[]string{"run", "--state", "/dev/null"}, exitFailed, "not a directory"},
		{[]string{"register", "--url", "https://127.0.0.1:1"}, exitUsage, "one of --ca-fingerprint and --ca"},
		{[]string{"setup"}, exitFailed, "MUSTER-SETUP-FAILED cannot read the setup order"},
	} {
		var out bytes.Buffer
		if code := runCommand(context.Background(), c.args, strings.NewReader(""), &out, &out); code != c.code || !strings.Contains(out.String(), c.want) {
			t.Errorf("%q: status %d, want %d with %q; output:\n%s", c.args, code, c.code, c.want, out.String())
		}
	}
}

// A controlPlane is a fake that serves approval-code enrollment and heartbeats.
type controlPlane struct {
	*httptest.Server
	ca       string
	requests []string
	reply    map[string]any // keyed by path; a *api.Problem is sent as an error
}

func newControlPlane(t *testing.T) *controlPlane {
	c := &controlPlane{reply: map[string]any{}}
	c.Server = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c.requests = append(c.requests, r.Method+" "+r.URL.Path+" "+r.Header.Get("Authorization"))
		switch v := c.reply[r.URL.Path].(type) {
		case *api.Problem:
			w.Header().Set("Content-Type", "application/problem+json")
			w.WriteHeader(v.Status)
			json.NewEncoder(w).Encode(v)
		default:
			w.Header().Set("Content-Type", "application/json")
			json.NewEncoder(w).Encode(v)
		}
	}))
	t.Cleanup(c.Close)
	c.ca = string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Certificate().Raw}))
	c.reply["/v1/version"] = api.Version{CA: c.ca}
	c.reply["/v1/agent/register"] = api.RegisterReply{State: api.Pending, ApprovalCode: "ABC-123", PollToken: "t"}
	c.reply["/v1/agent/register/status"] = api.RegisterStatus{State: api.Approved, APIKey: "mus_planted"}
	c.reply["/v1/agent/refresh"] = api.Registration{}
	c.reply["/v1/agent/heartbeat"] = api.HeartbeatReply{NextSeconds: 60}
	return c
}

func (c *controlPlane) fingerprint() string {
	sum := sha256.Sum256(c.Certificate().Raw)
	return hex.EncodeToString(sum[:])
}

const machine = "00112233-4455-6677-8899-aabbccddeea1"

func TestRegister(t *testing.T) {
	c := newControlPlane(t)
	state := t.TempDir()
	args := []string{"register", "--url", c.URL, "--ca-fingerprint", "sha256:" + c.fingerprint(), "--state", state, "--uuid", machine}
	var out bytes.Buffer
	if code := runCommand(t.Context(), args, nil, &out, &out); code != 0 || !strings.Contains(out.String(), "ABC-123") || strings.Contains(out.String(), "planted") {
		t.Fatalf("status %d\n%s", code, out.String())
	}
	file := filepath.Join(state, "credential")
	cred, err := credential.Load(file)
	if err != nil || cred.APIKey != "mus_planted" || cred.URL != c.URL || cred.CA != c.ca || cred.ServerUUID != machine {
		t.Errorf("stored %+v, %v", cred, err)
	}
	st, _ := os.Stat(file)
	_, err = os.Lstat(filepath.Join(state, "approval-code"))
	if st.Mode().Perm() != 0o600 || !os.IsNotExist(err) {
		t.Errorf("%v has mode %v; the code must be gone: %v", file, st.Mode(), err)
	}
	out.Reset()
	if code := runCommand(t.Context(), args, nil, &out, &out); code != exitFailed || !strings.Contains(out.String(), "already has a credential") {
		t.Errorf("a second time: %d %s", code, out.String())
	}
}

func TestRegisterVerifiesFingerprint(t *testing.T) {
	c := newControlPlane(t)
	var out bytes.Buffer
	args := []string{"register", "--url", c.URL, "--ca-fingerprint", strings.Repeat("00", 32), "--state", t.TempDir(), "--uuid", machine}
	if code := runCommand(t.Context(), args, nil, &out, &out); code != exitFailed || len(c.requests) > 0 {
		t.Errorf("status %d; an untrusted server received %q", code, c.requests)
	}
	c.reply["/v1/version"] = api.Version{CA: "none"}
	args[4] = c.fingerprint()
	out.Reset()
	if code := runCommand(t.Context(), args, nil, &out, &out); code != exitFailed || !strings.Contains(out.String(), "has no CA with the fingerprint") {
		t.Errorf("status %d: %s", code, out.String())
	}
}

func TestRegisterIsRefused(t *testing.T) {
	c := newControlPlane(t)
	c.reply["/v1/agent/register"] = api.Problemf(api.CodeConflict, "machine %s is approved", machine)
	var out bytes.Buffer
	args := []string{"register", "--url", c.URL, "--ca-fingerprint", c.fingerprint(), "--state", t.TempDir(), "--uuid", machine}
	if code := runCommand(t.Context(), args, nil, &out, &out); code != exitFailed || !strings.Contains(out.String(), "is approved") {
		t.Errorf("status %d: %s", code, out.String())
	}
}

// A cancelOnOutput is a writer that cancels a run once its output contains word.
type cancelOnOutput struct {
	bytes.Buffer
	word string
	end  context.CancelFunc
}

func (u *cancelOnOutput) Write(p []byte) (int, error) {
	if u.Buffer.Write(p); strings.Contains(u.String(), u.word) {
		u.end()
	}
	return len(p), nil
}
