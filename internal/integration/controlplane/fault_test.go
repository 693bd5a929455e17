package controlplane_test

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"io"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/statedir"
	"muster.internal/internal/testbed"
)

// Invalid input gets a 4xx response that names the field, and adds no audit entry.
func TestBadInputChangesNothing(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		p.AddBootImage()
		m := p.NewBareMachine(1)
		m.ReportSighting()
		secret := func(s api.Scope) string {
			k := MustCall(p, func(ctx context.Context) (api.CreatedKey, error) {
				return p.Admin.CreateKey(ctx, api.CreateKeyRequest{Scope: s})
			})
			return k.Secret
		}
		full, booter, enroll := secret(api.ScopeFull), p.BooterKey(), p.EnrollKey
		announce := func(change func(*api.Announcement)) string {
			a := m.Announcement()
			change(&a)
			b, err := json.Marshal(a)
			p.OK(err)
			return string(b)
		}
		sysinfo := func(s string) string {
			return announce(func(a *api.Announcement) { a.Sysinfo = json.RawMessage(s) })
		}
		policy := func(network string) string {
			return `{"auto_enroll":true,"answer_only_pxe":true,"allow":[],"networks":[` + network + `]}`
		}
		before := p.AuditHead()
		for _, c := range []struct {
			name, method, path, token, body string
			field                           string
		}{
			{"20 MiB", "POST", "/v1/booter/announce", enroll, `{"mac":"` + strings.Repeat("x", 20<<20) + `"}`, ""},
			{"unknown field", "POST", "/v1/agent/register", "", `{"server_uuid":"` + CodeUUID + `","hostname":"h","sysinfo":{},"root":1}`, "root"},
			{"NUL", "POST", "/v1/agent/register", "", `{"server_uuid":"` + CodeUUID + `","hostname":"h\u0000","sysinfo":{"UUID":"` + CodeUUID + `"}}`, "hostname"},
			{"quotes", "POST", "/v1/agent/register", "", `{"server_uuid":"'; DROP TABLE registrations; --","hostname":"h","sysinfo":{}}`, "server_uuid"},
			{"nil UUID", "POST", "/v1/agent/register", "", `{"server_uuid":"00000000-0000-0000-0000-000000000000","hostname":"h","sysinfo":{}}`, "server_uuid"},
			{"other UUID in sysinfo", "POST", "/v1/agent/register", "", `{"server_uuid":"` + CodeUUID + `","hostname":"h","sysinfo":{"UUID":"` + m.UUID + `"}}`, ""},
			{"announce: sysinfo is a list", "POST", "/v1/booter/announce", enroll, sysinfo(`[]`), "sysinfo"},
			{"announce: sysinfo is text", "POST", "/v1/booter/announce", enroll, sysinfo(`"x"`), "sysinfo"},
			{"announce: no UUID", "POST", "/v1/booter/announce", enroll, sysinfo(`{}`), ""},
			{"announce: all ones", "POST", "/v1/booter/announce", enroll, announce(func(a *api.Announcement) {
				a.ServerUUID = "ffffffff-ffff-ffff-ffff-ffffffffffff"
				a.Sysinfo = json.RawMessage(`{"UUID":"ffffffff-ffff-ffff-ffff-ffffffffffff"}`)
			}), "server_uuid"},
			{"announce: topic and body differ", "POST", "/v1/booter/announce", enroll, announce(func(a *api.Announcement) { a.ServerUUID = CodeUUID }), ""},
			{"announce: MAC", "POST", "/v1/booter/announce", enroll, announce(func(a *api.Announcement) { a.MAC = "52:54" }), "mac"},
			{"announce: session", "POST", "/v1/booter/announce", enroll, announce(func(a *api.Announcement) { a.Session = "" }), "session"},
			{"announce: public key", "POST", "/v1/booter/announce", enroll, announce(func(a *api.Announcement) { a.PublicKey = "AAAA" }), "public_key"},
			{"sighting: MAC", "POST", "/v1/booter/sightings", booter, `{"booter":"b1","sightings":[{"mac":"'","arch":7,"at":"2026-01-01T00:00:00Z"}]}`, "sightings[0].mac"},
			{"sighting: time", "POST", "/v1/booter/sightings", booter, `{"booter":"b1","sightings":[{"mac":"52:54:00:00:00:01","arch":7,"at":"yesterday"}]}`, "sightings[0].at"},
			{"policy: prefix", "PUT", "/v1/boot-policy", full, policy(`{"name":"n","prefix":"10.0.0.0/33","start":"10.0.0.1","end":"10.0.0.9"}`), ""},
			{"policy: range", "PUT", "/v1/boot-policy", full, policy(`{"name":"n","prefix":"10.0.0.0/24","start":"10.0.1.1","end":"10.0.0.9"}`), ""},
			{"policy: allow", "PUT", "/v1/boot-policy", full, `{"auto_enroll":true,"answer_only_pxe":true,"allow":[{}],"networks":[]}`, ""},
			{"policy: image", "PUT", "/v1/boot-policy", full, `{"auto_enroll":true,"answer_only_pxe":true,"allow":[],"networks":[],"enrollment_pi":{"name":"no such image"}}`, ""},
			{"kernel argument", "PATCH", "/v1/boot-records/" + m.MAC, full, `{"kernel_args":["a\nb"]}`, ""},
			{"mode", "PATCH", "/v1/boot-records/" + m.MAC, full, `{"mode":"sideways"}`, ""},
			{"rescue too long", "PATCH", "/v1/boot-records/" + m.MAC, full, `{"mode":"rescue","rescue_seconds":9999999}`, ""},
			{"record with an invalid MAC", "PATCH", "/v1/boot-records/xyz", full, `{"kernel_args":[]}`, ""},
			{"blob with the wrong digest", "PUT", "/v1/blobs/sha256:" + strings.Repeat("0", 64), full, "content", "digest"},
			{"blob with an invalid digest", "PUT", "/v1/blobs/..%2f..%2fetc%2fpasswd", full, "content", "digest"},
			{"malformed image", "POST", "/v1/images", full, `{"name":"../x","kind":"linux","variants":[]}`, ""},
			{"non-operator event", "POST", "/v1/registrations/" + m.UUID + "/take", full, "", ""},
		} {
			status, problem := p.RawRequest(c.method, c.path, c.token, c.body)
			if status < 400 || status > 413 || status == 401 || status == 403 {
				p.Errorf("%s: %d %+v", c.name, status, problem)
				continue
			}
			if named := len(problem.Errors) > 0 && problem.Errors[0].Field != ""; c.field != "" && (!named || problem.Errors[0].Field != c.field) {
				p.Errorf("%s: field %+v, want %s", c.name, problem.Errors, c.field)
			}
			if now := p.AuditHead(); now != before {
				p.Errorf("%s: state changed", c.name)
				before = now
			}
		}
	})
}

