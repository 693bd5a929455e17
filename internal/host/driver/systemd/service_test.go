package systemd

import (
	"errors"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/testbed"
)

func TestNotSystemd(t *testing.T) {
	if _, err := os.Stat("/run/systemd/system"); err == nil {
		testbed.RunsElsewhere(t, "on a machine without systemd")
	}
	if _, err := New().Read("ssh.service"); err == nil || !strings.Contains(err.Error(), "not started by systemd") {
		t.Error(err)
	}
}

func TestServicesForReal(t *testing.T) {
	testbed.Part(t, "drivers")
	hosttest.InContainer(t, "systemd-sysv,dbus", "TestServicesInside")
}

const (
	trap           = "/bin/sh -c 'trap \"exit 0\" TERM; while :; do sleep 0.1; done'"
	installSection = "\n[Install]\nWantedBy=multi-user.target\n"
)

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
	t.Run("survey", testSurvey)
	t.Run("crash loop", func(t *testing.T) { testCrashLoop(t, s) })
}

func writeUnit(t *testing.T, name, text string) {
	t.Helper()
	if err := os.WriteFile("/etc/systemd/system/"+name, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
}

func serviceIs(t *testing.T, s *Driver, name, enabled, running string) {
	t.Helper()
	current, err := s.Read(name)
	delete(current, resource.FieldInstance)
	if d := cmp.Diff(resource.State{resource.FieldEnabled: enabled, resource.FieldRunning: running}, current); d != "" || err != nil {
		t.Error(name, d, err)
	}
}

func declare(t *testing.T, s *Driver, name string, enabled, running bool) {
	t.Helper()
	if err := s.Put(&resource.Service{Name: name, Enabled: &enabled, Running: &running}); err != nil {
		t.Error(err)
	}
	serviceIs(t, s, name, resource.YesNo(enabled), resource.YesNo(running))
}

func testServiceLifecycle(t *testing.T, s *Driver) {
	if current, err := s.Read("a.service"); current != nil || err != nil {
		t.Errorf("a missing unit reads as %v, %v", current, err)
	}
	writeUnit(t, "a.service", "[Service]\nExecStart="+trap+installSection)
	serviceIs(t, s, "a.service", "no", "no")
	declare(t, s, "a.service", true, true)
	declare(t, s, "a.service", false, true)
	declare(t, s, "a.service", true, false)
	declare(t, s, "a.service", true, true)
	before := pidOf(t, s)
	if err := s.Restart("a.service"); err != nil {
		t.Error(err)
	}
	if after := pidOf(t, s); after == before || after == 0 {
		t.Errorf("it was not restarted: %d", after)
	}
	if err := s.Stop("a.service"); err != nil {
		t.Error(err)
	}
	serviceIs(t, s, "a.service", "no", "no")
	if err := s.Restore("a.service", resource.State{resource.FieldEnabled: "yes", resource.FieldRunning: "yes"}); err != nil {
		t.Error(err)
	}
	serviceIs(t, s, "a.service", "yes", "yes")
	if err := s.Stop("no-such.service"); err != nil {
		t.Error(err)
	}
}

func pidOf(t *testing.T, s *Driver) uint32 {
	t.Helper()
	p, err := s.bus.GetServicePropertyContext(t.Context(), "a.service", "MainPID")
	if err != nil {
		t.Fatal(err)
	}
	pid, _ := p.Value.Value().(uint32)
	return pid
}

// A corrected unit takes over from a start that never ends.
func testStuckStart(t *testing.T, s *Driver) {
	writeUnit(t, "stuck.service", "[Service]\nType=oneshot\nExecStart=/bin/sleep 1000"+installSection)
	if out, err := exec.Command("systemctl", "start", "--no-block", "stuck.service").CombinedOutput(); err != nil {
		t.Fatal(err, string(out))
	}
	// The clock of file times is coarse, so write the correction until it counts as later than the start.
	testbed.WaitFor(t, "the start counts as outdated", func() bool {
		u, err := s.readUnit("stuck.service")
		if err != nil {
			t.Fatal(err)
		}
		if u.isStarting() {
			writeUnit(t, "stuck.service", "[Service]\nExecStart=/bin/sleep 1000"+installSection)
		}
		return s.isStartOutdated(u)
	})
	declare(t, s, "stuck.service", true, true)
	declare(t, s, "stuck.service", false, false)
}

// systemd rereads a unit file only on reload.
func changedUnit(t *testing.T, s *Driver) {
	writeUnit(t, "b.service", "[Service]\nEnvironment=WHICH=one\nExecStart=/bin/sh -c 'echo $WHICH >/run/which; exec sleep 1000'"+installSection)
	declare(t, s, "b.service", true, true)
	writeUnit(t, "b.service", "[Service]\nEnvironment=WHICH=two\nExecStart=/bin/sh -c 'echo $WHICH >/run/which; exec sleep 1000'"+installSection)
	if err := s.Restart("b.service"); err != nil {
		t.Error(err)
	}
	testbed.WaitFor(t, "the service runs with its new unit file", func() bool {
		b, _ := os.ReadFile("/run/which")
		return string(b) == "two\n"
	})
	declare(t, s, "b.service", false, false)
	if err := os.Remove("/etc/systemd/system/b.service"); err != nil {
		t.Fatal(err)
	}
}

func refusedUnits(t *testing.T, s *Driver) {
	if err := os.Symlink("/dev/null", "/etc/systemd/system/masked.service"); err != nil {
		t.Fatal(err)
	}
	for name, text := range map[string]string{
		"exits.service": "[Service]\nExecStart=/bin/sh -c 'exit 3'" + installSection, "notify.service": "[Service]\nType=notify\nTimeoutStartSec=1\nExecStart=" + trap + installSection,
		"absent.service": "[Service]\nExecStart=/no/such/program" + installSection, "once.service": "[Service]\nType=oneshot\nExecStart=/bin/true" + installSection,
		"static.service": "[Service]\nExecStart=" + trap, "needs.service": "[Unit]\nRequires=exits-first.service\nAfter=exits-first.service\n[Service]\nExecStart=" + trap + installSection,
		"exits-first.service": "[Service]\nType=oneshot\nExecStart=/bin/false", "bad.service": "[Service]\nType=nonsense" + installSection,
		"deep.service":        "[Unit]\nBindsTo=needs.service\nAfter=needs.service\n[Service]\nExecStart=" + trap + installSection,
		"killed.service":      "[Service]\nExecStart=/bin/sh -c 'kill -9 $$$$'" + installSection,
		"passed-over.service": "[Unit]\nConditionPathExists=/\nConditionPathExists=!/etc\n[Service]\nExecStart=" + trap + installSection,
	} {
		writeUnit(t, name, text)
	}
	for name, words := range map[string]string{
		"exits.service": "its program failed (exit status 3)", "notify.service": "it timed out", "absent.service": "exit status 203",
		"once.service": "declare \"running\": false", "static.service": "has no [Install] section", "needs.service": "it needs exits-first.service, which has failed",
		"deep.service":   "it needs exits-first.service, which has failed: its program failed (exit status 1)",
		"masked.service": "systemctl unmask masked.service", "bad.service": "cannot use the unit file", "killed.service": "killed by a signal (signal 9, SIGKILL)",
		"passed-over.service": "the start was skipped because ConditionPathExists=!/etc is not met", "nowhere.service": "this machine has no unit nowhere.service",
	} {
		err := putFailing(t, s, name)
		if err == nil || !strings.Contains(err.Error(), words) {
			t.Errorf("%s: %v", name, err)
		} else {
			t.Log(err)
		}
	}
	declare(t, s, "static.service", false, true)
	declare(t, s, "once.service", true, false)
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
		if err := s.Halt(name); err != nil {
			t.Fatal(err)
		}
	}
	return nil
}

