package systemd

import (
	"errors"
	"net"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"

	"muster.internal/internal/testbed/expect"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

// On a machine that systemd did not start, reading a service fails and says so.
func TestNotSystemd(t *testing.T) {
	if _, err := os.Stat("/run/systemd/system"); err == nil {
		testbed.RunsElsewhere(t, "on a machine without systemd")
	}
	_, err := New().Read("ssh.service")
	expect.Error(t, "Read", err, "not started by systemd")
}

func TestServicesForReal(t *testing.T) {
	testbed.Part(t, "drivers")
	hosttest.InContainer(t, "systemd-sysv,dbus", "TestServicesInside")
}

const (
	trap           = "/bin/sh -c 'trap \"exit 0\" TERM; while :; do sleep 0.1; done'"
	installSection = "\n[Install]\nWantedBy=multi-user.target\n"
)

// The subtests run the driver against a real systemd. Their helper declare applies a
// unit's state (enabled, running) and checks the result.
func TestServicesInside(t *testing.T) {
	if os.Getenv("MUSTER_INSIDE") == "" {
		testbed.RunsElsewhere(t, "inside the container that TestServicesForReal starts")
	}
	s := New()
	defer s.Close()
	t.Run("life", func(t *testing.T) { testServiceLifecycle(t, s) })
	t.Run("changed unit file", func(t *testing.T) { changedUnit(t, s) })
	t.Run("stuck start", func(t *testing.T) { testStuckStart(t, s) })
	t.Run("refused", func(t *testing.T) { refusedUnits(t, s) })
	t.Run("socket", func(t *testing.T) { testSocketUnit(t, s) })
	t.Run("pause", func(t *testing.T) { testPausedUnit(t, s) })
	t.Run("suspend", func(t *testing.T) { testSuspendedUnits(t, s) })
	t.Run("leftovers", func(t *testing.T) { testLeftovers(t, s) })
	t.Run("links", func(t *testing.T) { testLinkedUnit(t, s) })
	t.Run("unit file is gone", func(t *testing.T) { testUnitWithoutFile(t, s) })
	t.Run("survey", testSurvey)
	t.Run("crash loop", func(t *testing.T) { testCrashLoop(t, s) })
}

func writeUnit(t *testing.T, name, text string) {
	t.Helper()
	expect.NoError(t, "WriteFile", os.WriteFile("/etc/systemd/system/"+name, []byte(text), 0o644))
}

func readService(t *testing.T, s *Driver, name string) resource.State {
	t.Helper()
	state, err := s.Read(name)
	expect.NoError(t, "Read of "+name, err)
	return state
}

func serviceIs(t *testing.T, s *Driver, name, enabled, running string) {
	t.Helper()
	current := readService(t, s, name)
	delete(current, resource.FieldInstance)
	expect.Equal(t, "the state of "+name, current, resource.State{resource.FieldEnabled: enabled, resource.FieldRunning: running})
}

// These name the last two arguments of declare.
const (
	isEnabled, isDisabled = true, false
	isRunning, isStopped  = true, false
)

// declare applies a state to a unit, and checks that it reads back.
func declare(t *testing.T, s *Driver, name string, enabled, running bool) {
	t.Helper()
	if err := s.Put(&resource.Service{Name: name, Enabled: &enabled, Running: &running}); err != nil {
		t.Errorf("Put of %s (enabled: %t, running: %t): %v", name, enabled, running, err)
	}
	serviceIs(t, s, name, resource.YesNo(enabled), resource.YesNo(running))
}

func testServiceLifecycle(t *testing.T, s *Driver) {
	expect.Equal(t, "the state of a missing unit", readService(t, s, "a.service"), nil)
	writeUnit(t, "a.service", "[Service]\nExecStart="+trap+installSection)
	serviceIs(t, s, "a.service", "no", "no")
	declare(t, s, "a.service", isEnabled, isRunning)
	declare(t, s, "a.service", isDisabled, isRunning)
	declare(t, s, "a.service", isEnabled, isStopped)
	declare(t, s, "a.service", isEnabled, isRunning)

	// A restart replaces the main process.
	before := pidOf(t, s)
	if err := s.Restart("a.service"); err != nil {
		t.Errorf("Restart: %v", err)
	}
	if after := pidOf(t, s); after == before || after == 0 {
		t.Errorf("the main process is %d after the restart, want a new one in place of %d", after, before)
	}

	// Stop also disables the unit, and Restore returns it to a recorded state.
	if err := s.Stop("a.service"); err != nil {
		t.Errorf("Stop: %v", err)
	}
	serviceIs(t, s, "a.service", "no", "no")
	if err := s.Restore("a.service", resource.State{resource.FieldEnabled: "yes", resource.FieldRunning: "yes"}); err != nil {
		t.Errorf("Restore: %v", err)
	}
	serviceIs(t, s, "a.service", "yes", "yes")

	// A missing unit counts as stopped.
	if err := s.Stop("no-such.service"); err != nil {
		t.Errorf("Stop: %v", err)
	}
}

func pidOf(t *testing.T, s *Driver) uint32 {
	t.Helper()
	p, err := s.bus.GetServicePropertyContext(t.Context(), "a.service", "MainPID")
	expect.NoError(t, "GetServicePropertyContext", err)
	pid, _ := p.Value.Value().(uint32)
	return pid
}

// A corrected unit takes over from a start that never ends.
func testStuckStart(t *testing.T, s *Driver) {
	writeUnit(t, "stuck.service", "[Service]\nType=oneshot\nExecStart=/bin/sleep 1000"+installSection)
	hosttest.MustRun(t, "systemctl", "start", "--no-block", "stuck.service")
	// The clock of file times is coarse, so write the correction until it counts as later than the start.
	testbed.WaitFor(t, "the start counts as outdated", func() bool {
		u, err := s.readUnit("stuck.service")
		expect.NoError(t, "readUnit", err)
		if u.isStarting() {
			writeUnit(t, "stuck.service", "[Service]\nExecStart=/bin/sleep 1000"+installSection)
		}
		return s.isStartOutdated(u)
	})
	declare(t, s, "stuck.service", isEnabled, isRunning)
	declare(t, s, "stuck.service", isDisabled, isStopped)
}

// systemd rereads a unit file only on reload.
func changedUnit(t *testing.T, s *Driver) {
	writeUnit(t, "b.service", "[Service]\nEnvironment=WHICH=one\nExecStart=/bin/sh -c 'echo $WHICH >/run/which; exec sleep 1000'"+installSection)
	declare(t, s, "b.service", isEnabled, isRunning)
	writeUnit(t, "b.service", "[Service]\nEnvironment=WHICH=two\nExecStart=/bin/sh -c 'echo $WHICH >/run/which; exec sleep 1000'"+installSection)
	if err := s.Restart("b.service"); err != nil {
		t.Errorf("Restart: %v", err)
	}
	testbed.WaitFor(t, "the service runs with its new unit file", func() bool {
		b, _ := os.ReadFile("/run/which")
		return string(b) == "two\n"
	})
	declare(t, s, "b.service", isDisabled, isStopped)
	expect.NoError(t, "Remove", os.Remove("/etc/systemd/system/b.service"))
}

// Each way to stop a service works after its unit file has been deleted. Only enabling it fails.
func testUnitWithoutFile(t *testing.T, s *Driver) {
	const name = "gone.service"
	off := &resource.Service{Name: name, Enabled: new(false), Running: new(false)}
	s.Expect(&resource.Declaration{Resources: []resource.Resource{{Service: off}}})
	defer s.Expect(&resource.Declaration{})
	for way, c := range map[string]struct {
		stop    func() error
		wantErr string
	}{
		"Stop":                   {stop: func() error { return s.Stop(name) }},
		"Halt":                   {stop: func() error { return s.Halt(name) }},
		"Put of a disabled unit": {stop: func() error { return s.Put(off) }},
		"Put of an enabled unit": {
			stop:    func() error { return s.Put(&resource.Service{Name: name, Running: new(false)}) },
			wantErr: "cannot use the unit file",
		},
	} {
		writeUnit(t, name, "[Service]\nExecStart="+trap+installSection)
		declare(t, s, name, isEnabled, isRunning)
		expect.NoError(t, "Remove", os.Remove(UnitDir+"/"+name))
		if c.wantErr == "" {
			expect.NoError(t, way, c.stop())
		} else {
			expect.Error(t, way, c.stop(), c.wantErr)
		}
		expect.Equal(t, "whether it runs after "+way, readService(t, s, name)[resource.FieldRunning], resource.No)
	}
	declare(t, s, name, isDisabled, isStopped)
}

func refusedUnits(t *testing.T, s *Driver) {
	expect.NoError(t, "Symlink", os.Symlink("/dev/null", "/etc/systemd/system/masked.service"))
	for name, text := range map[string]string{
		"exits.service":       "[Service]\nExecStart=/bin/sh -c 'exit 3'" + installSection,
		"notify.service":      "[Service]\nType=notify\nTimeoutStartSec=1\nExecStart=" + trap + installSection,
		"absent.service":      "[Service]\nExecStart=/no/such/program" + installSection,
		"once.service":        "[Service]\nType=oneshot\nExecStart=/bin/true" + installSection,
		"static.service":      "[Service]\nExecStart=" + trap,
		"needs.service":       "[Unit]\nRequires=exits-first.service\nAfter=exits-first.service\n[Service]\nExecStart=" + trap + installSection,
		"exits-first.service": "[Service]\nType=oneshot\nExecStart=/bin/false",
		"bad.service":         "[Service]\nType=nonsense" + installSection,
		"deep.service":        "[Unit]\nBindsTo=needs.service\nAfter=needs.service\n[Service]\nExecStart=" + trap + installSection,
		"killed.service":      "[Service]\nExecStart=/bin/sh -c 'kill -9 $$$$'" + installSection,
		"passed-over.service": "[Unit]\nConditionPathExists=/\nConditionPathExists=!/etc\n[Service]\nExecStart=" + trap + installSection,
	} {
		writeUnit(t, name, text)
	}
	for name, words := range map[string]string{
		"exits.service":       "its program failed (exit status 3)",
		"notify.service":      "it timed out",
		"absent.service":      "exit status 203",
		"once.service":        `declare "running": false`,
		"static.service":      "has no [Install] section",
		"needs.service":       "it needs exits-first.service, which has failed",
		"deep.service":        "it needs exits-first.service, which has failed: its program failed (exit status 1)",
		"masked.service":      "systemctl unmask masked.service",
		"bad.service":         "cannot use the unit file",
		"killed.service":      "killed by a signal (signal 9, SIGKILL)",
		"passed-over.service": "the start was skipped because ConditionPathExists=!/etc is not met",
		"nowhere.service":     "this machine has no unit nowhere.service",
	} {
		expect.Error(t, "Put of "+name, putFailing(t, s, name), words)
	}

	// Two of the refused units are accepted with a declaration that suits them.
	declare(t, s, "static.service", isDisabled, isRunning)
	declare(t, s, "once.service", isEnabled, isStopped)
}

// putFailing declares a unit that cannot run, and returns the driver's error. On a loaded machine, a program
// may need longer than startWatchTime to fail. If the driver has watched for that long, putFailing tries again.
func putFailing(t *testing.T, s *Driver, name string) error {
	t.Helper()
	const attempts = 5
	for range attempts {
		began := time.Now()
		if err := s.Put(&resource.Service{Name: name}); err != nil {
			return err
		}
		if time.Since(began) < startWatchTime {
			return nil
		}
		expect.NoError(t, "Halt", s.Halt(name))
	}
	return nil
}

// Restarting a socket unit moves it to its new port although its service runs, and leaves the service running.
func testSocketUnit(t *testing.T, s *Driver) {
	listens := func(address string) bool {
		c, err := net.Dial("tcp", address)
		return err == nil && c.Close() == nil
	}
	writeUnit(t, "s.service", "[Service]\nExecStart=/bin/sleep 1000")
	writeUnit(t, "s.socket", "[Socket]\nListenStream=127.0.0.1:7001"+installSection)
	declare(t, s, "s.socket", isEnabled, isRunning)
	hosttest.Sh(t, "systemctl start s.service")
	writeUnit(t, "s.socket", "[Socket]\nListenStream=127.0.0.1:7002"+installSection)
	expect.NoError(t, "Restart", s.Restart("s.socket"))
	expect.Equal(t, "whether the former port is open", listens("127.0.0.1:7001"), false)
	expect.Equal(t, "whether the new port is open", listens("127.0.0.1:7002"), true)
	serviceIs(t, s, "s.service", "no", "yes")
	expect.NoError(t, "Stop", s.Stop("s.socket"))
	expect.Equal(t, "whether the port is open after the stop", listens("127.0.0.1:7002"), false)
}

// A paused service cannot be started, not even by its socket. Declaring it as running brings back both.
func testPausedUnit(t *testing.T, s *Driver) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(s.Pause("p.service")) // before it has a unit
	writeUnit(t, "p.service", "[Service]\nExecStart=/bin/sleep 1000"+installSection)
	writeUnit(t, "p.socket", "[Socket]\nListenStream=127.0.0.1:7003"+installSection)
	hosttest.Sh(t, "systemctl daemon-reload && systemctl enable --now p.socket && systemctl start p.service")
	serviceIs(t, s, "p.service", resource.Blocked, "no")
	declare(t, s, "p.service", isEnabled, isRunning)

	must(s.Pause("p.service"))
	// The connection asks for the paused service until systemd closes the socket, which may be before Dial returns.
	c, err := net.Dial("tcp", "127.0.0.1:7003")
	if !errors.Is(err, syscall.ECONNRESET) {
		must(err)
		defer c.Close()
	}
	hosttest.Sh(t, "timeout 60 sh -c 'until systemctl is-failed p.socket; do sleep 0.1; done' && ! systemctl is-enabled p.service")
	serviceIs(t, s, "p.service", resource.Blocked, "no")
	declare(t, s, "p.service", isEnabled, isRunning)
	serviceIs(t, s, "p.socket", "yes", "yes")

	// It is released only once its socket cannot start it.
	must(s.Pause("p.service"))
	must(s.Stop("p.service"))
	serviceIs(t, s, "p.service", resource.Blocked, "no")
	must(s.Stop("p.socket"))
	must(s.Stop("p.service"))
	serviceIs(t, s, "p.service", "no", "no")
}

