// Package pgtest starts private PostgreSQL servers for tests. It is separate from testbed
// so that other test binaries do not link the driver.
package pgtest

import (
	"bytes"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"syscall"

	_ "github.com/jackc/pgx/v5/stdlib" // registers the "pgx" driver

	"muster.internal/internal/testbed"
)

// ErrNoPostgres is returned if PostgreSQL is not installed, or if the test run is not a thorough one
// (see testbed.Thorough). It is the only error that justifies skipping a test; a server that
// fails to start must fail the test.
var ErrNoPostgres = errors.New("skipping the PostgreSQL tests")

// A Server is a private PostgreSQL server on loopback, without authentication.
type Server struct {
	Admin *sql.DB // for creating databases

	port   int
	dir    string
	server *os.Process
	ended  chan struct{}

	bin        string
	settings   []string
	credential *syscall.Credential // the user that the server runs as; nil for the current user
}

// Start starts a server without crash safety and waits until it responds. The server runs
// until Stop is called or this process exits.
func Start() (*Server, error) {
	if !testbed.Thorough() {
		return nil, fmt.Errorf("%w: set MUSTER_SUITE=thorough to run them", ErrNoPostgres)
	}
	return StartWith("--fsync=off", "--synchronous_commit=off", "--full_page_writes=off", "--wal_level=minimal", "--max_wal_senders=0",
		"--max_connections=200", "--shared_buffers=32MB", "--autovacuum=off", "--jit=off")
}

// StartWith is like Start, but does not depend on testbed.Thorough, and leaves PostgreSQL's
// defaults in place except for the given command-line settings.
func StartWith(settings ...string) (*Server, error) {
	return start(settings, "initdb", "-A", "trust", "-U", "muster", "-N", "-E", "UTF8", "--locale=C")
}

// StartStandby starts a standby server that replicates p. p must come from StartWith, because Start
// turns replication off.
func (p *Server) StartStandby() (*Server, error) {
	return start(p.settings, "pg_basebackup", "-d", p.URL(""), "--write-recovery-conf", "--checkpoint=fast", "--no-sync")
}

// start runs the given command, such as initdb, to fill a new data directory. It then starts a server
// with the given settings on that directory.
func start(settings []string, create ...string) (*Server, error) {
	installed, _ := filepath.Glob("/usr/lib/postgresql/*/bin/initdb")
	if len(installed) == 0 {
		return nil, fmt.Errorf("%w: the package postgresql is not installed", ErrNoPostgres)
	}
	dir, err := os.MkdirTemp("", "muster-pg")
	if err != nil {
		return nil, err
	}
	p := &Server{port: testbed.Port(), dir: dir, bin: filepath.Dir(installed[len(installed)-1]), settings: settings}
	if err := p.create(create); err != nil {
		p.Stop()
		return nil, fmt.Errorf("starting PostgreSQL: %w", err)
	}
	return p, nil
}

// URL returns the connection URL of a database.
func (p *Server) URL(database string) string {
	return fmt.Sprintf("postgres://muster@127.0.0.1:%d/%s?sslmode=disable", p.port, database)
}

// Shutdown stops the server cleanly, and keeps its files for Restart.
func (p *Server) Shutdown() {
	_ = p.server.Signal(syscall.SIGINT) // it may have exited already
	<-p.ended
}

// Pid returns the process ID of the server's main process.
func (p *Server) Pid() int { return p.server.Pid }

// Stop stops the server and removes its files.
func (p *Server) Stop() {
	if p.server != nil {
		_ = p.server.Signal(syscall.SIGQUIT) // it may have exited already
		<-p.ended
	}
	os.RemoveAll(p.dir)
}

func (p *Server) command(name string, args ...string) *exec.Cmd {
	cmd := exec.Command(filepath.Join(p.bin, name), append(args, "-D", filepath.Join(p.dir, "data"))...)
	cmd.Dir, cmd.SysProcAttr = p.dir, &syscall.SysProcAttr{Pdeathsig: syscall.SIGQUIT, Credential: p.credential}
	return cmd
}

// create runs the command argv, which fills the data directory, and then starts the server.
func (p *Server) create(argv []string) (err error) {
	if p.credential, err = serverCredential(p.dir); err != nil {
		return err
	}
	if out, err := p.command(argv[0], argv[1:]...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", argv[0], err, out)
	}
	return p.Restart()
}

// Restart starts a server after Shutdown, and waits until it responds.
func (p *Server) Restart() (err error) {
	args := []string{"-p", strconv.Itoa(p.port), "--listen_addresses=127.0.0.1", "--unix_socket_directories=" + p.dir}
	server := p.command("postgres", append(args, p.settings...)...)
	var output bytes.Buffer
	server.Stdout, server.Stderr = &output, &output
	if err := server.Start(); err != nil {
		return err
	}
	ended := make(chan struct{})
	p.server, p.ended = server.Process, ended
	go func() { _ = server.Wait(); close(ended) }()
	if p.Admin, err = sql.Open("pgx", p.URL("postgres")); err != nil {
		return err
	}
	testbed.Poll(func() bool {
		select {
		case <-ended:
			err = fmt.Errorf("server exited: %s", &output)
			return true
		default:
			err = p.Admin.Ping()
			return err == nil
		}
	})
	return err
}

// serverCredential returns the user to run the server as, or nil for the current user.
// PostgreSQL refuses to run as root, so for root it returns the postgres user and makes
// it the owner of dir.
func serverCredential(dir string) (*syscall.Credential, error) {
	if os.Geteuid() != 0 {
		return nil, nil
	}
	u, err := user.Lookup("postgres")
	if err != nil {
		return nil, err
	}
	uid, _ := strconv.Atoi(u.Uid)
	gid, _ := strconv.Atoi(u.Gid)
	return &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}, os.Chown(dir, uid, gid)
}
