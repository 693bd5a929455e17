package host

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/client"
	"muster.internal/internal/control"
	"muster.internal/internal/control/task"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"
	"muster.internal/internal/testbed"
	"muster.internal/internal/testbed/nodetest"
)

// These tests count what a node costs when it returns after a restart of its agent, of its machine or of
// the control plane.

// A countingPlane is a control plane with one node. After restart it runs no background task, so that it
// writes only what the node or the test makes it write.
type countingPlane struct {
	*realPlane
	node   string
	before map[string]int // the finished requests at the last reset

	mu         sync.Mutex
	statements []string // of the write transactions since the last reset
}

// placeModule gives the node a placement with one file and a health check, and waits until that is healthy.
func (p *countingPlane) placeModule(file string) {
	p.Helper()
	listener := testbed.Listen(p.T)
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			conn.Close()
		}
	}()
	m, err := module.Parse("web", fmt.Appendf(nil, `{module: web, version: 1, place: {replicas: 1, minimum: 0}, health: {port: %d},
resources: [{file: {path: %s, content: "one\n", owner: "%d", group: "%d"}}]}`,
		listener.Addr().(*net.TCPAddr).Port, file, os.Getuid(), os.Getgid()))
	if err != nil {
		p.Fatal(err)
	}
	if _, err := p.Admin.AddModule(p.Context(), api.AddModuleRequest{Module: m, Confirm: []string{m.Name}}); err != nil {
		p.Fatal(err)
	}
	testbed.WaitFor(p, "the rollout to complete", func() bool {
		r, err := p.Admin.Rollout(p.Context(), m.Name)
		return err == nil && r.State == api.RolloutCompleted && p.health().Healthy
	})
	// A periodic apply would soon replace the report of the first one, which has made changes.
	p.SendNodeCommand(p.node, api.CommandReportNow)
	testbed.WaitFor(p, "an apply without changes", func() bool { return p.CommandsDone(p.node) })
	p.awaitPoll()
}

// health returns the stored health of the node's placement.
func (p *countingPlane) health() api.PlacementHealth {
	h, _ := p.Delivery.LoadHealth(p.Context(), p.node)
	if len(h.Placements) == 0 {
		return api.PlacementHealth{}
	}
	return h.Placements[0]
}

// restart restarts the control plane without its background tasks.
func (p *countingPlane) restart() {
	p.Helper()
	p.BeforeStart = func(c *control.Control) {
		c.Core.Tasks = task.NewScheduler(func(context.Context) (bool, error) { return false, nil }, slog.New(slog.DiscardHandler))
		c.Core.DB.InjectFault(func(_ *sql.Conn, statement string) error {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.statements = append(p.statements, statement)
			return nil
		})
	}
	if err := p.Close(); err != nil {
		p.Fatal(err)
	}
	p.Resume()
	p.before = nil
}

func (p *countingPlane) metrics() string {
	p.Helper()
	text, err := p.Admin.Metrics(p.Context())
	if err != nil {
		p.Fatal(err)
	}
	return string(text)
}

var agentRequests = regexp.MustCompile(`(?m)^muster_api_requests_total\{.*/v1/(?:link|agent)/([^"]+)"\} (\d+)$`)

// finished returns how many requests of each kind the node has finished since the last reset.
func (p *countingPlane) finished() map[string]int {
	counts := map[string]int{}
	for _, match := range agentRequests.FindAllStringSubmatch(p.metrics(), -1) {
		n, _ := strconv.Atoi(match[2])
		counts[match[1]] += n
	}
	for kind, n := range p.before {
		counts[kind] -= n
	}
	maps.DeleteFunc(counts, func(_ string, n int) bool { return n == 0 })
	return counts
}

func (p *countingPlane) reset() {
	p.before = nil
	p.before = p.finished()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.statements = nil
}

// awaitPoll waits until the node counts as connected, because its poll is open.
func (p *countingPlane) awaitPoll() {
	p.Helper()
	testbed.WaitFor(p, "an open poll", func() bool { return strings.Contains(p.metrics(), "\nmuster_agent_connections 1\n") })
}

// stop stops the node's agent, which must be in its first poll since the last reset, and resets the counts.
func (p *countingPlane) stop(stopAgent func()) {
	p.Helper()
	stopAgent()
	testbed.WaitFor(p, "the poll to end", func() bool { return p.finished()["next"] == 1 })
	p.reset()
}