// While units are suspended, as during a patch, the commands of package scripts must not leave them enabled or running. A
// former unit that someone else has enabled, and another instance of a template, are not affected.
func testSuspendedUnits(t *testing.T, s *Driver) {
	const daemon = "[Service]\nExecStart=/bin/sleep 1000" + installSection
	for _, name := range []string{"moved.service", "job.service", "shard@.service", "taken.service"} {
		writeUnit(t, name, daemon)
	}
	writeUnit(t, "moved.socket", "[Socket]\nListenStream=127.0.0.1:7013"+installSection)
	writeUnit(t, "job.timer", "[Timer]\nOnActiveSec=1ms"+installSection)
	hosttest.Sh(t, "systemctl daemon-reload && systemctl enable taken.service")
	s.declared = []resource.Resource{{Service: &resource.Service{Name: "job.timer"}, Stopped: true}}
	defer func() { s.declared = nil }()
	suspend := func() {
		t.Helper()
		expect.NoError(t, "Suspend", s.Suspend([]string{"job.timer"}, []string{"moved.service", "shard@1.service", "taken.service", "gone.service"}))
	}

	suspend()
	hosttest.Sh(t, "systemctl enable --now moved.socket moved && systemctl restart moved job.timer job shard@1 shard@2 taken")
	hosttest.Sh(t, "rm -rf /run/systemd/system/moved.service.d && systemctl daemon-reload && systemctl start moved") // as after a boot
	expect.NoError(t, "EndSuspension", s.EndSuspension())
	for _, name := range []string{"moved.service", "moved.socket", "job.timer", "job.service", "shard@1.service"} {
		serviceIs(t, s, name, "no", "no")
	}
	serviceIs(t, s, "shard@2.service", "no", "yes")
	serviceIs(t, s, "taken.service", "yes", "yes")

	// A placement runs again although a crashed agent has left its drop-ins.
	suspend()
	declare(t, s, "moved.service", isEnabled, isRunning)
	if left := SuspendedUnits(); len(left) > 0 {
		t.Errorf("the units %q are still suspended after Put, want none", left)
	}
}

