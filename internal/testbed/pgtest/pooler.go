package pgtest

import (
	"bytes"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"muster.internal/internal/testbed"
)

// Address returns the server's HOST:PORT.
func (p *Server) Address() string { return "127.0.0.1:" + strconv.Itoa(p.port) }

// Pooler runs PgBouncer in front of the server until the test ends, and returns its HOST:PORT.
func (p *Server) Pooler(t testing.TB, settings ...string) string {
	t.Helper()
	program := testbed.Program(t, "pgbouncer")
	port := strconv.Itoa(testbed.Port())
	file := filepath.Join(p.dir, "pgbouncer-"+port+".ini")
	config := fmt.Sprintf(`[databases]
* = host=127.0.0.1 port=%d user=muster
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = %s
unix_socket_dir =
auth_type = any
%s
`, p.port, port, strings.Join(settings, "\n"))
	credential, err := serverCredential(p.dir)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(file, []byte(config), 0o644); err != nil {
		t.Fatal(err)
	}
	var output bytes.Buffer
	cmd := exec.Command(program, file)
	cmd.Stderr = &output
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Credential: credential}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	stop := func() {
		_ = cmd.Process.Kill() // it may have exited already
		_ = cmd.Wait()
	}
	t.Cleanup(stop)
	listens := testbed.Poll(func() bool {
		c, err := net.Dial("tcp", "127.0.0.1:"+port)
		if err == nil {
			c.Close()
		}
		return err == nil
	})
	if !listens {
		stop()
		t.Fatalf("pgbouncer does not listen: %s", &output)
	}
	return "127.0.0.1:" + port
}