func testSocketUnit(t *testing.T, s *Driver) {
	listens := func(address string) bool {
		c, err := net.Dial("tcp", address)
		return err == nil && c.Close() == nil
	}
	writeUnit(t, "s.service", "[Service]\nExecStart=/bin/sleep 1000")
	writeUnit(t, "s.socket", "[Socket]\nListenStream=127.0.0.1:7001"+installSection)
	declare(t, s, "s.socket", true, true)
	hosttest.Sh(t, "systemctl start s.service")
	writeUnit(t, "s.socket", "[Socket]\nListenStream=127.0.0.1:7002"+installSection)
	if err := s.Restart("s.socket"); err != nil || listens("127.0.0.1:7001") || !listens("127.0.0.1:7002") {
		t.Errorf("the socket has not moved to its new port: %v", err)
	}
	serviceIs(t, s, "s.service", "no", "yes")
	if err := s.Stop("s.socket"); err != nil || listens("127.0.0.1:7002") {
		t.Errorf("the port is still open: %v", err)
	}
}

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
	declare(t, s, "p.service", true, true)

	must(s.Pause("p.service"))
	// The connection asks for the paused service until systemd closes the socket, which may be before Dial returns.
	c, err := net.Dial("tcp", "127.0.0.1:7003")
	if !errors.Is(err, syscall.ECONNRESET) {
		must(err)
		defer c.Close()
	}
	hosttest.Sh(t, "timeout 60 sh -c 'until systemctl is-failed p.socket; do sleep 0.1; done' && ! systemctl is-enabled p.service")
	serviceIs(t, s, "p.service", resource.Blocked, "no")
	declare(t, s, "p.service", true, true)
	serviceIs(t, s, "p.socket", "yes", "yes")

	// It is released only once its socket cannot start it.
	must(s.Pause("p.service"))
	must(s.Stop("p.service"))
	serviceIs(t, s, "p.service", resource.Blocked, "no")
	must(s.Stop("p.socket"))
	must(s.Stop("p.service"))
	serviceIs(t, s, "p.service", "no", "no")
}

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
		if err := s.Suspend([]string{"job.timer"}, []string{"moved.service", "shard@1.service", "taken.service", "gone.service"}); err != nil {
			t.Fatal(err)
		}
	}

	suspend()
	hosttest.Sh(t, "systemctl enable --now moved.socket moved && systemctl restart moved job.timer job shard@1 shard@2 taken")
	hosttest.Sh(t, "rm -rf /run/systemd/system/moved.service.d && systemctl daemon-reload && systemctl start moved") // as after a boot
	if err := s.EndSuspension(); err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"moved.service", "moved.socket", "job.timer", "job.service", "shard@1.service"} {
		serviceIs(t, s, name, "no", "no")
	}
	serviceIs(t, s, "shard@2.service", "no", "yes")
	serviceIs(t, s, "taken.service", "yes", "yes")

	// A placement runs again although a crashed agent has left its drop-ins.
	suspend()
	declare(t, s, "moved.service", true, true)
	if left := SuspendedUnits(); len(left) > 0 {
		t.Errorf("still suspended: %q", left)
	}
}

