package fleet

import (
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/testbed"
)

// Real agents run a service with three replicas and a minimum of two under systemd. An
// outside client polls it through every kind of change, and must never find fewer than
// two replicas. The short form runs only the quick cases.
func TestBudgetForReal(t *testing.T) {
	testbed.Part(t, "budget")
	debianRoot(t) // while the network is still available
	if testbed.Full() {
		downloadPackager(t) // for the agent update
	}
	if !inNamespace(t) {
		return
	}
	newWebFleet(t, 1).runCases([]budgetCase{
		{name: "version", run: (*webFleet).testVersion},
		{name: "label", run: (*webFleet).testLabel},
		{name: "peers", run: (*webFleet).testPeers},
		{name: "secret", run: (*webFleet).testSecret},
		{name: "move", run: (*webFleet).testMove},
		{name: "drain", run: (*webFleet).testDrain},
		{name: "node removal", run: (*webFleet).testNodeRemoval},
		{name: "disk removal", run: (*webFleet).testDiskRemoval},
		{name: "reboot", run: (*webFleet).testReboot},
		{name: "agent restart", run: (*webFleet).testAgentRestart},
		{name: "version and drain", quick: true, run: (*webFleet).testVersionAndDrain},
		{name: "secret and reboot", run: (*webFleet).testSecretAndReboot},
		{name: "two drains", run: (*webFleet).testTwoDrains},
		{name: "two drains without a fleet limit", run: (*webFleet).testTwoDrainsWithoutFleetLimit},
		{name: "one rack at a time", run: (*webFleet).testRacks},
		{name: "drain after a silent failure", run: (*webFleet).testDrainAfterSilentFailure},
		{name: "control plane restart", run: (*webFleet).testControlPlaneRestart},
		{name: "broken version", quick: true, run: func(f *webFleet) { f.testBadVersion("-crash-after 1ms", "") }},
		{name: "version that is never ready", run: func(f *webFleet) { f.testBadVersion("-catch-up 1h", "was not up within") }},
		{name: "version that crashes late", run: func(f *webFleet) { f.testBadVersion("-crash-after 4500ms", "") }},
		{name: "confirm", run: (*webFleet).testConfirm},
		{name: "crash without a health check", run: (*webFleet).testCrashWithoutCheck},
		{name: "agent update", run: (*webFleet).testAgentUpdate},
	})
}

// The budget also holds with two control planes on one PostgreSQL database. Each has some
// of the agents, and operators use both.
func TestBudgetForRealWithTwoControlPlanes(t *testing.T) {
	testbed.Part(t, "budget-replicas")
	testbed.Alone(t, "it limits how long rollouts and drains take")
	debianRoot(t) // while the network is still available
	if !inNamespace(t) {
		return
	}
	f := newWebFleet(t, 2)
	f.requireSplit()
	f.runCases([]budgetCase{
		{name: "version", run: (*webFleet).testPromptVersion},
		{name: "drain through the other control plane", run: (*webFleet).testRemoteDrains},
		{name: "two drains", run: (*webFleet).testTwoDrains},
		{name: "two drains without a fleet limit", run: (*webFleet).testTwoDrainsWithoutFleetLimit},
		{name: "version, secret and drain", run: (*webFleet).testConcurrentOperators},
		{name: "one rack at a time", run: (*webFleet).testRacks},
		{name: "drain after a silent failure", run: (*webFleet).testDrainAfterSilentFailure},
		{name: "secret and reboot", run: (*webFleet).testSecretAndReboot},
		{name: "broken version", run: func(f *webFleet) { f.testBadVersion("-crash-after 1ms", "") }},
	})
}

// A budgetCase is one kind of change to a webFleet.
type budgetCase struct {
	name  string
	quick bool // the short form of the test runs it too
	run   func(*webFleet)
}

// runCases runs each case under a probe, and stops at the first that fails.
func (f *webFleet) runCases(cases []budgetCase) {
	for _, c := range cases {
		passed := f.whole.Run(c.name, func(t *testing.T) {
			if !c.quick && !testbed.Full() {
				testbed.RunsElsewhere(t, "make test-full")
			}
			f.forSubtest(t)
			defer f.requireMinimum("7000", 2)()
			c.run(f)
			f.awaitSettled()
		})
		if !passed {
			return // the next case needs a settled fleet
		}
	}
}

// requireMinimum polls an endpoint, a port with an optional path, on every machine. The
// returned function stops, and fails the test if too few machines responded at any time.
func (f *realFleet) requireMinimum(endpoint string, minimum int) (finish func()) {
	var addresses []string
	for _, m := range f.machines {
		addresses = append(addresses, net.JoinHostPort(m.address, endpoint))
	}
	probe := startProbe(addresses, minimum)
	return func() {
		f.Helper()
		if fewest := probe.finish(f.T); fewest < minimum {
			f.Errorf("only %d replicas responded, want at least %d", fewest, minimum)
		}
	}
}

