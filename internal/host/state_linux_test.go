package host

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"muster.internal/api/resource"
	"muster.internal/internal/host/hosttest"
)

// The login message shows the result of the last apply. The test uses the real paths,
// in a mount namespace where they are empty.
func TestBriefingAtLogin(t *testing.T) {
	if os.Getenv("MUSTER_AT_LOGIN") == "" {
		if err := exec.Command("unshare", "-m", "true").Run(); err != nil {
			t.Skipf("needs a mount namespace, and so root: %v", err)
		}
		hosttest.Run(t, exec.Command("unshare", "-m", "sh", "-ec", `exec 3<"$0"; mount -nt tmpfs none /run; mount -nt tmpfs none /var/lib; exec /proc/self/fd/3 -test.run '^TestBriefingAtLogin$'`, os.Args[0]), "MUSTER_AT_LOGIN=1", "TMPDIR=/run")
		return
	}
	const file = "/run/motd.d/muster-host" // where pam_motd looks
	b := newTestHost(t)
	b.run(hello, "apply", "-")
	b.state = stateDir
	b.run(hello, "apply", "-", "--dry-run")
	if _, err := os.Stat(file); err == nil {
		t.Error("the login message was written for a dry run or another state directory")
	}
	b.run(strings.Replace(hello, "hello", "planted", 1), "apply", "-")
	text, err := os.ReadFile(file)
	if s := string(text); err != nil || !strings.Contains(s, "1 kept") || !strings.Contains(s, "/etc/motd") || strings.Contains(s, "planted") {
		t.Fatalf("%v: %s", err, s)
	}
	if st, err := os.Stat(file); err != nil || st.Mode().Perm() != 0o644 {
		t.Errorf("the file is not world-readable: %v, %v", st, err)
	}
}

// asHost is the environment variable that makes the test binary act as muster-host, so
// that it can be killed. Its value is "traced" or "free".
const asHost = "MUSTER_TEST_AS_HOST"

// The main test process runs many agents and control planes, so it must not limit its
// memory or its threads.
func init() {
	if os.Getenv(asHost) == "" {
		limitMemory = func(*resource.Declaration) func() { return func() {} }
		beginQuiet = func() func() { return func() {} }
	}
}
