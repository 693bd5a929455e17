package fleet

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/statedir"
	"muster.internal/internal/testbed"
)

// erasedDiskSize is large enough to kill the agent during the overwrite.
const erasedDiskSize = 6 << 30

// A processSite runs musterd, muster-host and muster as processes, and logs a transcript.
type processSite struct {
	*testing.T
	dir string
}

// newProcessSite builds the programs. The test must be inNamespace.
func newProcessSite(t *testing.T) processSite {
	s := processSite{t, t.TempDir()}
	hosttest.Run(t, exec.Command("go", "build", "-o", s.dir+"/bin/",
		"../../../cmd/musterd", "../../../cmd/muster", "../../../cmd/muster-host"))
	hosttest.Run(t, exec.Command("ip", "link", "set", "lo", "up"))
	hosttest.Run(t, exec.Command("mount", "--make-rprivate", "/"))
	return s
}

// startControlPlane starts musterd, logs in, and writes an enrollment token to the file "token".
func (s processSite) startControlPlane() (stop func()) {
	stop = s.start("musterd --dir control --listen 127.0.0.1:8443", nil)
	s.waitFor("cat "+statedir.FirstLoginFile("control"), json.Valid)
	first, err := statedir.ReadFirstLogin(s.dir + "/control")
	if err != nil || os.WriteFile(s.dir+"/password", []byte(first.Password+"\n"), 0o600) != nil {
		s.Fatal(err)
	}
	s.await("muster auth login --url https://127.0.0.1:8443 --ca control/tls/ca.pem <password", "")
	var token struct{ Token string }
	s.waitFor("muster auth token issue -o json", func(out []byte) bool { return json.Unmarshal(out, &token) == nil })
	if err := os.WriteFile(s.dir+"/token", []byte(token.Token), 0o600); err != nil {
		s.Fatal(err)
	}
	return stop
}

func (s processSite) command(line string) *exec.Cmd {
	c := exec.Command("sh", "-c", "exec "+line)
	c.Dir, c.Env = s.dir, append(os.Environ(), "PATH="+s.dir+"/bin:"+os.Getenv("PATH"), "HOME="+s.dir, "XDG_CONFIG_HOME="+s.dir)
	return c
}

// run runs a command line, which must succeed or fail as expected and print want.
func (s processSite) run(succeeds bool, line, want string) {
	s.Helper()
	out, err := s.command(line).CombinedOutput()
	fmt.Fprintf(s.Output(), "$ %s\n%s", line, out)
	if (err == nil) != succeeds || !strings.Contains(string(out), want) {
		s.Fatalf("exit status: %v; want %q", err, want)
	}
}

// start runs a command line in the background, and returns a function that kills it.
func (s processSite) start(line string, log io.Writer) (kill func()) {
	c := s.command(line)
	c.Stdout, c.Stderr = log, log
	if err := c.Start(); err != nil {
		s.Fatal(err)
	}
	fmt.Fprintf(s.Output(), "$ %s &\n", line)
	kill = func() { c.Process.Kill(); c.Wait() }
	s.Cleanup(kill)
	return kill
}

func (s processSite) waitFor(line string, done func(out []byte) bool) {
	s.Helper()
	testbed.WaitForSuccess(s, line, func() error {
		out, err := s.command(line).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w\n%s", err, out)
		}
		if !done(out) {
			return fmt.Errorf("it printed:\n%s", out)
		}
		return nil
	})
}

// await repeats a command line until its output matches a regular expression.
func (s processSite) await(line, pattern string) {
	s.Helper()
	s.waitFor(line, func(out []byte) bool {
		matches := regexp.MustCompile(pattern).Match(out)
		if matches {
			fmt.Fprintf(s.Output(), "$ %s\n%s", line, out)
		}
		return matches
	})
}

