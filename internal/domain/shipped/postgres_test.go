package shipped

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"muster.internal/internal/testbed/expect"

	"go.yaml.in/yaml/v3"

	"muster.internal/internal/testbed"
)

// A changed setting that needs a restart is reported with the command that applies it. hba_file is left out, because Patroni
// lists that after some starts although nothing has changed.
func TestPostgresWarnsOfPendingRestart(t *testing.T) {
	// The program loads the functions of replica.py, and replaces those that ask Patroni and etcd.
	const program = `import sys
sys.modules["yaml"] = sys
exec(open("postgres/replica.py").read().split("if os.getuid() == 0")[0])
wrong_version, reaches_etcd = lambda: None, lambda: True
read_config = lambda: {"scope": "db", "name": "b", "postgresql": {"data_dir": ""}, "etcd3": {"cert": "/proc/self/stat"}}
get = {"/config": {"synchronous_mode_strict": True}, "/cluster": {"members": [
    {"name": "a", "role": "leader", "pending_restart_reason": {"max_connections": {}}},
    {"name": "b", "role": "sync_standby", "state": "streaming", "pending_restart_reason": {"hba_file": {}}}]}}.get
warnings()`
	const want = "warning PENDING_RESTART the change of max_connections is not in effect; run: muster module restart db\n"
	out, err := exec.Command(testbed.Program(t, "python3"), "-c", program).CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	expect.Equal(t, "the warnings", string(out), want)
}

// The module writes a password into Patroni's YAML configuration. Passwords with quotes, spaces or other YAML syntax must be
// read back unchanged from all three places.
func TestPatroniGetsThePasswordUnchanged(t *testing.T) {
	text, err := os.ReadFile("postgres/module.yaml")
	if err != nil {
		t.Fatal(err)
	}
	var m struct {
		Resources []struct {
			File struct{ Path, Template string }
		}
	}
	if err := yaml.Unmarshal(text, &m); err != nil {
		t.Fatal(err)
	}

	// The password is marked in the template of the configuration, and every other variable becomes "x".
	template := ""
	for _, r := range m.Resources {
		if r.File.Path == "/etc/patroni/config.yml" {
			template = strings.ReplaceAll(r.File.Template, "{{ secret_postgres_member_password }}", "PASSWORD")
		}
	}
	template = regexp.MustCompile(`\{\{ \S+ \}\}`).ReplaceAllString(template, "x")

	type login struct{ Password string }
	for _, password := range []string{`[it's #{a}: "$b%\n`, "two''quotes", " spaces ", "0123"} {
		var config struct {
			RestAPI    struct{ Authentication login }
			PostgreSQL struct{ Authentication map[string]login }
		}
		if err := yaml.Unmarshal([]byte(strings.ReplaceAll(template, "PASSWORD", password)), &config); err != nil {
			t.Fatalf("%q: %v", password, err)
		}
		logins := config.PostgreSQL.Authentication
		for _, got := range []login{config.RestAPI.Authentication, logins["superuser"], logins["replication"]} {
			if got.Password != password {
				t.Errorf("Patroni reads the password %q, want %q", got.Password, password)
			}
		}
	}
}

// The health check writes to the data directory as the user postgres. It must report a problem if that write fails or hangs.
func TestPostgresIsUnhealthyWithoutItsDisk(t *testing.T) {
	const problem = "a write to . failed or took over 7 seconds"
	for _, c := range []struct {
		name        string
		sync        string // the body of the stub
		limit       string // the seconds that replace the script's limit of 7
		wantProblem bool
	}{
		{name: "working", limit: "60"},
		{name: "failing", sync: "exit 1", limit: "60", wantProblem: true},
		{name: "frozen", sync: "exec sleep 60", limit: "0.1", wantProblem: true},
	} {
		n := newStubbedNode(t, "timeout", "flock", "sh", "touch", "sleep")
		n.stub("bash", "")
		n.stub("sync", `[ "$AS" = --reuid=postgres ] || exit 1; `+c.sync)
		n.stub("setpriv", `export AS="$1"; shift 3; exec "$@"`)
		if err := os.Mkdir(n.dir+"/pg_wal", 0o700); err != nil {
			t.Fatal(err)
		}
		out := n.run("postgres/health.sh", ".", "/run/", "", "timeout 7", "timeout "+c.limit)
		if got := strings.Contains(out, problem); got != c.wantProblem {
			t.Errorf("with a %s disk, health.sh reports %q: %t, want %t; its calls and output are:\n%s", c.name, problem, got, c.wantProblem, out)
		}
	}
}

