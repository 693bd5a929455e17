package host

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"muster.internal/api/resource"
)

// Who logs in reads how the machine's own last apply went. The paths are the real
// ones, in a mount namespace in which they are empty.
func TestBriefingAtLogin(t *testing.T) {
	if os.Getenv("MUSTER_AT_LOGIN") == "" {
		if err := exec.Command("unshare", "-m", "true").Run(); err != nil {
			t.Skipf("needs a mount namespace, and so root: %v", err)
		}
		must(t, exec.Command("unshare", "-m", "sh", "-ec", `exec 3<"$0"; mount -nt tmpfs none /run; mount -nt tmpfs none /var/lib; exec /proc/self/fd/3 -test.run '^TestBriefingAtLogin$'`, os.Args[0]), "MUSTER_AT_LOGIN=1", "TMPDIR=/run")
		return
	}
	const file = "/run/motd.d/muster-host" // where pam_motd looks
	b := newBench(t)
	b.run(hello, "apply", "-")
	b.state = stateDir
	b.run(hello, "apply", "-", "--dry-run")
	if _, err := os.Stat(file); err == nil {
		t.Error("it tells of a dry run, or of another state directory")
	}
	b.run(strings.Replace(hello, "hello", "planted", 1), "apply", "-")
	text, err := os.ReadFile(file)
	if s := string(text); err != nil || !strings.Contains(s, "1 kept") || !strings.Contains(s, "/etc/motd") || strings.Contains(s, "planted") {
		t.Fatalf("%v: %s", err, s)
	}
	if st, err := os.Stat(file); err != nil || st.Mode().Perm() != 0o644 {
		t.Errorf("not everybody can read it: %v, %v", st, err)
	}
}

// asHost makes this test program be muster-host, as a process that can be
// killed: traced, or free.
const asHost = "MUSTER_TEST_AS_HOST"

// A process that is no host itself is many hosts at once, and their control planes.
func init() {
	if os.Getenv(asHost) == "" {
		thrift = func(*resource.Declaration) func() { return func() {} }
	}
}
