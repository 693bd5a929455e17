// Package clitest runs commands in tests against a real control plane, a booter and simulated machines,
// all in the test's process.
package clitest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/cli"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/control/auth"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/sim"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/nodetest"
)

// UnknownKey has the form of an operator's token, but no control plane knows it.
const UnknownKey = "musop_AAAAAAAAAAAA_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"

// Wait is appended to a command line to make the command wait for its change. The timeout equals
// testbed.Patience.
const Wait = " --wait --timeout 5m"

// Main runs the tests of a package that starts fleets. Call it from TestMain.
func Main(m *testing.M) {
	if filepath.Base(os.Args[0]) == "muster" {
		// A script has started this test binary through the link that Fleet.Shell creates, so act as the CLI.
		cli.Main()
	}
	testbed.Tune()
	testbed.UseMemoryTempDir()
	auth.UseMinimumPasswordCost()
	cmdutil.CompletionTimeout = testbed.Patience
	os.Exit(m.Run())
}

// A Fleet runs the command line against a real control plane, booter and
// simulated machines in this process.
type Fleet struct {
	T    testing.TB
	Dir  string
	Dev  *dev.Dev
	Vars map[string]string // environment variables
	Dial func(cmdutil.Connection) (cmdutil.Fleet, error)
	Now  func() time.Time // the commands' clock; nil means time.Now

	adminKey string
}

// Start starts a fleet of simulated machines with the serial numbers SIM00001 and up. The machines boot
// in the background, and then wait for their setup to be approved.
func Start(t testing.TB, machines int, options ...func(*dev.Config)) *Fleet {
	t.Helper()
	f := &Fleet{T: t, Dir: t.TempDir(), Dial: ReuseClients(t)}
	if err := dbtest.CreateFile(t.Context(), filepath.Join(f.Dir, "dev", "control", "muster.db")); err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(context.Background())
	cfg := dev.Config{
		Machines: machines,
		Linked:   true,
		API:      "127.0.0.1:0",
		Dir:      filepath.Join(f.Dir, "dev"),
		Speed:    20,
		Budget:   &api.Budget{},
	}
	for _, option := range options {
		option(&cfg)
	}
	var err error
	f.Dev, err = dev.Open(ctx, cfg)
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- f.Dev.Run(ctx) }()
	t.Cleanup(func() {
		stop()
		if err := <-done; err != nil {
			t.Error(err)
		}
		// Free the fleet's memory now. Package testing keeps this closure, and so f, until all tests have ended.
		f.Dev = nil
	})
	f.Vars = ReadEnvFile(t, f.Dev.Env())
	f.adminKey = f.Vars["MUSTER_KEY"]
	return f
}

// NewEnv returns the environment for a command whose standard input is the text stdin. The caller must
// set Stdout and Stderr.
func (f *Fleet) NewEnv(stdin string) cmdutil.Env {
	in, now := strings.NewReader(stdin), f.Now
	if now == nil {
		now = time.Now
	}
	return cmdutil.Env{
		Stdin:      in,
		Getenv:     func(k string) string { return f.Vars[k] },
		Now:        now,
		Dial:       f.Dial,
		Abs:        func(p string) string { return p },
		ConfigDir:  filepath.Join(f.Dir, "config"),
		ReadSecret: func(string) (string, error) { return cmdutil.ReadLine(in) },
	}
}

// Run runs a command line, which is split at spaces outside double quotes.
func (f *Fleet) Run(stdin, command string) (code int, stdout, stderr string) {
	var out, errs bytes.Buffer
	e := f.NewEnv(stdin)
	e.Stdout, e.Stderr = &out, &errs
	code = cli.Run(f.T.Context(), e, splitCommand(command))
	return code, out.String(), errs.String()
}

func splitCommand(command string) []string {
	args := regexp.MustCompile(`"[^"]*"|\S+`).FindAllString(command, -1)
	for i := range args {
		args[i] = strings.Trim(args[i], `"`)
	}
	return args
}

// Expect runs a command, checks its exit code and that its output matches every
// pattern, and returns its standard output.
func (f *Fleet) Expect(wantCode int, stdin, command string, patterns ...string) string {
	f.T.Helper()
	code, stdout, stderr := f.Run(stdin, command)
	if code != wantCode {
		f.T.Fatalf("muster %s: exit code %d, want %d\n%s%s", command, code, wantCode, stdout, stderr)
	}
	for _, p := range patterns {
		if !regexp.MustCompile(p).MatchString(stdout + stderr) {
			f.T.Errorf("muster %s: no match for %q in\n%s%s", command, p, stdout, stderr)
		}
	}
	return stdout
}

// Succeed is Expect for a command that reads no input and exits with 0.
func (f *Fleet) Succeed(command string, patterns ...string) string {
	f.T.Helper()
	return f.Expect(cmdutil.ExitOK, "", command, patterns...)
}

