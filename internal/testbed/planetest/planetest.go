// Package planetest runs a control plane in the test's process, for tests of real agents.
package planetest

import (
	"errors"
	"log/slog"
	"path/filepath"
	"syscall"
	"testing"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/control"
	"muster.internal/internal/control/db/dbtest"
	"muster.internal/internal/host/hosttest"
	"muster.internal/internal/statedir"
	"muster.internal/internal/testbed"
)

// A Plane is a real control plane with a logged-in administrator.
type Plane struct {
	*control.Control
	*testing.T
	Admin  *client.Client
	Token  string // the token that Admin uses
	Config control.Config
	// BeforeStart, if set, is called by Resume before the control plane serves or runs its tasks.
	BeforeStart func(*control.Control)
}

// Start starts a control plane in a new directory.
func Start(t *testing.T, config control.Config) *Plane {
	t.Helper()
	dir := t.TempDir()
	if config.Store == "" {
		if err := dbtest.CreateFile(t.Context(), filepath.Join(dir, "muster.db")); err != nil {
			t.Fatal(err)
		}
	}
	config.Dir, config.Log = dir, slog.New(slog.DiscardHandler)
	p := &Plane{T: t, Config: config}
	p.Resume()
	t.Cleanup(func() { p.Close() })
	anyone, err := client.New(p.URL(), "", client.Trust{Fingerprint: p.Fingerprint(), AnyTime: true})
	if err != nil {
		t.Fatal(err)
	}
	first, err := statedir.ReadFirstLogin(dir)
	if err != nil {
		t.Fatal(err)
	}
	tok, err := anyone.Login(t.Context(), api.Login{Name: first.Operator, Password: first.Password})
	if err != nil {
		t.Fatal(err)
	}
	p.Admin, p.Token = anyone.WithToken(tok.Token), tok.Token
	return p
}

// StartReplica starts another control plane on the same PostgreSQL database.
func (p *Plane) StartReplica(listen string) *Plane {
	p.Helper()
	q := &Plane{T: p.T, Config: p.Config, Token: p.Token}
	q.Config.Dir, q.Config.Listen = p.TempDir(), listen
	hosttest.MustRun(p.T, "cp", "-a", filepath.Join(p.Config.Dir, "master.key"), q.Config.Dir)
	q.Resume()
	p.Cleanup(func() { q.Close() })
	var err error
	if q.Admin, err = client.New(q.URL(), q.Token, client.Trust{Fingerprint: p.Fingerprint()}); err != nil {
		p.Fatal(err)
	}
	return q
}

// Resume starts the control plane with the state in p.Config.Dir. Use it to restart after Close.
func (p *Plane) Resume() {
	p.Helper()
	c, err := control.Open(p.Context(), p.Config)
	if err != nil {
		p.Fatal(err)
	}
	if p.BeforeStart != nil {
		p.BeforeStart(c)
	}
	// Retry while the address is in use. A child process that another test has just forked holds a copy
	// of the previous listener until it calls exec.
	testbed.Poll(func() bool {
		err = c.Start()
		return !errors.Is(err, syscall.EADDRINUSE)
	})
	if err != nil {
		c.Close()
		p.Fatal(err)
	}
	p.Control = c
}

// IssueToken issues an enrollment token. Unless asNode is "", the token enrolls a machine as that node.
func (p *Plane) IssueToken(asNode string) string {
	p.Helper()
	issued, err := p.Admin.IssueEnrollmentToken(p.Context(), api.IssueEnrollmentTokenRequest{AsNode: asNode})
	if err != nil {
		p.Fatal(err)
	}
	return issued.Token
}

// SendNodeCommand queues a command for a node.
func (p *Plane) SendNodeCommand(id string, kind api.CommandKind) {
	p.Helper()
	if _, err := p.Admin.SendCommand(p.Context(), id, kind); err != nil {
		p.Fatal(err)
	}
}

// CommandsDone reports whether the node has no pending commands.
func (p *Plane) CommandsDone(id string) bool {
	d, err := p.Admin.Node(p.Context(), id)
	return err == nil && len(d.Commands) == 0
}