func testLeftovers(t *testing.T, s *Driver) {
	pauseLeaves := func(name, want string) {
		t.Helper()
		err := s.Pause(name)
		state, _ := s.Read(name)
		if left := state[resource.FieldLeftover]; err != nil || !strings.Contains(left, want) || want == "" && left != "" {
			t.Errorf("%s: %v, %v, want the leftover %q", name, state, err, want)
		}
	}
	writeUnit(t, "k.service", "[Service]\nKillMode=none\nExecStart=/bin/sleep 1000"+installSection)
	s.declared = []resource.Resource{{Service: &resource.Service{Name: "k.service"}, Exclusive: true}}
	defer func() { s.declared = nil }()
	declare(t, s, "k.service", true, true)
	if err := s.Restart("k.service"); err == nil || !strings.Contains(err.Error(), "must not run twice") {
		t.Errorf("a restart beside the previous run: %v", err)
	}
	pauseLeaves("k.service", "systemctl kill k.service")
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

	writeUnit(t, "c@.service", "[Service]\nExecStart=/bin/sh -c 'touch /run/accepted; exec sleep 1000'")
	writeUnit(t, "c.socket", "[Socket]\nAccept=yes\nListenStream=127.0.0.1:7004"+installSection)
	declare(t, s, "c.socket", true, true)
	hosttest.Sh(t, "bash -c ': </dev/tcp/127.0.0.1/7004'; timeout 60 sh -c 'until [ -e /run/accepted ]; do sleep 0.1; done'")
	pauseLeaves("c.socket", "")
	hosttest.Sh(t, "! systemctl --state=active list-units 'c@*' | grep c@")
}