// Eventually repeats a command until it succeeds with output that matches pattern.
func (f *Fleet) Eventually(command, pattern string) {
	f.T.Helper()
	f.EventuallyExits(cmdutil.ExitOK, command, pattern)
}

// EventuallyExits is Eventually for a command with the given exit code.
func (f *Fleet) EventuallyExits(want int, command, pattern string) {
	f.T.Helper()
	re := regexp.MustCompile(pattern)
	testbed.WaitForSuccess(f.T, fmt.Sprintf("muster %s to print %q", command, pattern), func() error {
		code, stdout, stderr := f.Run("", command)
		if code != want || !re.MatchString(stdout+stderr) {
			return fmt.Errorf("exit code %d, want %d:\n%s%s", code, want, stdout, stderr)
		}
		return nil
	})
}

// AddNode approves a machine's setup, and waits until the machine is a connected node in service. The
// flags are passed to "muster machine approve".
func (f *Fleet) AddNode(serial, hostname string, flags ...string) {
	f.T.Helper()
	approve := "machine approve " + serial + " " + strings.Join(flags, " ")
	f.Eventually(approve+" --dry-run", "dry run")
	f.Expect(cmdutil.ExitOK, serial+"\n", approve+" --hostname "+hostname+Wait)
	f.WaitForNode(hostname)
	f.Eventually("machine ls", hostname+` +`+serial+` +in_service .* connected`)
}

// WaitForNode waits until a node is in service and its agent has polled for a declaration, which it does
// after sending its profile, software and hardware inventory. Waiting for "machine ls" is not enough: it
// shows a node as connected after the first heartbeat, when commands for that node are still refused.
func (f *Fleet) WaitForNode(hostname string) {
	f.T.Helper()
	isReady := func(m api.MachineView) bool {
		hasPolled := m.AgentVersion != ""
		isServing := m.NodeState == api.NodeInService && m.Connected
		return m.Name == hostname && isServing && hasPolled
	}
	testbed.WaitFor(f.T, hostname+" to be in service, and its agent to poll", func() bool {
		machines, err := f.Dev.Fleet().MachineViews(f.T.Context(), api.MachineViewFilter{Name: hostname})
		if err != nil {
			f.T.Fatal(err)
		}
		return slices.ContainsFunc(machines.Items, isReady)
	})
}

// WaitForSurveyAfterPowerCycle waits until a machine has reported its disks since its last power cycle.
// Waiting for a dry run of the setup to succeed is not enough, because the dry run also accepts a disk
// survey from before the power cut.
func (f *Fleet) WaitForSurveyAfterPowerCycle(serial string) {
	f.T.Helper()
	ctx, fleet := f.T.Context(), f.Dev.Fleet()
	testbed.WaitForSuccess(f.T, "the disk survey of "+serial, func() error {
		machine, err := fleet.MachineView(ctx, serial)
		if err != nil {
			return err
		}
		registration, err := fleet.Registration(ctx, machine.ServerUUID)
		if err != nil {
			return err
		}
		if registration.SurveyedAt == nil {
			return errors.New("its disks have not been surveyed")
		}
		power, err := fleet.MachinePower(ctx, machine.PowerID())
		if err != nil {
			return err
		}
		if cycle := power.Operation; cycle != nil && registration.SurveyedAt.Before(cycle.OffAt) {
			return errors.New("its survey is older than the power cut")
		}
		return nil
	})
}

// WriteFile creates a file in the test's directory and returns its path.
func (f *Fleet) WriteFile(name, content string) string {
	f.T.Helper()
	path := filepath.Join(f.Dir, name)
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		f.T.Fatal(err)
	}
	return path
}

// ModuleFile writes the definition of a module that declares the file /etc/NAME, and returns the
// definition's path. place is the YAML inside the braces of the module's "place" field.
func (f *Fleet) ModuleFile(name, place string) string {
	return f.WriteFile(name+".yaml", "module: "+name+"\nplace: {"+place+"}\nresources:\n- file: {path: /etc/"+name+", content: hello}\n")
}

// WrapClient passes every client through wrap, to observe or alter its calls.
func (f *Fleet) WrapClient(wrap func(cmdutil.Fleet) cmdutil.Fleet) {
	connect := ReuseClients(f.T)
	f.Dial = func(c cmdutil.Connection) (cmdutil.Fleet, error) {
		client, err := connect(c)
		if err != nil {
			return nil, err
		}
		return wrap(client), nil
	}
}

// ReuseClients returns a dial function that makes one client for each address, credential
// and CA, because a TLS handshake costs more than most commands.
func ReuseClients(t testing.TB) func(cmdutil.Connection) (cmdutil.Fleet, error) {
	var mu sync.Mutex
	clients := map[[4]string]cmdutil.Fleet{}
	return func(c cmdutil.Connection) (cmdutil.Fleet, error) {
		mu.Lock()
		defer mu.Unlock()
		key := [4]string{c.URL, c.Token, string(c.CA), c.Fingerprint}
		if clients[key] == nil {
			f, err := cmdutil.Dial(c)
			if err != nil {
				return nil, err
			}
			t.Cleanup(f.(*client.Client).Close)
			clients[key] = f
		}
		return clients[key], nil
	}
}

