// Package providertest starts real RabbitMQ and SeaweedFS servers on loopback.
package providertest

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"muster.internal/internal/testbed"
)

// Admin and Password are the administrator's login on both servers. The password has characters that
// need percent-encoding in a URL.
const (
	Admin    = "admin"
	Password = "planted/admin+password"
)

// A Server is a process that keeps its data when it is stopped and started.
type Server struct {
	// API is the HOST:PORT of the HTTP API. AMQP is the HOST:PORT to which RabbitMQ's clients connect.
	API, AMQP string
	// Env lets commands such as rabbitmqctl reach the server.
	Env []string

	t     testing.TB
	dir   string
	argv  []string
	ready func() bool
	cmd   *exec.Cmd
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Start starts the server and waits until it is ready.
func (s *Server) Start() {
	s.t.Helper()
	log, err := os.Create(filepath.Join(s.dir, "output"))
	check(s.t, err)
	defer log.Close()
	s.cmd = exec.Command(s.argv[0], s.argv[1:]...)
	s.cmd.Dir, s.cmd.Env = s.dir, s.Env
	s.cmd.Stdout, s.cmd.Stderr = log, log
	s.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGTERM}
	check(s.t, s.cmd.Start())
	if !testbed.Poll(s.ready) {
		output, _ := os.ReadFile(log.Name())
		s.t.Fatalf("%s did not start:\n%s", s.argv[0], output)
	}
}

// Signal sends a signal to the server's processes.
func (s *Server) Signal(sig syscall.Signal) { check(s.t, syscall.Kill(-s.cmd.Process.Pid, sig)) }

// Stop shuts the server down cleanly, and waits until it has exited.
func (s *Server) Stop() {
	check(s.t, s.cmd.Process.Signal(syscall.SIGTERM))
	_ = s.cmd.Wait() // the error only reports the signal
	s.cmd = nil
}

// kill kills the server if it is running. If the test has failed, it first logs the end of the output.
func (s *Server) kill() {
	if s.t.Failed() {
		output, _ := os.ReadFile(filepath.Join(s.dir, "output"))
		s.t.Logf("%s:\n%s", s.argv[0], output[max(0, len(output)-3000):])
	}
	if s.cmd != nil {
		s.Signal(syscall.SIGKILL)
		_ = s.cmd.Wait() // the error only reports the signal
	}
}

// Shell runs a script with s.Env, and fails the test if it fails.
func (s *Server) Shell(script string) {
	s.t.Helper()
	cmd := exec.Command("sh", "-ec", script)
	cmd.Dir, cmd.Env = s.dir, s.Env
	if out, err := cmd.CombinedOutput(); err != nil {
		s.t.Fatalf("%s: %v\n%s", script, err, out)
	}
}

func responds(url string) bool {
	resp, err := (&http.Client{Timeout: 10 * time.Second}).Get(url)
	if err != nil {
		return false
	}
	return resp.Body.Close() == nil && resp.StatusCode < 500
}

// SeaweedFS starts an S3 server with a writable IAM API. weed is the path of SeaweedFS's program. The
// server's Env has the variables ENDPOINT, ACCESS_KEY and SECRET_KEY.
func SeaweedFS(t testing.TB, weed string) *Server {
	port := strconv.Itoa(testbed.Port())
	s := &Server{t: t, dir: t.TempDir(), API: "127.0.0.1:" + port}
	s.argv = []string{
		weed, "server", "-s3", "-s3.iam.readOnly=false", "-dir=" + s.dir,
		"-ip=127.0.0.1", "-s3.port=" + port, "-s3.port.iceberg=0",
		"-master.volumeSizeLimitMB=64", "-volume.max=30", "-volume.preStopSeconds=0",
	}
	for _, name := range []string{
		"master.port", "master.port.grpc", "volume.port", "volume.port.grpc", "filer.port", "filer.port.grpc", "s3.port.grpc",
	} {
		s.argv = append(s.argv, "-"+name+"="+strconv.Itoa(testbed.Port()))
	}
	s.Env = append(os.Environ(), "AWS_ACCESS_KEY_ID="+Admin, "AWS_SECRET_ACCESS_KEY="+Password,
		"ACCESS_KEY="+Admin, "SECRET_KEY="+Password, "ENDPOINT=http://"+s.API)
	s.ready = func() bool { return responds("http://" + s.API) }
	t.Cleanup(s.kill)
	s.Start()
	return s
}