func TestFindProcess(t *testing.T) {
	roots := []string{t.TempDir(), t.TempDir()}
	for group, list := range map[string]string{"empty": "", "nested": "", "nested/a": "7\n8\n", "nested/b": ""} {
		dir := filepath.Join(roots[1], group)
		if err := errors.Join(os.MkdirAll(dir, 0o755), os.WriteFile(dir+"/cgroup.procs", []byte(list), 0o644)); err != nil {
			t.Fatal(err)
		}
	}
	for group, want := range map[string]string{"/empty": "", "/missing": "", "/nested": "7"} {
		if got, err := findProcess(roots, group); got != want || err != nil {
			t.Errorf("%s: %q, %v, want %q", group, got, err, want)
		}
	}
}

// Disabling a unit deletes its aliases and the link to its file.
func testLinkedUnit(t *testing.T, s *Driver) {
	hosttest.Sh(t, `printf '[Service]\nExecStart=/bin/sleep 1000\n[Install]\nWantedBy=multi-user.target\n' >/srv/l.service; ln -s /srv/l.service /etc/systemd/system/`)
	declare(t, s, "l.service", true, true)
	declare(t, s, "l.service", false, false)
	declare(t, s, "l.service", true, true)

	writeUnit(t, "own.service", "[Service]\nExecStart=/bin/sleep 1000"+installSection+"Alias=other.service\n")
	declare(t, s, "own.service", true, true)
	if err := s.Put(&resource.Service{Name: "other.service", Enabled: new(bool)}); err == nil || !strings.Contains(err.Error(), "declare own.service instead") {
		t.Error(err)
	}
	if err := s.Stop("other.service"); err != nil {
		t.Error(err)
	}
	serviceIs(t, s, "own.service", "no", "no")
}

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
	losses := s.Losses(nil)
	if !slices.Contains(losses, "byhand.service") || slices.Contains(losses, "booted.service") {
		t.Errorf("a reboot would stop %v", losses)
	}
	if !slices.Contains(s.Failed, "bad.service") || !slices.Contains(s.Installed, "booted.service") {
		t.Errorf("%+v", s)
	}

	const oneshot = "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/true\n"
	writeUnit(t, "firstboot.service", oneshot+installSection)
	writeUnit(t, "tunnel.service", oneshot+"ExecStop=/bin/true"+installSection)
	writeUnit(t, "pool.service", "[Unit]\nDefaultDependencies=no\nBefore=local-fs.target\n"+oneshot+installSection)
	writeUnit(t, "renamed.service", "[Service]\nExecStart=/bin/sleep 1000\n")
	hosttest.Sh(t, "cd "+UnitDir+"; ln -s renamed.service former.service; rm booted.service; systemctl daemon-reload; systemctl start firstboot tunnel pool")
	defer hosttest.Sh(t, "systemctl stop firstboot tunnel pool")
	s = Survey(t.Context(), nil)
	for name, isLost := range map[string]bool{"booted.service": true, "tunnel.service": true, "pool.service": true, "firstboot.service": false} {
		if slices.Contains(s.Losses(nil), name) != isLost {
			t.Errorf("%s: a reboot would stop %v", name, s.Losses(nil))
		}
	}
	if !slices.Contains(s.Installed, "former.service") {
		t.Errorf("the alias is not among %v", s.Installed)
	}
}

func testCrashLoop(t *testing.T, s *Driver) {
	writeUnit(t, "loop.service", "[Service]\nRestart=always\nExecStart=/bin/sh -c 'echo >>/run/runs; test $$(wc -l </run/runs) -gt 3 && touch /run/fourth && exec sleep 1000'")
	hosttest.Sh(t, "systemctl start loop; until [ -e /run/fourth ]; do sleep 0.1; done")
	if state, err := s.Read("loop.service"); !strings.Contains(state[resource.FieldFailure], "restarted it 3 times") {
		t.Error(state, err)
	}
	if err := s.Restart("loop.service"); err != nil {
		t.Error(err)
	}
	serviceIs(t, s, "loop.service", "no", "yes")
}
