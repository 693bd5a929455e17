package controlplane_test

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/image"
	"muster.internal/internal/statedir"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/expect"
)

// Invalid input gets a 4xx response that names the field, and adds no audit entry.
func TestBadInputChangesNothing(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		m := p.NewBareMachine(1)
		m.ReportSighting()
		full, booter, enroll := p.NewKeySecret(api.ScopeFull), p.BooterKey(), p.EnrollKey
		type request struct{ method, path, token, body string }
		register := func(body string) request { return request{"POST", "/v1/agent/register", "", body} }
		registerAs := func(uuid, hostname, sysinfo string) request {
			return register(fmt.Sprintf(`{"server_uuid":"%s","hostname":"%s","sysinfo":%s}`, uuid, hostname, sysinfo))
		}
		sysinfoOf := func(uuid string) string { return `{"UUID":"` + uuid + `"}` }
		announce := func(change func(*api.Announcement)) request {
			a := m.Announcement()
			change(&a)
			return request{"POST", "/v1/booter/announce", enroll, ToJSON(p, a)}
		}
		announceSysinfo := func(sysinfo string) request {
			return announce(func(a *api.Announcement) { a.Sysinfo = json.RawMessage(sysinfo) })
		}
		sighting := func(mac, at string) request {
			return request{"POST", "/v1/booter/sightings", booter, fmt.Sprintf(`{"booter":"b1","sightings":[{"mac":%q,"arch":7,"at":%q}]}`, mac, at)}
		}
		policy := func(fields string) request {
			return request{"PUT", "/v1/boot-policy", full, `{"auto_enroll":true,"answer_only_pxe":true,` + fields + `}`}
		}
		bootRecord := func(mac, body string) request { return request{"PATCH", "/v1/boot-records/" + mac, full, body} }
		blob := func(digest string) request { return request{"PUT", "/v1/blobs/" + digest, full, "content"} }

		before := p.AuditHead()
		for _, c := range []struct {
			name string
			request
			wantField string // empty if any field, or none, may be named
		}{
			{"20 MiB", request{"POST", "/v1/booter/announce", enroll, `{"mac":"` + strings.Repeat("x", 20<<20) + `"}`}, ""},
			{"unknown field", register(`{"server_uuid":"` + CodeUUID + `","hostname":"h","sysinfo":{},"root":1}`), "root"},
			{"NUL", registerAs(CodeUUID, `h\u0000`, sysinfoOf(CodeUUID)), "hostname"},
			{"quotes", registerAs("'; DROP TABLE registrations; --", "h", "{}"), "server_uuid"},
			{"nil UUID", registerAs("00000000-0000-0000-0000-000000000000", "h", "{}"), "server_uuid"},
			{"other UUID in sysinfo", registerAs(CodeUUID, "h", sysinfoOf(m.UUID)), ""},
			{"announce: sysinfo is a list", announceSysinfo(`[]`), "sysinfo"},
			{"announce: sysinfo is text", announceSysinfo(`"x"`), "sysinfo"},
			{"announce: no UUID", announceSysinfo(`{}`), ""},
			{"announce: all ones", announce(func(a *api.Announcement) {
				a.ServerUUID = "ffffffff-ffff-ffff-ffff-ffffffffffff"
				a.Sysinfo = json.RawMessage(sysinfoOf(a.ServerUUID))
			}), "server_uuid"},
			{"announce: topic and body differ", announce(func(a *api.Announcement) { a.ServerUUID = CodeUUID }), ""},
			{"announce: MAC", announce(func(a *api.Announcement) { a.MAC = "52:54" }), "mac"},
			{"announce: session", announce(func(a *api.Announcement) { a.Session = "" }), "session"},
			{"announce: public key", announce(func(a *api.Announcement) { a.PublicKey = "AAAA" }), "public_key"},
			{"sighting: MAC", sighting("'", "2026-01-01T00:00:00Z"), "sightings[0].mac"},
			{"sighting: time", sighting("52:54:00:00:00:01", "yesterday"), "sightings[0].at"},
			{"policy: prefix", policy(`"allow":[],"networks":[{"name":"n","prefix":"10.0.0.0/33","start":"10.0.0.1","end":"10.0.0.9"}]`), ""},
			{"policy: range", policy(`"allow":[],"networks":[{"name":"n","prefix":"10.0.0.0/24","start":"10.0.1.1","end":"10.0.0.9"}]`), ""},
			{"policy: allow", policy(`"allow":[{}],"networks":[]`), ""},
			{"policy: image", policy(`"allow":[],"networks":[],"enrollment_pi":{"name":"no such image"}`), ""},
			{"kernel argument", bootRecord(m.MAC, `{"kernel_args":["a\nb"]}`), ""},
			{"mode", bootRecord(m.MAC, `{"mode":"sideways"}`), ""},
			{"rescue too long", bootRecord(m.MAC, `{"mode":"rescue","rescue_seconds":9999999}`), ""},
			{"record with an invalid MAC", bootRecord("xyz", `{"kernel_args":[]}`), ""},
			{"blob with the wrong digest", blob("sha256:" + strings.Repeat("0", 64)), "digest"},
			{"blob with an invalid digest", blob("..%2f..%2fetc%2fpasswd"), "digest"},
			{"malformed image", request{"POST", "/v1/images", full, `{"name":"../x","kind":"linux","variants":[]}`}, ""},
			{"non-operator event", request{"POST", "/v1/registrations/" + m.UUID + "/take", full, ""}, ""},
		} {
			status, problem := p.RawRequest(c.method, c.path, c.token, c.body)
			isRefused := status >= http.StatusBadRequest && status <= http.StatusRequestEntityTooLarge
			lacksAccess := status == http.StatusUnauthorized || status == http.StatusForbidden
			if !isRefused || lacksAccess {
				p.Errorf("%s: got status %d (%s), want a refusal of the input", c.name, status, problem.Detail)
				continue
			}
			if c.wantField != "" && (len(problem.Errors) == 0 || problem.Errors[0].Field != c.wantField) {
				p.Errorf("%s: got the errors %+v, want the first to name the field %s", c.name, problem.Errors, c.wantField)
			}
			after := p.AuditHead()
			expect.Equal(p, c.name+": the head of the audit log", after, before)
			before = after
		}
	})
}

