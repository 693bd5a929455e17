package cli_test

import (
	"bytes"
	"context"
	"encoding/pem"
	"errors"
	"flag"
	"fmt"
	"net/http/httptest"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/cli"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/control/httpapi"
)

var update = flag.Bool("update", false, "rewrite golden files")

// TestScripts runs the scripts in testdata/script against a fake fleet at a fixed time,
// both in-process and through the real client and HTTP API.
//
// In addition to testscript's commands, scripts can use "muster ..." (which can be
// negated), "code N" to check its exit code, "type TEXT" to queue a line for its
// standard input, and "fleet OPTION [VALUE]" to configure the fake fleet.
func TestScripts(t *testing.T) {
	t.Parallel()
	t.Run("in-process", func(t *testing.T) {
		runScripts(t, *update, func(_ *testscript.Env, m *fakeFleet, c cmdutil.Connection) (cmdutil.Fleet, error) { return m.dial(c) })
	})
	t.Run("http", func(t *testing.T) {
		runScripts(t, false, func(e *testscript.Env, m *fakeFleet, c cmdutil.Connection) (cmdutil.Fleet, error) {
			if c.URL != testURL { // Nothing listens at any other URL.
				unreachableClient, err := client.New("https://127.0.0.1:1", c.Token, client.Trust{})
				if err == nil {
					unreachableClient.Pause = func(context.Context, time.Duration) {}
				}
				return unreachableClient, err
			}
			if e.Values["client"] == nil {
				srv := httptest.NewTLSServer(httpapi.New(httpBackend{m}, httpapi.Options{}))
				e.Defer(srv.Close)
				ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: srv.Certificate().Raw})
				anonymous, err := client.New(srv.URL, "", client.Trust{CA: ca})
				if err != nil {
					return nil, err
				}
				e.Values["client"] = anonymous
			}
			return e.Values["client"].(*client.Client).WithToken(c.Token), nil
		})
	})
}

const testURL = "https://muster.test:8443"

type scriptRunner struct {
	fleet *fakeFleet
	dial  func(cmdutil.Connection) (cmdutil.Fleet, error)
	code  int
	typed string
}

func runScripts(t *testing.T, update bool, dial func(*testscript.Env, *fakeFleet, cmdutil.Connection) (cmdutil.Fleet, error)) {
	of := func(ts *testscript.TestScript) *scriptRunner { return ts.Value("runner").(*scriptRunner) }
	testscript.Run(t, testscript.Params{
		Dir:           "testdata/script",
		UpdateScripts: update,
		Setup: func(e *testscript.Env) error {
			m := newFakeFleet()
			e.Values["runner"] = &scriptRunner{fleet: m, dial: func(c cmdutil.Connection) (cmdutil.Fleet, error) { return dial(e, m, c) }}
			e.Setenv("MUSTER_URL", testURL)
			e.Setenv("MUSTER_KEY", goodKey)
			return nil
		},
		Cmds: map[string]func(ts *testscript.TestScript, neg bool, args []string){
			"muster": func(ts *testscript.TestScript, neg bool, args []string) {
				if of(ts).run(ts, args); (of(ts).code != 0) != neg {
					ts.Fatalf("exit code %d", of(ts).code)
				}
			},
			"code": func(ts *testscript.TestScript, _ bool, args []string) {
				if got := strconv.Itoa(of(ts).code); got != args[0] {
					ts.Fatalf("exit code %s, want %s", got, args[0])
				}
			},
			"type": func(ts *testscript.TestScript, _ bool, args []string) {
				of(ts).typed += strings.Join(args, " ") + "\n"
			},
			"fleet": func(ts *testscript.TestScript, _ bool, args []string) {
				ts.Check(of(ts).fleet.setOption(args))
			},
		},
	})
}

func (s *scriptRunner) run(ts *testscript.TestScript, args []string) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	s.fleet.idle, s.fleet.followed = cancel, 0
	in := strings.NewReader(s.typed)
	s.typed = ""
	s.code = cli.Run(ctx, cmdutil.Env{
		Stdin: in, Stdout: ts.Stdout(), Stderr: ts.Stderr(), Getenv: ts.Getenv, Abs: ts.MkAbs,
		Now: func() time.Time { return noon }, ConfigDir: filepath.Join(ts.Getenv("WORK"), "config"), ControlDir: filepath.Join(ts.Getenv("WORK"), "musterd"),
		Dial: s.dial, ReadSecret: func(string) (string, error) { return cmdutil.ReadLine(in) },
	}, args)
}

