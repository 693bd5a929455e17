package cli

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"encoding/pem"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/testbed"
)

// TestDoctorHowTo runs the page's commands. Numbers, versions, paths and column widths may differ.
func TestDoctorHowTo(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../docs/how-to/diagnose-the-control-plane.md")
	if err != nil {
		t.Fatal(err)
	}
	f := newTestFleet(t, 0)
	f.eventually("doctor", `ok +booters +1 running`)
	local := strings.NewReplacer("muster.example.net:8443", hostOf(f.dev.URL()), "case-1234", filepath.Join(f.dir, "case"), "1.0.0", api.Build)
	varying := regexp.MustCompile(`\w+ +disk-space .*(\n +next: .*)?|[\d.]+`) // the test's disk may be small
	normalize := func(s string) string { return strings.Join(strings.Fields(varying.ReplaceAllString(s, "~")), " ") }
	blocks := testbed.Page{Text: string(text)}.Blocks("console")
	for i, wantCode := range []int{exitOK, exitUnreachable, exitOK} {
		command, want, _ := strings.Cut(strings.TrimPrefix(local.Replace(blocks[i]), "$ muster "), "\n")
		if code, stdout, stderr := f.runCommand("", command); code != wantCode || normalize(stdout+stderr) != normalize(want) {
			t.Errorf("muster %s: exit code %d, output:\n%s%s\nwant:\n%s", command, code, stdout, stderr, want)
		}
	}
	var d api.Diagnosis
	if err := json.Unmarshal([]byte(f.succeed("doctor -o json")), &d); err != nil {
		t.Fatal(err)
	}
	for _, c := range d.Checks {
		if !strings.Contains(string(text), "`"+c.Name+"`") {
			t.Errorf("the page does not describe the check %s", c.Name)
		}
	}
	for name := range readBundle(t, filepath.Join(f.dir, "case.tar.gz")) {
		if name, _, _ = strings.Cut(name, "/"); !strings.Contains(string(text), "`"+name) {
			t.Errorf("the page does not describe %s", name)
		}
	}
}

func TestDoctorExitCodes(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 0)
	f.eventually("doctor", `ok +booters +1 running`)
	keys := map[string]string{}
	for _, scope := range []string{"read_only", "booter"} {
		keys[scope] = f.writeFile(scope, f.succeed("key create --scope "+scope))
	}
	f.succeed("doctor --key-file "+keys["read_only"], `ok +database`)
	f.expect(exitForbidden, "", "doctor --key-file "+keys["booter"], `ok +connection`, `failed +credentials`, "scope read_only")
	f.expect(exitUsage, goodKey[:40]+"\n", "status --key-file -", "not an API key")
	f.expect(exitForbidden, "\ufeff"+goodKey+" \r\n", "doctor --key-file -", `failed +credentials`, "muster login")
	f.expect(exitUsage, "", "doctor --url http://plain", "requires TLS")
	// Failover must not hide an address that is down.
	f.expect(exitFailed, "", "doctor --url https://127.0.0.1:1,"+f.dev.URL(), `failed +connection +127.0.0.1:1: `, `ok +connection`, `ok +database`, "1 check failed",
		"warning: the control plane at https://127.0.0.1:1 failed .*; now using "+f.dev.URL())

	var out strings.Builder
	e := f.newEnv("")
	e.stdout, e.stderr, e.now = &out, &out, func() time.Time { return time.Now().Add(-3 * time.Hour) }
	if code := run(t.Context(), e, []string{"doctor"}); code != exitOK || !regexp.MustCompile(`warning +local-clock .* hours.* behind`).MatchString(out.String()) {
		t.Errorf("with a wrong clock: exit code %d:\n%s", code, &out)
	}
}

// The connection check must use the CA that the CLI has learned, like every other command.
func TestDoctorTrustsTheLearnedCA(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 0)
	f.dial = dial // a reused client would not read the saved CA
	configured, err := os.ReadFile(f.vars["MUSTER_CA"])
	if err != nil {
		t.Fatal(err)
	}
	f.succeed("ca rotate")
	f.succeed("ca retire --force --yes")
	f.succeed("ca show")

	e := f.newEnv("")
	e.stdout, e.stderr = io.Discard, io.Discard
	dialed := 0
	e.dial = func(conn connection) (fleet, error) {
		// The server would also answer a client that has only the retired CA, so look at the trust.
		if dialed++; len(conn.trust().Learned) == 0 || bytes.Contains(conn.trust().Learned, configured) {
			t.Errorf("connection %d trusts the retired CA", dialed)
		}
		return f.dial(conn)
	}
	f.eventually("doctor", `ok +booters +1 running`)
	if code := run(t.Context(), e, []string{"doctor"}); code != exitOK || dialed < 2 {
		t.Errorf("exit code %d after %d connections", code, dialed)
	}
}

// A fleetWithReplicas lists other replicas than it has.
type fleetWithReplicas struct {
	fleet
	replicas []api.Replica
}

func (f fleetWithReplicas) Replicas(context.Context) ([]api.Replica, error) { return f.replicas, nil }