func TestEmptyBlobIsRejected(t *testing.T) {
	p := NewServer(t, "")
	err := p.Control.As(api.Caller{}).PutBlob(t.Context(), image.DigestOf(nil), 0, bytes.NewReader(nil))
	p.WantProblem(err, api.CodeInvalid)
}

// State survives a restart, and the first-login file gets the new URL.
func TestRestart(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		m := p.NewBareMachine(1)
		grant := m.StartSetup()
		fingerprint := p.Control.Fingerprint()
		p.OK(p.Control.Close())
		first, err := statedir.ReadFirstLogin(p.Dir)
		p.OK(err)
		p.Start()
		again, err := statedir.ReadFirstLogin(p.Dir)
		p.OK(err)
		expect.Equal(p, "the first operator's password", again.Password, first.Password)
		expect.Equal(p, "the CA's fingerprint", p.Control.Fingerprint(), fingerprint)
		expect.Equal(p, "the URL in the first-login file", again.URL, p.Control.URL())
		if again.URL == first.URL {
			p.Errorf("the restart kept the URL %s, so the test is ineffective", first.URL)
		}

		// The setup that began before the restart can finish.
		p.Login()
		p.ConnectBooter()
		p.OK(m.Complete(m.OpenBundle(grant.Attempt)))
		expect.Equal(p, "the machine's state", p.Registration(m.UUID).State, api.Approved)
	})
}

// Close does not wait for long polls to time out.
func TestShutdownEndsLongPolls(t *testing.T) {
	p := NewServer(t, "")
	p.Booter.Pause = func(context.Context, time.Duration) {} // retries without waiting
	feed, err := p.Booter.Feed(t.Context(), "b1", 0, 0)
	expect.NoError(t, "Feed", err)

	const pollTimeout = time.Minute
	began := time.Now()
	var poll sync.WaitGroup
	sent, markSent := context.WithCancel(t.Context())
	traced := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{WroteRequest: func(httptrace.WroteRequestInfo) { markSent() }})
	poll.Go(func() { _, _ = p.Booter.Feed(traced, "b1", feed.Seq+1000, pollTimeout) }) // it may end with or without an error
	testbed.WaitFor(t, "the poll to be sent", func() bool { return sent.Err() != nil })
	// The server reads a connection's requests in order, so it has the poll once it has answered a later request.
	_, err = p.Booter.Version(t.Context())
	expect.NoError(t, "Version", err)

	expect.NoError(t, "Close", p.Control.Close())
	poll.Wait()
	if took := time.Since(began); took >= pollTimeout {
		t.Errorf("the shutdown took %v, want less than the poll's timeout of %v", took, pollTimeout)
	}
}

