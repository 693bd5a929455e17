package dev

import (
	"context"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/testbed"
)

// An installation is a running Dev whose events and log are recorded.
type installation struct {
	t    *testing.T
	d    *Dev
	stop func()

	mu     sync.Mutex
	events []Event
	log    testbed.Buffer
}

// started records the directories that already have an installation, and so a fixed API
// address.
var started sync.Map

// start opens and runs an installation in dir on its own loopback network.
func start(t *testing.T, dir string, network int, cfg Config) *installation {
	t.Helper()
	in := &installation{t: t}
	cfg.Dir, cfg.Speed, cfg.Budget = dir, 20, &api.Budget{}
	if _, again := started.LoadOrStore(dir, true); !again {
		if cfg.API == "" {
			cfg.API = testbed.Address()
		}
		if err := dbtest.CreateFile(t.Context(), filepath.Join(dir, "control", "muster.db")); err != nil {
			t.Fatal(err)
		}
	}
	cfg.Net = netip.PrefixFrom(netip.AddrFrom4([4]byte{127, byte(network), 0, 0}), 16)
	cfg.Log = slog.New(slog.NewTextHandler(&in.log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	cfg.OnEvent = func(h Event) {
		in.mu.Lock()
		in.events = append(in.events, h)
		in.mu.Unlock()
	}
	d, err := Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	in.d = d
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- d.Run(ctx) }()
	in.stop = sync.OnceFunc(func() {
		cancel()
		if err := <-ended; err != nil {
			t.Errorf("installation failed: %v", err)
		}
		if t.Failed() {
			t.Logf("events:\n%s", in.transcript())
			if os.Getenv("MUSTER_LOG") != "" {
				t.Logf("log:\n%s", in.log.String())
			}
		}
	})
	t.Cleanup(in.stop)
	return in
}

func (in *installation) transcript() string {
	in.mu.Lock()
	defer in.mu.Unlock()
	var b strings.Builder
	s := Screen{W: &b}
	for _, h := range in.events {
		s.Print(h)
	}
	return b.String()
}

// countEvents returns the number of events that contain text. An empty machine matches
// all machines.
func (in *installation) countEvents(machine, text string) int {
	in.mu.Lock()
	defer in.mu.Unlock()
	n := 0
	for _, h := range in.events {
		if (machine == "" || h.Machine == machine) && strings.Contains(h.Text, text) {
			n++
		}
	}
	return n
}

func (in *installation) registrations() []api.Registration {
	rs, err := api.All(in.t.Context(), in.d.Fleet().Registrations, api.RegistrationFilter{})
	if err != nil {
		in.t.Fatal(err)
	}
	return rs
}

func (in *installation) registration(uuid string) api.Registration {
	for _, r := range in.registrations() {
		if r.ServerUUID == uuid {
			return r
		}
	}
	return api.Registration{}
}

// approve approves a setup as soon as the machine is awaiting setup, connected and
// surveyed.
func (in *installation) approve(uuid string, q api.SetupRequest) {
	in.t.Helper()
	var last error
	defer func() {
		if last != nil {
			in.t.Logf("last approval error: %v", last)
		}
	}()
	testbed.WaitFor(in.t, "machine "+uuid+" to be ready for approval", func() bool {
		p, err := in.d.Fleet().PlanSetup(in.t.Context(), uuid, q)
		if err == nil {
			_, err = in.d.Fleet().ApproveSetup(in.t.Context(), uuid, api.SetupApproval{SetupRequest: q, Plan: p.Digest, Confirm: p.Serial})
		}
		if last = err; err != nil && !api.IsCode(err, api.CodeConflict) && !api.IsCode(err, api.CodeNotFound) {
			in.t.Fatal(err)
		}
		return err == nil
	})
}

const joinedMessage = "a node of the fleet"

// rotatedMessage is part of the event that a node emits once its new key is in use.
const rotatedMessage = "rotated the key pair, certificate and agent key"

// checkEnrolled checks that registrations, nodes and boot records all show n enrolled
// machines.
func (in *installation) checkEnrolled(n int) {
	in.t.Helper()
	rs := in.registrations()
	if len(rs) != n {
		in.t.Errorf("%d registrations, want %d", len(rs), n)
	}
	nodes, err := api.All(in.t.Context(), in.d.Fleet().Nodes, api.NodeFilter{})
	if err != nil || len(nodes) != n {
		in.t.Errorf("%d nodes, want %d (%v)", len(nodes), n, err)
	}
	recs, err := api.All(in.t.Context(), in.d.Fleet().BootRecords, api.BootFilter{})
	if err != nil {
		in.t.Fatal(err)
	}
	for _, r := range rs {
		if r.State != api.Approved || r.NodeID == "" || r.BoundKeyID == "" || r.LastSetupError != "" {
			in.t.Errorf("%s is %s, node %q, key %q, error %q", r.ServerUUID, r.State, r.NodeID, r.BoundKeyID, r.LastSetupError)
		}
		bound := 0
		for _, b := range recs {
			if b.ServerUUID == r.ServerUUID && b.State == api.Enrolled && b.AssignedImage != nil {
				bound++
			}
		}
		if bound != 1 {
			in.t.Errorf("%s has %d enrolled boot records with an image", r.ServerUUID, bound)
		}
	}
	v, err := in.d.Fleet().VerifyAudit(in.t.Context())
	if err != nil || !v.OK {
		in.t.Errorf("VerifyAudit = %+v, %v", v, err)
	}
}