// AdminPassword returns the password of the operator admin, with a line break.
func (f *Fleet) AdminPassword() string {
	f.T.Helper()
	password, err := os.ReadFile(filepath.Join(f.Dir, "dev", "admin.password"))
	if err != nil {
		f.T.Fatal(err)
	}
	return string(password)
}

// Shell runs a script in the test's directory, with this test binary as "muster", and
// returns all its output.
func (f *Fleet) Shell(script string) string {
	f.T.Helper()
	self, err := os.Executable()
	if err != nil {
		f.T.Fatal(err)
	}
	if err := os.Symlink(self, filepath.Join(f.Dir, "muster")); err != nil && !os.IsExist(err) {
		f.T.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(f.T.Context(), testbed.Patience)
	defer cancel()
	c := exec.CommandContext(ctx, "sh", "-ec", script)
	c.WaitDelay = time.Second
	c.Dir = f.Dir
	c.Env = []string{"PATH=" + f.Dir + ":" + os.Getenv("PATH"), "HOME=" + f.Dir, "LC_ALL=C.UTF-8"}
	for name, value := range f.Vars {
		c.Env = append(c.Env, name+"="+value)
	}
	out, err := c.CombinedOutput()
	if err != nil {
		f.T.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

// LatestRollout returns the rollout that started last.
func (f *Fleet) LatestRollout() api.Rollout {
	f.T.Helper()
	var all []api.Rollout
	if err := json.Unmarshal([]byte(f.Succeed("rollout ls --all -o json")), &all); err != nil {
		f.T.Fatalf("rollouts: %v", err)
	}
	if len(all) == 0 {
		f.T.Fatal("no rollout has started")
	}
	return all[0]
}

// StartNodes starts a fleet whose nodes, web1 and up, are in service.
func StartNodes(t *testing.T, nodes int, options ...func(*dev.Config)) *Fleet {
	t.Helper()
	f := Start(t, nodes, options...)
	for n := 1; n <= nodes; n++ {
		f.AddNode(fmt.Sprintf("SIM%05d", n), fmt.Sprint("web", n))
	}
	return f
}

// ReadEnvFile parses the export statements of the environment file that "muster dev" writes. It fails
// the test unless the file is private and exports exactly three variables.
func ReadEnvFile(t testing.TB, file string) map[string]string {
	t.Helper()
	b, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	vars := map[string]string{}
	for _, m := range regexp.MustCompile(`(?m)^export (\w+)='([^']*)'$`).FindAllStringSubmatch(string(b), -1) {
		vars[m[1]] = m[2]
	}
	info, err := os.Stat(file)
	if err != nil {
		t.Fatal(err)
	}
	if info.Mode().Perm() != 0o600 || len(vars) != 3 {
		t.Fatalf("%s: %v, %d variables", file, info.Mode(), len(vars))
	}
	return vars
}

// WaitForMetrics scrapes the control plane's metrics until they contain the given lines. Under load, a
// single scrape may reach its time limit, and then omits the metrics that come from the database.
func (f *Fleet) WaitForMetrics(lines ...string) {
	f.T.Helper()
	c := f.Client()
	testbed.WaitForSuccess(f.T, "the metrics", func() error {
		scrape, err := c.Metrics(f.T.Context())
		if err != nil {
			return err
		}
		for _, line := range lines {
			if !strings.Contains(string(scrape), "\n"+line+"\n") {
				return fmt.Errorf("no line %s in\n%s", line, scrape)
			}
		}
		return nil
	})
}

// EnrollWithToken does what "muster-host enroll" does, and returns the node's ID.
func EnrollWithToken(ctx context.Context, c *client.Client, m *sim.Machine, hostname, token string) (string, error) {
	if err := m.PowerOn(); err != nil {
		return "", err
	}
	r, err := nodetest.Enroll(ctx, c, token, api.EnrollRequest{ServerUUID: m.UUID, Hostname: hostname, Sysinfo: m.Sysinfo(api.Build)})
	return r.NodeID, err
}

// Client returns a client of the control plane that is logged in as its admin.
func (f *Fleet) Client() *client.Client { return f.ClientWith(f.adminKey) }

// ClientWith returns a client of the control plane that authenticates with key. If key is empty, the
// client is anonymous.
func (f *Fleet) ClientWith(key string) *client.Client {
	f.T.Helper()
	c, err := client.New(f.Dev.URL(), key, client.Trust{CA: []byte(ReadText(f.T, filepath.Join(f.Dir, "dev", "ca.pem")))})
	if err != nil {
		f.T.Fatal(err)
	}
	f.T.Cleanup(c.Close)
	return c
}
