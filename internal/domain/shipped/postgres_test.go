package shipped

import (
	"os/exec"
	"testing"

	"muster.internal/internal/testbed"
)

func TestPostgresWarnsOfPendingRestart(t *testing.T) {
	// The program loads the functions of replica.py, and replaces those that ask Patroni and etcd.
	const program = `import sys
sys.modules["yaml"] = sys
exec(open("postgres/replica.py").read().split("if os.getuid() == 0:")[0])
wrong_version, reaches_etcd = lambda: None, lambda: True
read_config = lambda: {"scope": "db", "name": "b", "etcd3": {"cert": "/proc/self/stat"}}
get = {"/config": {"synchronous_mode_strict": True}, "/cluster": {"members": [
    {"name": "a", "role": "leader", "pending_restart_reason": {"max_connections": {}}},
    {"name": "b", "role": "sync_standby", "state": "streaming", "pending_restart_reason": {"hba_file": {}}}]}}.get
warnings()`
	const want = "warning PENDING_RESTART the change of max_connections is not in effect; run: muster module restart db\n"
	out, err := exec.Command(testbed.Program(t, "python3"), "-c", program).CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	if string(out) != want {
		t.Errorf("got %q, want %q", out, want)
	}
}
