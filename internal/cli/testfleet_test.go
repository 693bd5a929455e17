package cli

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/sim/dev"
)

// A testFleet runs the command line against a real control plane, booter and
// simulated machines in this process.
type testFleet struct {
	t    *testing.T
	dir  string
	dev  *dev.Dev
	vars map[string]string // environment variables
	dial func(connection) (fleet, error)
}

// newTestFleet starts a fleet whose machines, SIM00001 and up, will await setup.
func newTestFleet(t *testing.T, machines int, options ...func(*dev.Config)) *testFleet {
	t.Helper()
	f := &testFleet{t: t, dir: t.TempDir(), dial: reuseClients(t)}
	if err := dbtest.CreateFile(t.Context(), filepath.Join(f.dir, "dev", "control", "muster.db")); err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(context.Background())
	cfg := dev.Config{Machines: machines, Linked: true, API: "127.0.0.1:0", Dir: filepath.Join(f.dir, "dev"), Speed: 20, Budget: &api.Budget{}}
	for _, option := range options {
		option(&cfg)
	}
	var err error
	f.dev, err = dev.Open(ctx, cfg)
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- f.dev.Run(ctx) }()
	t.Cleanup(func() {
		stop()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	f.vars = readEnvFile(t, f.dev.Env())
	return f
}

func (f *testFleet) newEnv(stdin string) env {
	in := strings.NewReader(stdin)
	return env{stdin: in, getenv: func(k string) string { return f.vars[k] }, now: time.Now, dial: f.dial,
		abs: func(p string) string { return p }, configDir: filepath.Join(f.dir, "config"),
		readSecret: func(string) (string, error) { return readLine(in) }}
}

// runCommand runs a command line, which is split at spaces outside double quotes.
func (f *testFleet) runCommand(stdin, command string) (code int, stdout, stderr string) {
	var out, errs bytes.Buffer
	e := f.newEnv(stdin)
	e.stdout, e.stderr = &out, &errs
	args := regexp.MustCompile(`"[^"]*"|\S+`).FindAllString(command, -1)
	for i := range args {
		args[i] = strings.Trim(args[i], `"`)
	}
	code = run(f.t.Context(), e, args)
	return code, out.String(), errs.String()
}

// expect runs a command, checks its exit code and that its output matches every
// pattern, and returns its standard output.
func (f *testFleet) expect(wantCode int, stdin, command string, patterns ...string) string {
	f.t.Helper()
	code, stdout, stderr := f.runCommand(stdin, command)
	if code != wantCode {
		f.t.Fatalf("muster %s: exit code %d, want %d\n%s%s", command, code, wantCode, stdout, stderr)
	}
	for _, p := range patterns {
		if !regexp.MustCompile(p).MatchString(stdout + stderr) {
			f.t.Errorf("muster %s: no match for %q in\n%s%s", command, p, stdout, stderr)
		}
	}
	return stdout
}

// succeed is expect for a command that reads no input and exits with 0.
func (f *testFleet) succeed(command string, patterns ...string) string {
	f.t.Helper()
	return f.expect(exitOK, "", command, patterns...)
}

// eventually repeats a command until it succeeds with output that matches pattern.
func (f *testFleet) eventually(command, pattern string) {
	f.t.Helper()
	f.eventuallyExits(exitOK, command, pattern)
}

// eventuallyExits is eventually for a command with the given exit code.
func (f *testFleet) eventuallyExits(want int, command, pattern string) {
	f.t.Helper()
	for deadline := time.Now().Add(5 * time.Minute); ; time.Sleep(100 * time.Millisecond) {
		code, stdout, stderr := f.runCommand("", command)
		if code == want && regexp.MustCompile(pattern).MatchString(stdout) {
			return
		}
		if time.Now().After(deadline) {
			f.t.Fatalf("muster %s never printed %q:\n%s%s", command, pattern, stdout, stderr)
		}
	}
}

// addNode installs a machine and waits until it is in service.
func (f *testFleet) addNode(serial, hostname string) {
	f.t.Helper()
	f.eventually("registration approve-setup --dry-run "+serial, "dry run")
	f.succeed("registration approve-setup " + serial + " --hostname " + hostname + " --yes --serial " + serial + " --wait --timeout 2m")
	f.eventually("machine ls", hostname+` +`+serial+` +in_service .* connected`)
}

// writeFile creates a file in the test's directory and returns its path.
func (f *testFleet) writeFile(name, content string) string {
	f.t.Helper()
	path := filepath.Join(f.dir, name)
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		f.t.Fatal(err)
	}
	return path
}

// moduleFile writes a module with one file and returns its path.
func (f *testFleet) moduleFile(name, place string) string {
	return f.writeFile(name+".yaml", "module: "+name+"\nplace: {"+place+"}\nresources:\n- file: {path: /etc/"+name+", content: hello}\n")
}

// wrapClient passes every client through wrap, to observe or alter its calls.
func (f *testFleet) wrapClient(wrap func(fleet) fleet) {
	connect := reuseClients(f.t)
	f.dial = func(c connection) (fleet, error) {
		client, err := connect(c)
		if err != nil {
			return nil, err
		}
		return wrap(client), nil
	}
}

// reuseClients returns a dial function that makes one client for each address, credential
// and CA, because a TLS handshake costs more than most commands.
func reuseClients(t *testing.T) func(connection) (fleet, error) {
	var mu sync.Mutex
	clients := map[[4]string]fleet{}
	return func(c connection) (fleet, error) {
		mu.Lock()
		defer mu.Unlock()
		key := [4]string{c.url, c.token, string(c.ca), c.fingerprint}
		if clients[key] == nil {
			f, err := dial(c)
			if err != nil {
				return nil, err
			}
			t.Cleanup(f.(*client.Client).Close)
			clients[key] = f
		}
		return clients[key], nil
	}
}
