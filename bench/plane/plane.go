//go:build linux

// Package plane runs a real musterd on loopback, for benchmarks and tests.
// It takes no measurements itself.
package plane

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/testbed"
)

// A Musterd is a musterd process and an admin client for it.
type Musterd struct {
	Dir      string
	CA       []byte
	Admin    *client.Client
	Token    string // the token that Admin uses
	Password string // the password of the operator "admin"

	program, address, store string
	flags                   []string
	cmd                     *exec.Cmd
}

// Start creates a control plane with SQLite in a temporary directory, starts it and logs in.
// flags are passed to the server.
func Start(ctx context.Context, program string, flags ...string) (*Musterd, error) {
	return StartOn(ctx, program, "", flags...)
}

// StartOn is like Start. Unless store is "", it is the URL of an empty PostgreSQL database to use.
func StartOn(ctx context.Context, program, store string, flags ...string) (*Musterd, error) {
	m, err := newMusterd(program, store)
	if err != nil {
		return nil, err
	}
	m.flags = flags
	if err := m.Serve(ctx); err != nil {
		m.Close()
		return nil, err
	}
	if err := m.login(ctx); err != nil {
		m.Close()
		return nil, err
	}
	return m, nil
}

// StartReplica starts another musterd on m's PostgreSQL database, with a state directory of
// its own.
func (m *Musterd) StartReplica(ctx context.Context) (_ *Musterd, err error) {
	r, err := newMusterd(m.program, m.store)
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			r.Close()
		}
	}()
	r.CA, r.Token = m.CA, m.Token
	key, err := os.ReadFile(filepath.Join(m.Dir, "master.key"))
	if err != nil {
		return nil, err
	}
	if err := os.WriteFile(filepath.Join(r.Dir, "master.key"), key, 0o600); err != nil {
		return nil, err
	}
	if err := r.Serve(ctx); err != nil {
		return nil, err
	}
	if r.Admin, err = r.Client(r.Token, client.Trust{CA: r.CA}); err != nil {
		return nil, err
	}
	return r, nil
}

func newMusterd(program, store string) (m *Musterd, err error) {
	m = &Musterd{store: store, address: testbed.Address()} // the address stays the same across restarts
	if m.program, err = filepath.Abs(program); err != nil {
		return nil, err
	}
	m.Dir, err = os.MkdirTemp("", "muster-bench-plane")
	return m, err
}

// arguments returns a command line for musterd that selects m's directory and database.
func (m *Musterd) arguments(more ...string) []string {
	if m.store != "" {
		more = append(more, "--store", m.store)
	}
	return append([]string{"--dir", m.Dir}, more...)
}

// Serve starts the process and waits until it accepts connections.
func (m *Musterd) Serve(ctx context.Context) error {
	m.cmd = exec.Command(m.program, append(m.arguments("--listen", m.address, "--advertise", m.URL()), m.flags...)...)
	log, err := os.OpenFile(filepath.Join(m.Dir, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	m.cmd.Stdout, m.cmd.Stderr = log, log
	m.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := m.cmd.Start(); err != nil {
		return err
	}
	for range 600 {
		c, err := net.DialTimeout("tcp", m.address, time.Second)
		if err == nil {
			c.Close()
			return nil
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(50 * time.Millisecond):
		}
	}
	text, _ := os.ReadFile(filepath.Join(m.Dir, "log"))
	return fmt.Errorf("musterd is not listening on %s: %s", m.address, text)
}

// login resets the admin password with musterd's local command and logs in with it.
func (m *Musterd) login(ctx context.Context) error {
	out, err := exec.CommandContext(ctx, m.program, m.arguments("reset-password", "admin")...).Output()
	if err != nil {
		return fmt.Errorf("musterd reset-password: %w", err)
	}
	if m.CA, err = os.ReadFile(filepath.Join(m.Dir, "tls", "ca.pem")); err != nil {
		return err
	}
	anonymous, err := m.Client("", client.Trust{CA: m.CA})
	if err != nil {
		return err
	}
	m.Password = strings.TrimSpace(string(out))
	t, err := anonymous.Login(ctx, api.Login{Name: "admin", Password: m.Password})
	if err != nil {
		return err
	}
	m.Admin, m.Token = anonymous.WithToken(t.Token), t.Token
	return nil
}

// URL returns the control plane's URL.
func (m *Musterd) URL() string { return "https://" + m.address }

// Client returns a client for the control plane. The token may be empty.
func (m *Musterd) Client(token string, t client.Trust) (*client.Client, error) {
	return client.New(m.URL(), token, t)
}

// Enroll issues an enrollment token, and redeems it for a machine as an agent does. To save a handshake for
// each machine, it uses the connections of m.Admin.
func (m *Musterd) Enroll(ctx context.Context, machine api.EnrollRequest) (c setup.Credential, r api.EnrollReply, err error) {
	issued, err := m.Admin.IssueEnrollmentToken(ctx, api.IssueEnrollmentTokenRequest{})
	if err != nil {
		return c, r, err
	}
	token, err := enrolltoken.Decode(issued.Token)
	if err != nil {
		return c, r, err
	}
	return nodeclient.Enrollment{
		Token: token, CA: m.CA, API: m.Admin.WithToken(""), Machine: machine,
		Sleep: ctxtime.Sleep, Log: func(text string) { fmt.Println("  enrolling:", text) },
	}.Redeem(ctx)
}

// Kill sends SIGKILL and waits for the process to exit.
func (m *Musterd) Kill() error {
	if err := m.cmd.Process.Kill(); err != nil {
		return err
	}
	m.cmd.Wait() // the error only reports the kill
	return nil
}

// Pid returns the process ID, which changes with each call to Serve.
func (m *Musterd) Pid() int { return m.cmd.Process.Pid }

// Close kills the process and removes its directory.
func (m *Musterd) Close() {
	if m.cmd != nil && m.cmd.Process != nil {
		m.Kill()
	}
	os.RemoveAll(m.Dir)
}