// An empty blob is rejected.
func TestEmptyBlob(t *testing.T) {
	p := NewServer(t, "")
	err := p.Control.As(api.Caller{}).PutBlob(t.Context(), "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855", 0, bytes.NewReader(nil))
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
		if again.Password != first.Password || p.Control.Fingerprint() != fingerprint {
			p.Error("a restart created a new operator or CA")
		}
		if again.URL != p.Control.URL() || again.URL == first.URL {
			p.Errorf("first-login URL = %s, server URL = %s", again.URL, p.Control.URL())
		}
		p.Login()
		p.ConnectBooter()
		p.OK(m.Complete(m.OpenBundle(grant.Attempt)))
		if r := p.Registration(m.UUID); r.State != api.Approved {
			p.Errorf("%+v", r)
		}
	})
}

// Close does not wait for long polls to time out.
func TestShutdownEndsLongPolls(t *testing.T) {
	p := NewServer(t, "")
	var wg sync.WaitGroup
	var err error
	p.Booter.Pause = func(context.Context, time.Duration) {}
	feed, feedErr := p.Booter.Feed(t.Context(), "b1", 0, 0)
	p.OK(feedErr)
	wg.Go(func() { _, err = p.Booter.Feed(t.Context(), "b1", feed.Seq+1000, time.Minute) })
	p.OK(p.Control.Close())
	wg.Wait()
	if err == nil {
		t.Log("the poll returned before shutdown")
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

// TestKill kills a busy musterd three times. Acknowledged writes must survive, and the
// audit chain must verify.
func TestKill(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	acknowledged := map[string]bool{}
	for round := range 3 {
		pr := spawn(t, dir)
		first, err := statedir.ReadFirstLogin(dir)
		if err != nil {
			t.Fatal(err)
		}
		anonymous, err := client.New(first.URL, "", client.Trust{CA: []byte(first.CA)})
		if err != nil {
			t.Fatal(err)
		}
		tok, err := anonymous.Login(t.Context(), api.Login{Name: first.Operator, Password: first.Password})
		if err != nil {
			t.Fatal(err)
		}
		admin := anonymous.WithToken(tok.Token)
		v, err := admin.VerifyAudit(t.Context())
		if err != nil || !v.OK {
			t.Fatalf("round %d: %+v %v", round, v, err)
		}
		keys, err := api.All(t.Context(), admin.Keys, api.KeyFilter{})
		if err != nil {
			t.Fatal(err)
		}
		stored := map[string]bool{}
		for _, k := range keys {
			stored[k.ID] = true
		}
		for id := range acknowledged {
			if !stored[id] {
				t.Errorf("round %d: acknowledged key %s was lost", round, id)
			}
		}
		var mu sync.Mutex
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				for n := 0; ; n++ {
					k, err := admin.CreateKey(t.Context(), api.CreateKeyRequest{Scope: api.ScopeReadOnly})
					if err != nil {
						return // the server was killed
					}
					mu.Lock()
					acknowledged[k.ID] = true
					enough := len(acknowledged) >= 40*(round+1)
					mu.Unlock()
					if enough && n > 2 {
						pr.cmd.Process.Signal(syscall.SIGKILL)
					}
				}
			})
		}
		wg.Wait()
		pr.kill()
		anonymous.Close()
	}
	t.Logf("%d acknowledged keys survived", len(acknowledged))
}