func TestPostgresIsUnhealthyUnlessItAcceptsConnections(t *testing.T) {
	for _, c := range []struct {
		answer, status string
		wantProblem    bool
	}{
		{answer: "accepting connections", status: "0"},
		{answer: "rejecting connections", status: "1", wantProblem: true},
		{answer: "no response", status: "2", wantProblem: true},
	} {
		n := newStubbedNode(t)
		for _, name := range []string{"bash", "timeout", "sed"} {
			n.stub(name, "")
		}
		n.stub("stat", "echo 1000000000") // free bytes, so that the disk is not full
		n.stub("setpriv", "echo "+c.answer+"; exit "+c.status)
		out := n.run("postgres/health.sh", ".")
		problem := "does not accept connections (" + c.answer + ")"
		if got := strings.Contains(out, problem); got != c.wantProblem {
			t.Errorf("health.sh reports %q: %t, want %t; its calls and output are:\n%s", problem, got, c.wantProblem, out)
		}
	}
}

// A power cut can leave postmaster.pid empty, and PostgreSQL then refuses to start. The module removes such a file, but not
// one that has a process ID.
func TestPostgresStartsWithoutAnEmptyLockFile(t *testing.T) {
	for content, wantRemoved := range map[string]bool{"": true, "1234\n": false} {
		n := newStubbedNode(t)
		for _, name := range []string{"python3", "openssl", "tr", "mv", "rm"} {
			n.stub(name, "")
		}
		n.stub("sed", "echo .")
		n.write("members", "")
		n.write("passwords", "")
		n.write("postmaster.pid", content)
		calls := n.run("postgres/access.sh", "", "/etc/patroni/", "", "home=/var/lib/postgresql", "home=.")
		if removed := strings.Contains(calls, "rm -f ./postmaster.pid"); removed != wantRemoved {
			t.Errorf("access.sh removes a lock file that contains %q: %t, want %t; its calls and output are:\n%s", content, removed, wantRemoved, calls)
		}
	}
}

func TestPostgresNamesTheFullDiskOfACrashedPrimary(t *testing.T) {
	// The program loads the functions of replica.py, and shows them a disk without free space and a primary that is still starting.
	const program = `import sys, types
sys.modules["yaml"] = sys
exec(open("postgres/replica.py").read().split("if os.getuid() == 0")[0])
wrong_version, reaches_etcd = lambda: None, lambda: True
shutil.disk_usage = lambda path: types.SimpleNamespace(free=0)
read_config = lambda: {"name": "a", "postgresql": {"data_dir": "."}, "etcd3": {"cert": "/proc/self/stat"}}
get = {"/config": {}, "/cluster": {"members": [{"name": "a", "role": "leader", "state": "starting"}]}}.get
warnings()`
	out, err := exec.Command(testbed.Program(t, "python3"), "-c", program).CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	if !strings.HasPrefix(string(out), "warning DISK_LOW ") {
		t.Errorf("the warnings are %q, want them to begin with DISK_LOW", out)
	}
}

func TestPostgresIsUnhealthyOnAFullDisk(t *testing.T) {
	// stat prints the free blocks times their size. The disk is full below 16 MiB.
	for free, wantProblem := range map[string]bool{"4095 * 4096": true, "4096 * 4096": false} {
		n := newStubbedNode(t)
		for _, name := range []string{"bash", "timeout", "sed", "setpriv"} {
			n.stub(name, "")
		}
		n.stub("stat", "echo '"+free+"'")
		out := n.run("postgres/health.sh", ".")
		if got := strings.Contains(out, "is full"); got != wantProblem {
			t.Errorf("with %s bytes free, health.sh reports a full disk: %t, want %t; its calls and output are:\n%s", free, got, wantProblem, out)
		}
	}
}

