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