// expect checks the node's finished requests, and the number of write transactions.
func (p *countingPlane) expect(when string, requests map[string]int, writes int) {
	p.Helper()
	if got := p.finished(); !maps.Equal(got, requests) {
		p.Errorf("%s: the node has finished the requests %v, want %v", when, got, requests)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	all := strings.Join(p.statements, " ")
	readinessChecks := strings.Count(all, "audit/touch") // a scrape of the metrics tests that the database is writable
	if got := strings.Count(all, "committed") - readinessChecks; got != writes {
		p.Errorf("%s: %d writes, want %d: %q", when, got, writes, p.statements)
	}
}

// expectReturn checks that the node connects with nothing but its poll.
func (p *countingPlane) expectReturn(when string) {
	p.Helper()
	p.awaitPoll()
	p.expect(when, nil, 0)
}

func (p *countingPlane) saveBatch() {
	p.Helper()
	if err := p.Delivery.SaveLinks(p.Context()); err != nil {
		p.Fatal(err)
	}
}

// packageScanKey is the key of a context value, a channel that receives the agent's packageWatch.
type packageScanKey struct{}

// A packageWatch holds what the agent has given its package watcher.
type packageWatch struct {
	subsystemContext context.Context
	finishScan       func()
}

// A returningHost runs "muster-host run" with a placement.
type returningHost struct {
	*testHost
	plane *countingPlane
	stop  func()
	packageWatch
}

// newReturningHost returns a stopped agent, which has already returned once after a restart of the control plane.
func newReturningHost(t *testing.T) *returningHost {
	p := &countingPlane{realPlane: newRealPlane(t, nil)}
	h := &returningHost{testHost: newTestHost(t), plane: p}
	p.node = p.enrollNode(h.testHost)
	h.run()
	p.placeModule(filepath.Join(h.dir, "motd"))
	// The apply that placeModule requests also checks the disks, and reports them at some later time.
	h.stop()
	testbed.WaitFor(t, "the poll to end", func() bool { return strings.Contains(p.metrics(), "\nmuster_agent_connections 0\n") })
	h.run()
	p.awaitPoll()
	p.restart()
	p.expectReturn("after a restart of the control plane")
	p.stop(h.stop)
	return h
}

func (h *returningHost) run() {
	scans := make(chan packageWatch, 1)
	r := h.startWith(context.WithValue(h.t.Context(), packageScanKey{}, scans))
	h.stop, h.packageWatch = func() { r.stop() }, <-scans
}

func TestReturnTakesOneRequestAndNoWrite(t *testing.T) {
	t.Parallel()
	h := newReturningHost(t)
	p := h.plane
	old := p.health()
	h.run()
	p.expectReturn("after a restart of the agent")
	if !p.health().Since.Equal(old.Since) {
		t.Error("the renewed health was saved at once")
	}

	// The first scan does not interrupt the poll, so that only the request for a probe ends it.
	h.finishScan()
	p.Core.Presence.RequestProbe(p.Core.Now(), p.node)
	p.Core.Watcher.Wake(p.node)
	testbed.WaitFor(t, "the answer to the probe to save the renewed health", func() bool { return p.health().Since.After(old.Since) })
	testbed.WaitFor(t, "the write to end", func() bool { return p.Core.DB.PendingWrites() == 0 })
	p.expect("after a probe", map[string]int{"next": 1}, 1)
	if renewed := p.health(); !renewed.Healthy || renewed.Unknown != "" {
		t.Errorf("the renewed health is %+v", renewed)
	}
}

func TestRenewedHealthIsSavedWithTheNextBatch(t *testing.T) {
	t.Parallel()
	h := newReturningHost(t)
	p := h.plane
	old := p.health()
	h.run()
	p.expectReturn("after a restart of the agent")
	p.saveBatch()
	renewed := p.health()
	if !renewed.Since.After(old.Since) || !renewed.Healthy {
		t.Errorf("after a batch the health is %+v, and it was %+v", renewed, old)
	}

	p.stop(h.stop)
	h.run()
	p.expectReturn("after another restart")
	renewed.Healthy, renewed.Reason = false, "a newer report"
	_, err := p.Delivery.SaveHealth(t.Context(), p.Core.Now(), api.Caller{NodeID: p.node}, []api.PlacementHealth{renewed}, false)
	if err != nil {
		t.Fatal(err)
	}
	p.saveBatch()
	if got := p.health(); got.Reason != renewed.Reason {
		t.Errorf("a newer report was overwritten with %+v", got)
	}
}

func TestDocumentsAreUploadedBeforeTheNodeIsConnected(t *testing.T) {
	t.Parallel()
	h := newReturningHost(t)
	p := h.plane
	raw, err := sql.Open("sqlite", p.Core.DB.DataSource())
	if err != nil {
		t.Fatal(err)
	}
	defer raw.Close()
	for _, kind := range []string{"health", "owned", "profile", "services", "hardware"} {
		if _, err := raw.Exec("DELETE FROM node_mirrors WHERE kind = ?", kind); err != nil {
			t.Fatal(err)
		}
		h.run()
		p.awaitPoll()
		if got, want := p.finished(), map[string]int{"next": 1, kind: 1}; !maps.Equal(got, want) {
			t.Errorf("after the loss of its %s, the node connected after the requests %v, want %v", kind, got, want)
		}
		p.reset()
		p.stop(h.stop)
	}

	// A machine that has changed first asks whether it was expunged.
	if err := os.Remove(filepath.Join(h.dir, "motd")); err != nil {
		t.Fatal(err)
	}
	h.run()
	p.awaitPoll()
	if got := p.finished(); got["heartbeat"] != 1 || got["report"] != 1 {
		t.Errorf("after a repair, the node connected after the requests %v", got)
	}
}

func TestExpungedMachineAsksBeforeItChangesAnything(t *testing.T) {
	t.Parallel()
	h := newReturningHost(t)
	p := h.plane
	request := api.ExpungeRequest{Confirm: machine, Reason: "stolen"}
	if _, err := p.Admin.ExpungeNode(t.Context(), p.node, request); err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(filepath.Join(h.dir, "motd")); err != nil {
		t.Fatal(err)
	}
	h.run()
	testbed.WaitFor(t, "the stop to be confirmed", func() bool {
		return slices.ContainsFunc(slices.Collect(maps.Keys(p.finished())), func(kind string) bool {
			return strings.HasSuffix(api.OpConfirmStopped.Path(), "/"+kind)
		})
	})
	if h.motd() != "" {
		t.Error("the expunged machine has restored its file")
	}
}

// A machineWithService has a service that starts at another time in each boot. Its package lists are never
// refreshed.
type machineWithService struct {
	nodeclient.Machine
	startedAt time.Time
}

func (m machineWithService) Services() *api.Services {
	return &api.Services{Running: []api.RunningService{{Name: "ssh.service", StartedAt: m.startedAt.UnixMicro()}}}
}

func (m machineWithService) Inventory() (nodeclient.Inventory, error) {
	all, err := m.Machine.Inventory()
	all.Software.RefreshedAt = time.Time{}
	return all, err
}

func TestReturnAfterReboot(t *testing.T) {
	t.Parallel()
	p := &countingPlane{realPlane: newRealPlane(t, nil)}
	node := &sim.Node{
		Facts:     inventory.Facts{UUID: machine, Hostname: "n1", MemoryMiB: 64 << 10, CPUs: 16},
		Profile:   inventory.Profile{Arch: "amd64", OS: "debian", ServiceManager: "systemd", PackageManager: "apt"},
		Address:   "192.0.2.1",
		Resources: sim.NewFakeResources(),
		Packages:  sim.NewPackages(false),
	}
	description := api.EnrollRequest{ServerUUID: machine, Hostname: "n1", Sysinfo: node.Facts.Sysinfo()}
	reply, err := nodetest.Enroll(t.Context(), p.Admin.WithToken(""), p.IssueToken(""), description)
	if err != nil {
		t.Fatal(err)
	}
	p.node = reply.NodeID
	node.Credentials.Current = setup.Credential{CA: string(p.CA()), APIKey: reply.APIKey}
	addresses, err := client.NewAddresses(p.URL(), nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	boot := func(id string) (powerOff func()) {
		clock := nodeclient.NewSystemClock(id)
		config := node.PowerOn(clock, nil).Config(addresses, func(string) {})
		config.Machine = machineWithService{config.Machine, time.Now()}
		powerOff = clock.Go(t.Context(), func(ctx context.Context) { nodeclient.Run(ctx, config) })
		t.Cleanup(powerOff)
		return powerOff
	}
	powerOff := boot("first")
	p.placeModule("/etc/motd")
	p.restart()
	p.expectReturn("after a restart of the control plane")
	p.stop(powerOff)

	old, rebootedAt := p.health(), time.Now()
	boot("second")
	p.expectReturn("after a reboot")
	p.saveBatch()
	if renewed := p.health(); !renewed.Since.After(old.Since) || renewed.Unknown != "" {
		t.Errorf("after a batch the health is %+v, and it was %+v", renewed, old)
	}
	var documents int
	err = p.Core.DB.ReadPool().QueryRow(`SELECT count(*) FROM node_mirrors WHERE document LIKE '%"boot_id":"second"%'`).Scan(&documents)
	if err != nil {
		t.Fatal(err)
	}
	if documents != 2 {
		t.Errorf("%d documents are of the new boot, want the services and the software", documents)
	}
	var bootID string
	var restartedAt int64
	if err := p.Core.DB.ReadPool().QueryRow(`SELECT boot_id, restarted_at FROM node_links`).Scan(&bootID, &restartedAt); err != nil {
		t.Fatal(err)
	}
	if bootID != "second" || restartedAt < rebootedAt.UnixMicro() {
		t.Errorf("the boot %q is recorded at %v, and began at %v", bootID, time.UnixMicro(restartedAt), rebootedAt)
	}
}

// A returning agent may have no answer but this one to show that it ran before a reset; see erasejob.Standing.
func TestRevocationSaysThatThePollWasAccepted(t *testing.T) {
	t.Parallel()
	h := newReturningHost(t)
	p := h.plane
	remote, _, err := openNodeClient(h.state)
	if err != nil {
		t.Fatal(err)
	}
	defer remote.Close()
	poll := api.LinkPoll{Capability: api.Capability, CurrentGeneration: p.health().Generation}
	ended := make(chan error, 1)
	go func() {
		for {
			response, err := remote.LinkNext(t.Context(), poll)
			if err != nil {
				ended <- err
				return
			}
			poll.CurrentGeneration = response.Generation
		}
	}()
	p.awaitPoll()
	if _, err := p.Admin.ExpungeNode(t.Context(), p.node, api.ExpungeRequest{Confirm: machine, Reason: "stolen"}); err != nil {
		t.Fatal(err)
	}
	if problem, _ := errors.AsType[*api.Problem](<-ended); problem == nil || problem.State != api.RevokedDuringPoll {
		t.Errorf("the open poll ended with %+v", problem)
	}
	_, err = remote.LinkNext(t.Context(), poll)
	if problem, _ := errors.AsType[*api.Problem](err); problem == nil || problem.State != "" {
		t.Errorf("a later poll ended with %+v", problem)
	}
}

func TestRenewalThatCannotBeEncodedIsRefused(t *testing.T) {
	t.Parallel()
	p := newReturningHost(t).plane
	health := p.health()
	if err := json.Unmarshal([]byte(`"2027-01-01T00:00:00+24:00"`), &health.Since); err != nil {
		t.Fatal(err)
	}
	skipped := &api.SkippedUploads{
		Digests: map[api.Document]string{api.HealthDocument: fmt.Sprintf("%x", sha256.Sum256(nil))},
		Health:  []api.PlacementHealth{health},
	}
	poll := api.LinkPoll{Capability: api.Capability, CurrentGeneration: health.Generation, Skipped: skipped}
	_, err := p.Delivery.BeginPoll(t.Context(), api.Caller{NodeID: p.node, ServerUUID: machine}, poll)
	if !api.IsCode(err, api.CodeInvalid) {
		t.Errorf("the poll ended with %v", err)
	}
	p.saveBatch()
	if !p.health().Healthy {
		t.Error("the stored health was destroyed")
	}
}

func TestSubsystemsSendTheCheckpoint(t *testing.T) {
	t.Parallel()
	if h := newReturningHost(t); api.CheckpointOf(h.subsystemContext) == "" {
		t.Error("the requests of subsystems have no checkpoint")
	}
}