// webModule holds data, so a drain stops a replica instead of moving it. Each replica
// responds with the configuration that it started with.
const webModule = `
module: web
place: {replicas: REPLICAS, minimum: 2, where: {web: "yes"}}
asks: {durable_mib: 10}
moves: "MOVES"
health: {port: 7000, path: /up, caught_up: /caught-up}
rollout: {auto_rollback: true, deadline: DEADLINE}
resources:
- file: {path: /etc/web.conf, template: "release=RELEASE zone={{ node.labels.zone }} peers={{ peers.addresses }}\n"}
- file: {path: /etc/web.password, template: "password={{ secret_web }}\n", secret: true}
- file:
    path: /etc/systemd/system/web.service
    template: |
      [Unit]
      StartLimitIntervalSec=0
      [Service]
      ExecStart=/shared/replica -catch-up 2s FLAGS :7000 {{ placement.name }} /etc/web.conf /etc/web.password
      Restart=always
      RestartSec=1
      [Install]
      WantedBy=multi-user.target
- service: {name: web, restart_on: ["file:/etc/web.conf", "file:/etc/web.password", "file:/etc/systemd/system/web.service"]}`

// A webSpec fills in webModule.
type webSpec struct {
	release, replicas      int
	moves, deadline, flags string
}

// A webFleet is five machines that run webModule, and what its replicas should run.
type webFleet struct {
	*realFleet
	spec           webSpec
	zone, password int
	releases       int // number of releases so far, including bad ones
}

func newWebFleet(t *testing.T, planes int) *webFleet {
	// Stopping a replica before its replacement starts leaves only the budget to keep
	// the minimum.
	f := &webFleet{realFleet: newRealFleetWith(t, planes), spec: webSpec{replicas: 3, moves: "restart", deadline: "10m"}}
	for range 5 {
		f.addMachine(1).plug(0)
	}
	for _, m := range f.machines {
		m.enroll(f.labels())
	}
	for _, m := range f.machines {
		m.awaitState(api.NodeInService)
		m.adoptEmptyDisk(0)
	}
	f.rotateSecret()
	f.awaitRollout("web", f.release(), api.RolloutCompleted)
	f.awaitSettled()
	return f
}

func (f *webFleet) labels() map[string]string {
	return map[string]string{"web": "yes", "zone": fmt.Sprint(f.zone)}
}

// deploy adds a version of the module and returns its number.
func (f *webFleet) deploy(s webSpec) int64 {
	f.Helper()
	return f.addModule(strings.NewReplacer("RELEASE", fmt.Sprint(s.release), "REPLICAS", fmt.Sprint(s.replicas),
		"MOVES", s.moves, "DEADLINE", s.deadline, "FLAGS", s.flags).Replace(webModule))
}

// release deploys a version that restarts every replica, and returns its number.
func (f *webFleet) release() int64 {
	f.Helper()
	f.releases++
	f.spec.release = f.releases
	return f.deploy(f.spec)
}

func (f *webFleet) rotateSecret() {
	f.Helper()
	f.password++
	f.mustSucceed(f.Admin.SetSecret(f.Context(), "web", api.SecretValue{Value: fmt.Sprint(f.password)}))
}

// awaitSettled waits until the right number of replicas run, each has started with the
// current release, label, peers and secret, and the control plane has verified them. It
// returns their machines.
func (f *webFleet) awaitSettled() (serving []*realMachine) {
	f.Helper()
	f.waitUntil("every replica runs the current configuration", func() bool {
		serving = f.servingMachines()
		if len(serving) != f.spec.replicas {
			return false
		}
		for _, m := range serving {
			if !f.isCurrent(m, serving) {
				return false
			}
		}
		verified := f.verifiedPlacements("web")
		if len(verified) != len(serving) {
			return false
		}
		for _, m := range serving {
			if verified[m].ID == "" {
				return false
			}
		}
		return f.rollout("web").State == api.RolloutCompleted && !f.isWaiting("web")
	})
	return serving
}

// isCurrent reports whether the replica on m has started with the current configuration.
func (f *webFleet) isCurrent(m *realMachine, serving []*realMachine) bool {
	response := m.servingReplica()
	for _, other := range f.machines {
		isPeer := other != m && slices.Contains(serving, other)
		if strings.Contains(response, other.address) != isPeer {
			return false
		}
	}
	hasReleaseAndLabel := strings.Contains(response, fmt.Sprintf(" release=%d zone=%d ", f.spec.release, f.zone))
	hasSecret := strings.HasSuffix(response, fmt.Sprint(" password=", f.password))
	return hasReleaseAndLabel && hasSecret
}

// countUpdated returns how many replicas respond with the current release.
func (f *webFleet) countUpdated() (n int) {
	for _, m := range f.machines {
		if strings.Contains(m.servingReplica(), fmt.Sprintf(" release=%d ", f.spec.release)) {
			n++
		}
	}
	return n
}

// requireStopped checks that the replica on m does not run.
func (f *webFleet) requireStopped(m *realMachine) {
	f.Helper()
	if state, _ := m.exec("systemctl", "is-active", "web"); state != "inactive" {
		f.Errorf("the replica on %s is %s, want inactive", m.name, state)
	}
}