// A process that survives the pause of its unit is reported as a leftover, with the command
// that ends it, and prevents a restart of an exclusive service.
func testLeftovers(t *testing.T, s *Driver) {
	pauseLeaves := func(name, want string) {
		t.Helper()
		expect.NoError(t, "Pause of "+name, s.Pause(name))
		state, _ := s.Read(name)
		if want == "" {
			expect.Equal(t, "the leftover of "+name, state[resource.FieldLeftover], "")
		} else {
			expect.Contains(t, "the leftover of "+name, state[resource.FieldLeftover], want)
		}
	}
	writeUnit(t, "k.service", "[Service]\nKillMode=none\nExecStart=/bin/sleep 1000"+installSection)
	s.declared = []resource.Resource{{Service: &resource.Service{Name: "k.service"}, Exclusive: true}}
	defer func() { s.declared = nil }()

	// With KillMode=none, the process survives every stop.
	declare(t, s, "k.service", isEnabled, isRunning)
	expect.Error(t, "Restart beside the previous run", s.Restart("k.service"), "must not run twice")
	pauseLeaves("k.service", "systemctl kill k.service")

	// It is still reported without its unit file, until it is killed.
	hosttest.Sh(t, "rm /etc/systemd/system/k.service")
	pauseLeaves("k.service", "systemctl kill k.service")
	hosttest.Sh(t, "systemctl kill k.service && while systemd-cgls -a | grep -A1 '.k[.]service' | grep -q sleep; do sleep 0.1; done")
	pauseLeaves("k.service", "")

	// The job of a timer stops with it, unless it is enabled itself.
	writeUnit(t, "j.service", "[Service]\nExecStart=/bin/sleep 1000"+installSection)
	writeUnit(t, "j.timer", "[Timer]\nOnActiveSec=1h")
	hosttest.Sh(t, "systemctl daemon-reload && systemctl enable --now j.service && systemctl start j.timer")
	pauseLeaves("j.timer", "systemctl stop j.service")
	hosttest.Sh(t, "systemctl disable j.service")
	pauseLeaves("j.timer", "")

	// The instances that a socket has started for its connections stop with it.
	writeUnit(t, "c@.service", "[Service]\nExecStart=/bin/sh -c 'touch /run/accepted; exec sleep 1000'")
	writeUnit(t, "c.socket", "[Socket]\nAccept=yes\nListenStream=127.0.0.1:7004"+installSection)
	declare(t, s, "c.socket", isEnabled, isRunning)
	hosttest.Sh(t, "bash -c ': </dev/tcp/127.0.0.1/7004'; timeout 60 sh -c 'until [ -e /run/accepted ]; do sleep 0.1; done'")
	pauseLeaves("c.socket", "")
	hosttest.Sh(t, "! systemctl --state=active list-units 'c@*' | grep c@")
}