func TestDoctorWarnsOfStoppedReplica(t *testing.T) {
	t.Parallel()
	const down = "https://127.0.0.1:1"
	f := newTestFleet(t, 0)
	f.eventually("doctor", `ok +booters +1 running`)
	for _, c := range []struct {
		statuses []api.ReplicaStatus
		code     int
		want     string
	}{
		{[]api.ReplicaStatus{api.ReplicaStopped}, exitOK, `^warning +connection +127.0.0.1:1: the replica was stopped`},
		{[]api.ReplicaStatus{api.ReplicaSilent}, exitFailed, `^failed +connection`},
		{[]api.ReplicaStatus{api.ReplicaRunning, api.ReplicaStopped}, exitFailed, `^failed +connection`}, // a load balancer
	} {
		var replicas []api.Replica
		for _, status := range c.statuses {
			replicas = append(replicas, api.Replica{URL: down, Status: status})
		}
		var stdout, stderr strings.Builder
		e := f.newEnv("")
		e.stdout, e.stderr = &stdout, &stderr
		e.dial = func(conn connection) (fleet, error) {
			real, err := f.dial(conn)
			return fleetWithReplicas{real, replicas}, err
		}
		if code := run(t.Context(), e, []string{"doctor", "--url", down + "," + f.dev.URL()}); code != c.code || !regexp.MustCompile(c.want).MatchString(stdout.String()) {
			t.Errorf("%s: exit code %d:\n%s%s", c.statuses, code, &stdout, &stderr)
		}
	}

	// The CLI has saved an address that is no longer advertised.
	conn := connection{url: f.dev.URL(), addressDir: filepath.Join(f.dir, "config", "addresses")}
	var err error
	if conn.ca, err = os.ReadFile(f.vars["MUSTER_CA"]); err != nil {
		t.Fatal(err)
	}
	saved, _ := json.Marshal(map[string]any{"configured": conn.url, "addresses": []string{conn.url, down}})
	if err := atomicfile.Replace(conn.addressFile(), saved, 0o600); err != nil {
		t.Fatal(err)
	}
	f.dial = dial // a reused client would not read the file
	f.succeed("doctor", `warning +connection +127.0.0.1:1: no replica has this address`)
}

func TestDoctorNamesTheStepThatFails(t *testing.T) {
	t.Parallel()
	start := func(handler http.HandlerFunc) *httptest.Server {
		s := httptest.NewUnstartedServer(handler)
		s.Config.ErrorLog = log.New(io.Discard, "", 0)
		s.StartTLS()
		t.Cleanup(s.Close)
		return s
	}
	website := start(func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "<html>") })
	unready := start(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/readyz" {
			w.WriteHeader(http.StatusServiceUnavailable)
			json.NewEncoder(w).Encode(api.Problemf(api.CodeUnavailable, "the database is unreachable"))
			return
		}
		json.NewEncoder(w).Encode(api.Version{Capability: api.Capability})
	})
	plain := httptest.NewServer(http.NotFoundHandler())
	defer plain.Close()
	// listen returns the URL of a TCP server that calls serve for each connection.
	listen := func(serve func(net.Conn)) string {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { l.Close() })
		go func() {
			for c, err := l.Accept(); err == nil; c, err = l.Accept() {
				go func() { serve(c); c.Close() }()
			}
		}()
		return "https://" + l.Addr().String()
	}
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: website.Certificate().Raw})
	for _, c := range []struct {
		url  string
		ca   []byte
		want string
	}{
		{"https://no-such-.invalid:1", ca, "cannot resolve no-such-.invalid"}, // refused without a DNS query
		{"https://127.0.0.1:1", ca, "connection was refused"},
		{"https://" + hostOf(plain.URL), ca, "does not speak TLS"},
		{listen(func(net.Conn) {}), ca, "established, but failed"},
		{website.URL, nil, "CA is not the trusted one; its chain ends in sha256:"},
		{strings.Replace(website.URL, "127.0.0.1", "localhost", 1), ca, "certificate is only for example.com"},
		{website.URL, ca, "not a muster control plane"},
		{unready.URL, ca, "reachable, but not ready: the database is unreachable"},
	} {
		t.Run(c.want, func(t *testing.T) {
			f, err := dial(connection{url: c.url, ca: c.ca})
			if err != nil {
				t.Fatal(err)
			}
			f.(*client.Client).Pause = func(context.Context, time.Duration) {}
			a := &app{env: env{now: time.Now}}
			if got := a.probeAddress(t.Context(), f, c.url).check; got.Status != api.CheckFailed || !strings.Contains(got.Message, c.want) || got.Next == "" {
				t.Errorf("got %+v", got)
			}
		})
	}

	farFuture := website.Certificate().NotAfter.Add(time.Hour)
	_, err := tls.Dial("tcp", hostOf(website.URL), &tls.Config{RootCAs: website.Client().Transport.(*http.Transport).TLSClientConfig.RootCAs, Time: func() time.Time { return farFuture }})
	if got, _ := explainUnreachable(err, true, farFuture); !strings.Contains(got, "this computer's clock reads "+farFuture.UTC().Format(time.DateTime)) {
		t.Errorf("an expired certificate: %s", got)
	}
	for connected, want := range map[bool]string{true: "does not answer", false: "cannot open a TCP connection"} {
		if got, _ := explainUnreachable(context.DeadlineExceeded, connected, time.Now()); !strings.Contains(got, want) {
			t.Errorf("a timeout: %s, want %s", got, want)
		}
	}
}