// A primary whose health check has failed for a minute is killed, so that its standby takes over. A passed check starts that
// minute again. It is never killed without a running synchronous standby, during a pause or a stop, or without etcd. Each
// case gives the seconds at which it is killed.
func TestFailingPostgresPrimaryHandsOverAfterAMinute(t *testing.T) {
	// The program runs the service for 200 simulated seconds, after the given statement has changed the situation.
	const program = `import sys, types
sys.modules["yaml"] = sys
exec(open("postgres/replica.py").read().split("if os.getuid() == 0")[0])
FAILOVER_LOCK, now, healthy_at, is_stopping = sys.argv[1], 0, [], False
primary, standby = {"name": "a", "role": "leader"}, {"name": "b", "role": "sync_standby", "state": "running"}
cluster = {"members": [primary, standby]}
get = {"/config": {"ttl": 20}, "/cluster": cluster}.get
read_config, reaches_etcd = lambda: {"name": "a", "postgresql": {"data_dir": "."}}, lambda: True
def sleep(seconds):
    global now
    now += seconds
    if now > 200:
        sys.exit(0)
def run(command, **options):
    if command[1] == "kill":
        print("killed at", now)
    fails = now not in healthy_at if command[0] == "sh" else is_stopping
    return types.SimpleNamespace(returncode=int(fails))
time.sleep, time.monotonic, subprocess.run = sleep, lambda: now, run
exec(sys.argv[2])
failover()`
	for situation, want := range map[string]string{
		`pass`:                         "70\n",
		`healthy_at = [60]`:            "130\n",
		`healthy_at = [120]`:           "70\n190\n",
		`healthy_at = range(200)`:      "",
		`primary["name"] = "c"`:        "",
		`standby["role"] = "replica"`:  "",
		`standby["state"] = "stopped"`: "",
		`cluster["pause"] = True`:      "",
		`is_stopping = True`:           "",
		`reaches_etcd = lambda: False`: "",
	} {
		out, err := exec.Command(testbed.Program(t, "python3"), "-c", program, t.TempDir()+"/lock", situation).CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v: %s", situation, err, out)
		}
		allButTheSecond := regexp.MustCompile(`this primary .*\nkilled at `)
		if got := allButTheSecond.ReplaceAllString(string(out), ""); got != want {
			t.Errorf("with %s, the primary was killed at second %q, want %q", situation, got, want)
		}
	}
}

// A former primary accepts no connections after pg_rewind, until it has replayed WAL up to the time of the rewind. It is copied
// afresh if one of those files is neither in its own directory nor on the primary. Here, timeline 2 begins in file 5, and the
// standby must replay files 4 to 7.
func TestRewoundPostgresIsCopiedIfItsWALIsGone(t *testing.T) {
	// The program runs three rounds of the service. Every query of the local server fails.
	const program = `import sys, types
sys.modules["yaml"] = sys
exec(open("postgres/replica.py").read().split("if os.getuid() == 0")[0])
data, oldest, rounds = sys.argv[1], int(sys.argv[2]), iter(range(3))
read_config = lambda: {"scope": "db", "name": "b", "postgresql": {"bin_dir": "", "data_dir": data}}
get = {"/patroni": {"state": "starting"}, "/cluster": {"members": [{"name": "a", "role": "leader", "host": "a"}]}}.get
def sql(query, host=None):
    if not host:
        raise OSError("the database system is not yet accepting connections")
    return [f"{oldest:016X}"]
def run(command, **options):
    if "reinit" in command:
        sys.exit(0)
    return types.SimpleNamespace(stdout="""Latest checkpoint's REDO location:    0/4083640
Minimum recovery ending location:     0/7003240
Min recovery ending loc's timeline:   2
""")
time.sleep, subprocess.run = lambda seconds: next(rounds), run
try:
    repair()
except StopIteration:
    pass`
	type file struct{ timeline, number int }
	for _, c := range []struct {
		name     string
		local    []file
		oldest   string // the number of the primary's oldest file
		wantCopy bool
	}{
		{name: "all files are here", local: []file{{1, 4}, {2, 5}, {2, 6}, {2, 7}}, oldest: "9"},
		{name: "the primary has the rest", local: []file{{1, 4}, {2, 5}}, oldest: "6"},
		{name: "a file is gone", local: []file{{1, 4}, {2, 5}, {2, 7}}, oldest: "7", wantCopy: true},
		{name: "a file is here only in its diverged form", local: []file{{1, 4}, {1, 5}, {2, 6}, {2, 7}}, oldest: "6", wantCopy: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			data := t.TempDir()
			wal := filepath.Join(data, "pg_wal")
			expect.NoError(t, "os.Mkdir", os.Mkdir(wal, 0o700))
			history := []byte("1\t0/508DCB8\tno recovery target specified\n")
			expect.NoError(t, "os.WriteFile", os.WriteFile(filepath.Join(wal, "00000002.history"), history, 0o600))
			for _, f := range c.local {
				name := fmt.Sprintf("%08X%016X", f.timeline, f.number)
				expect.NoError(t, "os.WriteFile", os.WriteFile(filepath.Join(wal, name), nil, 0o600))
			}
			out, err := exec.Command(testbed.Program(t, "python3"), "-c", program, data, c.oldest).CombinedOutput()
			if err != nil {
				t.Fatalf("%v: %s", err, out)
			}
			expect.Equal(t, "whether the standby is copied", strings.Contains(string(out), "copying it afresh"), c.wantCopy)
		})
	}
}