// dial is the in-process transport. It checks the URL and the key.
func (m *fakeFleet) dial(c cmdutil.Connection) (cmdutil.Fleet, error) {
	if c.URL != testURL {
		return nil, &client.Unreachable{URL: c.URL, Err: errors.New("connection refused")}
	}
	if c.Token != "" && c.Token != goodKey {
		return nil, api.Problemf(api.CodeUnauthenticated, "the key is not known")
	}
	return m, nil
}

// httpBackend serves a fakeFleet through the HTTP API.
type httpBackend struct{ m *fakeFleet }

func (f httpBackend) Authenticate(_ context.Context, p httpapi.Credentials, _ string) (api.Caller, error) {
	if p.Bearer != goodKey {
		return api.Caller{}, api.Problemf(api.CodeUnauthenticated, "the key is not known")
	}
	return api.Caller{Operator: "admin", Role: api.Admin}, nil
}

func (f httpBackend) As(api.Caller) httpapi.Session {
	return struct {
		*fakeFleet
		httpapi.OwnedJSONService
		httpapi.Admitter
		api.BooterService
		api.AgentService
		api.LinkService
		api.ReplicaLinkService
	}{fakeFleet: f.m, BooterService: withImages{m: f.m}}
}

// withImages implements the one booter method that operators also call.
type withImages struct {
	api.BooterService
	m *fakeFleet
}

func (w withImages) ImageByDigest(ctx context.Context, digest string) (api.Image, error) {
	return w.m.Image(ctx, digest)
}

func (f httpBackend) Ready(context.Context) error { return f.m.checkAvailable() }

func (m *fakeFleet) setOption(args []string) error {
	switch args[0] {
	case "down":
		m.down = true
	case "recovering":
		m.enterRecovery()
	case "broken-at":
		n, err := strconv.Atoi(args[1])
		m.brokenAt = int64(n)
		return err
	case "outcome":
		m.outcome = strings.Join(args[1:], " ")
	case "held":
		m.regs[uuidWeb1].State, m.nodes[0].Held = api.Disabled, api.Disabled
	case "spare":
		m.spare = true
	case "foreign":
		m.foreign = true
	case "retrying": // its firmware has been sending requests for five minutes
		m.traces = map[string]api.BootTrace{args[1]: retryingTrace(args[1])}
	case "watched":
		m.watched = true
	case "stopped": // add a booter that shut down cleanly
		seen := noon.Add(-42 * time.Second)
		m.booters = append(m.booters, api.BooterStatus{Booter: args[1], Address: "10.9.0.1", Seq: 5, Staged: []string{}, LastSeen: &seen, Stopped: true})
	case "disconnected": // the machine disconnects, reconnects and is then approved
		m.leaving = []string{args[1], args[1], "", ""}
	case "slow":
		m.slow = true
	case "duplicate-serial": // a second machine with the same serial number
		m.regs["4c4c4544-0043-5810-8032-000000000000"] = &api.Registration{ServerUUID: "4c4c4544-0043-5810-8032-000000000000", Serial: "8CX2P53", State: api.Pending, LastSeen: noon}
	case "conflicting": // add a conflicting machine with this case
		m.newcomer = args[1]
	case "conflict":
		m.regs[uuidWeb1].Conflicts = []api.Conflict{{MAC: "52:54:00:77:00:66", Source: "10.77.0.166", Reason: "other serial number and other disks", At: noon}}
	case "hostile": // a machine reports control characters in its product name
		m.regs[uuidBare].Product = "R640\x1b]0;owned\a\x1b[2J"
	default:
		return fmt.Errorf("unknown fleet option %q", args[0])
	}
	return nil
}

// Color is used only when it is enabled for a terminal.
func TestColorOnlyOnTerminals(t *testing.T) {
	for _, color := range []bool{false, true} {
		var out bytes.Buffer
		code := cli.Run(t.Context(), cmdutil.Env{Stdout: &out, Stderr: &out, Color: color, Now: func() time.Time { return noon }, Dial: newFakeFleet().dial,
			Getenv: func(k string) string {
				return map[string]string{"MUSTER_URL": testURL, "MUSTER_KEY": goodKey}[k]
			}}, []string{"registration", "ls"})
		if code != 0 || strings.Contains(out.String(), "\x1b[") != color {
			t.Errorf("color %v: exit %d\n%q", color, code, out.String())
		}
	}
}