// findProcess returns the first process in a control group or below it, under whichever root has that group.
func TestFindProcess(t *testing.T) {
	roots := []string{t.TempDir(), t.TempDir()}
	for group, processes := range map[string]string{"empty": "", "nested": "", "nested/a": "7\n8\n", "nested/b": ""} {
		hosttest.PutText(t, roots[1], group+"/cgroup.procs", processes)
	}
	for group, want := range map[string]string{"/empty": "", "/missing": "", "/nested": "7"} {
		got, err := findProcess(roots, group)
		expect.NoError(t, "findProcess in "+group, err)
		expect.Equal(t, "the process in "+group, got, want)
	}
}

// Disabling a unit deletes its aliases and the link to its file. A linked unit must still start
// again afterward, and disabling a unit under its alias is refused.
func testLinkedUnit(t *testing.T, s *Driver) {
	hosttest.Sh(t, `printf '[Service]\nExecStart=/bin/sleep 1000\n[Install]\nWantedBy=multi-user.target\n' >/srv/l.service
		ln -s /srv/l.service /etc/systemd/system/`)
	declare(t, s, "l.service", isEnabled, isRunning)
	declare(t, s, "l.service", isDisabled, isStopped)
	declare(t, s, "l.service", isEnabled, isRunning)

	writeUnit(t, "own.service", "[Service]\nExecStart=/bin/sleep 1000"+installSection+"Alias=other.service\n")
	declare(t, s, "own.service", isEnabled, isRunning)
	expect.Error(t, "Put", s.Put(&resource.Service{Name: "other.service", Enabled: new(bool)}), "declare own.service instead")
	if err := s.Stop("other.service"); err != nil {
		t.Errorf("Stop: %v", err)
	}
	serviceIs(t, s, "own.service", "no", "no")
}