// RabbitMQ starts Debian's RabbitMQ with its management plugin. Env puts rabbitmqctl in PATH.
func RabbitMQ(t testing.TB) *Server {
	root := unpackedRabbitMQ(t)
	programs, _ := filepath.Glob(root + "/usr/lib/rabbitmq/lib/rabbitmq_server-*/sbin")
	if len(programs) != 1 {
		t.Fatalf("%s does not hold one RabbitMQ; delete it", root)
	}
	apiPort := testbed.Port()
	s := &Server{
		t:    t,
		dir:  t.TempDir(),
		API:  fmt.Sprint("127.0.0.1:", apiPort),
		AMQP: testbed.Address(),
		argv: []string{programs[0] + "/rabbitmq-server"},
	}
	check(t, os.WriteFile(s.dir+"/plugins", []byte("[rabbitmq_management]."), 0o600))
	config := fmt.Appendf(nil, `listeners.tcp.1 = %s
management.tcp.ip = 127.0.0.1
management.tcp.port = %d
default_user = %s
default_pass = %s
`, s.AMQP, apiPort, Admin, Password)
	check(t, os.WriteFile(s.dir+"/rabbitmq.conf", config, 0o600))
	// Erlang gets one scheduler, does not busy-wait, and listens only on loopback.
	const erlang = "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none -start_epmd false -kernel inet_dist_use_interface {127,0,0,1}"
	s.Env = []string{
		"PATH=" + programs[0] + ":" + root + "/usr/lib/erlang/bin:" + os.Getenv("PATH"), "HOME=" + s.dir, "LC_ALL=C.UTF-8",
		fmt.Sprint("ERL_EPMD_PORT=", testbed.Port()), "ERL_EPMD_ADDRESS=127.0.0.1",
		"RABBITMQ_NODENAME=test@localhost", fmt.Sprint("RABBITMQ_DIST_PORT=", testbed.Port()),
		"RABBITMQ_CONFIG_FILE=" + s.dir + "/rabbitmq.conf", "RABBITMQ_ENABLED_PLUGINS_FILE=" + s.dir + "/plugins",
		"RABBITMQ_MNESIA_BASE=" + s.dir + "/data", "RABBITMQ_LOG_BASE=" + s.dir + "/log",
		"RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=" + erlang, "RABBITMQ_CTL_ERL_ARGS=" + erlang,
	}

	// Start Erlang's port mapper here, because Erlang would start it as a daemon that outlives the test.
	mappers, _ := filepath.Glob(root + "/usr/lib/erlang/erts-*/bin/epmd")
	epmd := &Server{t: t, dir: t.TempDir(), Env: s.Env, argv: mappers, ready: func() bool { return true }}
	t.Cleanup(epmd.kill)
	epmd.Start()
	s.ready = func() bool {
		output, _ := os.ReadFile(s.dir + "/output")
		return bytes.Contains(output, []byte("completed with")) && responds("http://"+s.API)
	}
	t.Cleanup(s.kill)
	s.Start()
	return s
}

// unpackedRabbitMQ returns a cached directory with the files of Debian's RabbitMQ and Erlang packages.
// They are only unpacked, because installing them would start a broker on this machine.
func unpackedRabbitMQ(t testing.TB) string {
	cache, err := os.UserCacheDir()
	check(t, err)
	root := filepath.Join(cache, "muster-test", "rabbitmq")
	if _, err := os.Stat(root); err == nil {
		return root
	}
	testbed.Program(t, "apt-get")
	check(t, os.MkdirAll(filepath.Dir(root), 0o755))
	work, err := os.MkdirTemp(filepath.Dir(root), "rabbitmq")
	check(t, err)
	defer os.RemoveAll(work)
	(&Server{t: t, dir: work}).Shell(`apt-get download rabbitmq-server $(apt-cache depends --important --recurse rabbitmq-server | grep ^erlang-)
		for package in *.deb; do dpkg-deb -x "$package" root; done`)
	// The script erl has the path of Erlang's root built in, so point it at the cached directory.
	erl := work + "/root/usr/lib/erlang/bin/erl"
	script, err := os.ReadFile(erl)
	check(t, err)
	check(t, os.WriteFile(erl, []byte(strings.ReplaceAll(string(script), "=/usr/lib/erlang", "="+root+"/usr/lib/erlang")), 0o755))
	// It is no failure if the tests of another package have unpacked RabbitMQ in the meantime.
	if err := os.Rename(work+"/root", root); !os.IsExist(err) {
		check(t, err)
	}
	return root
}