// A process is a musterd that can be killed.
type process struct {
	cmd *exec.Cmd
	url string
}

func spawn(t *testing.T, dir string, environ ...string) *process {
	t.Helper()
	pr := &process{cmd: exec.Command(os.Args[0])}
	pr.cmd.Env = append(os.Environ(), "MUSTERD_TEST_DIR="+dir, "MUSTERD_TEST_LISTEN="+testbed.Address())
	pr.cmd.Env = append(pr.cmd.Env, environ...)
	out, err := pr.cmd.StderrPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := pr.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = pr.cmd.Process.Kill(); _ = pr.cmd.Wait() })
	lines := bufio.NewScanner(out)
	for pr.url == "" && lines.Scan() {
		if m := regexp.MustCompile(`msg=serving .*url=(\S+)`).FindStringSubmatch(lines.Text()); m != nil {
			pr.url = m[1]
		}
	}
	if pr.url == "" {
		t.Fatal("musterd did not start")
	}
	go func() { // drain the pipe so that the child does not block
		_, _ = io.Copy(io.Discard, out)
	}()
	return pr
}

func (pr *process) kill() {
	_ = pr.cmd.Process.Signal(syscall.SIGKILL)
	_ = pr.cmd.Wait()
}

// logInToProcess returns a client of the first operator of the musterd that serves dir.
func logInToProcess(t *testing.T, dir string) *client.Client {
	t.Helper()
	first, err := statedir.ReadFirstLogin(dir)
	expect.NoError(t, "ReadFirstLogin", err)
	anonymous, err := client.New(first.URL, "", client.Trust{CA: []byte(first.CA)})
	expect.NoError(t, "client.New", err)
	t.Cleanup(anonymous.Close)
	session, err := anonymous.Login(t.Context(), api.Login{Name: first.Operator, Password: first.Password})
	expect.NoError(t, "Login", err)
	return anonymous.WithToken(session.Token)
}

// createKeysAndKill creates keys from several goroutines, and kills musterd in the middle of that. It returns the
// IDs of the keys that musterd acknowledged.
func createKeysAndKill(ctx context.Context, musterd *process, admin *client.Client) (ids []string) {
	const keysBeforeKill = 40
	var mu sync.Mutex
	var writers sync.WaitGroup
	for range 4 {
		writers.Go(func() {
			for {
				key, err := admin.CreateKey(ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})
				if err != nil {
					return // the server was killed
				}
				mu.Lock()
				ids = append(ids, key.ID)
				if len(ids) == keysBeforeKill {
					_ = musterd.cmd.Process.Kill()
				}
				mu.Unlock()
			}
		})
	}
	writers.Wait()
	musterd.kill()
	return ids
}

// TestKill kills a busy musterd three times. After each kill, the acknowledged writes must
// have survived, and the audit chain must verify.
func TestKill(t *testing.T) {
	t.Parallel()
	const totalKills = 3
	dir := t.TempDir()
	var acknowledged []string
	startAndCheck := func(kills int) (*process, *client.Client) {
		musterd := spawn(t, dir)
		admin := logInToProcess(t, dir)
		mustVerifyAuditLog(t, admin)
		stored, err := api.All(t.Context(), admin.Keys, api.KeyFilter{})
		expect.NoError(t, "Keys", err)
		for _, id := range acknowledged {
			if !slices.ContainsFunc(stored, func(k api.APIKey) bool { return k.ID == id }) {
				t.Errorf("after %d kills, the acknowledged key %s is lost", kills, id)
			}
		}
		return musterd, admin
	}

	for kills := range totalKills {
		musterd, admin := startAndCheck(kills)
		acknowledged = append(acknowledged, createKeysAndKill(t.Context(), musterd, admin)...)
	}
	startAndCheck(totalKills)
	t.Logf("%d keys were acknowledged", len(acknowledged))
}