// The survey lists the failed and installed units, and the running ones that a reboot would not bring back.
func testSurvey(t *testing.T) {
	writeUnit(t, "booted.service", "[Service]\nExecStart=/bin/sleep 1000"+installSection)
	writeUnit(t, "byhand.service", "[Service]\nExecStart=/bin/sleep 1000"+installSection)
	writeUnit(t, "bad.service", "[Service]\nType=oneshot\nExecStart=/bin/false\n")
	hosttest.Sh(t, "systemctl enable --now booted; systemctl start byhand; ! systemctl start bad")
	defer hosttest.Sh(t, "systemctl stop booted byhand")
	var s api.Services
	testbed.WaitForSuccess(t, "a survey within its time limit", func() error {
		s = Survey(t.Context(), nil)
		if s.Unchecked != "" {
			return errors.New(s.Unchecked)
		}
		return nil
	})
	expectListed := func(what string, list []string, name string, want bool) {
		t.Helper()
		if got := slices.Contains(list, name); got != want {
			t.Errorf("whether %s is among %s: got %t, want %t; they are %v", name, what, got, want, list)
		}
	}
	const lost = "the units that a reboot would stop"
	expectListed(lost, s.Losses(nil), "byhand.service", true)
	expectListed(lost, s.Losses(nil), "booted.service", false)
	expectListed("the failed units", s.Failed, "bad.service", true)
	expectListed("the installed units", s.Installed, "booted.service", true)

	// A reboot would also lose a service whose file is gone, and a oneshot that has a stop command or runs before local-fs.target.
	// An ordinary oneshot that has finished is no loss.
	const oneshot = "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/true\n"
	writeUnit(t, "firstboot.service", oneshot+installSection)
	writeUnit(t, "tunnel.service", oneshot+"ExecStop=/bin/true"+installSection)
	writeUnit(t, "pool.service", "[Unit]\nDefaultDependencies=no\nBefore=local-fs.target\n"+oneshot+installSection)
	writeUnit(t, "renamed.service", "[Service]\nExecStart=/bin/sleep 1000\n")
	hosttest.Sh(t, "cd "+UnitDir+"; ln -s renamed.service former.service; rm booted.service; systemctl daemon-reload; systemctl start firstboot tunnel pool")
	defer hosttest.Sh(t, "systemctl stop firstboot tunnel pool")
	s = Survey(t.Context(), nil)
	for name, isLost := range map[string]bool{"booted.service": true, "tunnel.service": true, "pool.service": true, "firstboot.service": false} {
		expectListed(lost, s.Losses(nil), name, isLost)
	}
	expectListed("the installed units", s.Installed, "former.service", true) // an alias
}

// A service that systemd has just restarted three times counts as failed, although it now runs. A restart by the agent clears that.
func testCrashLoop(t *testing.T, s *Driver) {
	const failsThreeTimes = "echo >>/run/runs; test $$(wc -l </run/runs) -gt 3 && touch /run/fourth && exec sleep 1000"
	writeUnit(t, "loop.service", "[Service]\nRestart=always\nExecStart=/bin/sh -c '"+failsThreeTimes+"'")
	hosttest.Sh(t, "systemctl start loop; until [ -e /run/fourth ]; do sleep 0.1; done")
	expect.Contains(t, "the failure", readService(t, s, "loop.service")[resource.FieldFailure], "restarted it 3 times")
	if err := s.Restart("loop.service"); err != nil {
		t.Errorf("Restart: %v", err)
	}
	serviceIs(t, s, "loop.service", "no", "yes")
}