// plugDisk makes a loop device with a file system and random data appear in block, which stands in
// for /sys/block.
func (s processSite) plugDisk(block, serial string, size int64) (device string) {
	file := filepath.Join(s.dir, serial)
	hosttest.Run(s.T, exec.Command("truncate", "-s", fmt.Sprint(size), file))
	hosttest.Run(s.T, exec.Command("mkfs.ext4", "-q", "-L", "old-data", file))
	device = strings.TrimSpace(hosttest.Run(s.T, exec.Command("losetup", "-f", "--show", file)))
	s.Cleanup(func() { exec.Command("losetup", "-d", device).Run() })
	f, err := os.OpenFile(device, os.O_WRONLY, 0)
	if err != nil {
		s.Fatal(err)
	}
	_, err = f.WriteAt([]byte(rand.Text()), size-4096)
	var st unix.Stat_t
	dir := filepath.Join(block, filepath.Base(device))
	err = errors.Join(err, f.Sync(), f.Close(), unix.Stat(device, &st), os.MkdirAll(dir+"/device", 0o755), os.MkdirAll(dir+"/queue", 0o755))
	for name, text := range map[string]string{"device/type": "0", "device/vendor": "LAB", "device/model": "DISK", "size": fmt.Sprint(size / 512), "queue/rotational": "1",
		"device/vpd_pg80": "\x00\x80\x00" + string(rune(len(serial))) + serial, "dev": fmt.Sprintf("%d:%d", unix.Major(st.Rdev), unix.Minor(st.Rdev))} {
		err = errors.Join(err, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644))
	}
	if err != nil {
		s.Fatal(err)
	}
	return device
}

// The agent is killed during an erasure and resumes it. The certificate is verified after the
// control plane has stopped. The agent sees only two loop devices.
func TestErasureForReal(t *testing.T) {
	testbed.Part(t, "safety")
	t.Parallel()
	if !inNamespace(t) {
		return
	}
	s := newProcessSite(t)
	block := t.TempDir()
	device, other := s.plugDisk(block, "LAB7X1", erasedDiskSize), s.plugDisk(block, "LAB7X2", 64<<20)
	if err := unix.Mount(block, "/sys/block", "", unix.MS_BIND, ""); err != nil {
		t.Fatal(err)
	}
	otherData := hosttest.Run(t, exec.Command("sha256sum", other))

	stopControlPlane := s.startControlPlane()
	const node = "5ca1ab1e-0000-4000-8000-000000000001"
	s.run(true, "muster-host enroll --state agent --token @token --uuid "+node, "")
	killAgent := s.start("muster-host run --state agent", t.Output())
	s.await("muster disk ls --unadopted", "LAB7X1")
	s.await("muster machine ls", " connected")
	s.run(true, "muster disk ls --unadopted", "cannot adopt: it contains ext4")

	s.run(false, "muster disk erase "+node+" LAB7X1 --yes --serial LAB7X1", "shared")
	s.run(true, "muster machine set "+node+" --ownership fleet", "")
	s.run(false, "muster disk erase "+node+" LAB7X1 --yes --serial LAB7X2", "nothing was changed")
	mounted := t.TempDir()
	hosttest.Run(t, exec.Command("mount", "-o", "ro,noload", other, mounted))
	s.run(false, "muster disk erase "+node+" LAB7X2 --yes --serial LAB7X2 --wait", "mounted at")
	hosttest.Run(t, exec.Command("umount", mounted))
	s.run(false, "muster disk erasure certificate LAB7X2", "has no certificate")

	s.run(true, "muster disk erase "+node+" LAB7X1 --reason 'return to vendor' --yes --serial LAB7X1", "approved")
	s.waitFor("muster disk erasure show LAB7X1 -o json", func(out []byte) bool {
		var e api.Erasure
		if json.Unmarshal(out, &e) == nil && e.State.Ended() {
			t.Fatalf("it ended before it could be interrupted: %s", out)
		}
		return e.Progress != nil && e.Progress.Done > 0
	})
	killAgent()
	fmt.Fprintln(t.Output(), "# muster-host was killed with SIGKILL")
	s.run(true, "muster disk erasure ls", "running")
	s.run(false, "muster disk adopt "+node+" LAB7X1", "is being erased")
	s.run(false, "muster disk erasure cancel LAB7X1", "it has started")
	s.start("muster-host run --state agent", t.Output())
	s.run(true, "muster disk erasure show LAB7X1 --wait --timeout 20m", "resumed")
	s.run(true, fmt.Sprintf("cmp --bytes %d %s /dev/zero", erasedDiskSize, device), "")
	if now := hosttest.Run(t, exec.Command("sha256sum", other)); now != otherData {
		t.Error("the other disk has changed")
	}
	s.run(true, "muster disk erasure certificate LAB7X1 >LAB7X1.json", "")
	s.run(true, "muster disk adopt "+node+" LAB7X1", "adopted")

	stopControlPlane()
	fmt.Fprintln(t.Output(), "# musterd was stopped")
	s.run(true, "cat LAB7X1.json", "return to vendor")
	s.run(true, "muster disk erasure verify LAB7X1.json --ca control/tls/ca.pem", "the certificate is valid")
	s.run(true, "sed s/LAB7X1/LAB7X2/ LAB7X1.json >forged.json", "")
	s.run(false, "muster disk erasure verify forged.json --ca control/tls/ca.pem", "was altered")
}
