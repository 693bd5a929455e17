package controltest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control"
	"muster.internal/internal/control/recovery"
	"muster.internal/internal/statedir"
	"muster.internal/internal/testbed"
)

// Stopped closes the control plane and returns the configuration that opens it again.
func (p *Server) Stopped() control.Config {
	p.OK(p.Control.Close())
	if p.StoreURL == "" {
		return control.Config{Dir: p.Dir, Store: filepath.Join(p.Dir, "muster.db")}
	}
	return control.Config{Dir: p.Dir, Store: p.StoreURL}
}

// RestartWithSystemClock restarts the control plane so that it derives its time from the system clock, as
// in production, instead of using the test's clock. The system clock is simulated, and is ahead of real
// time by the given duration. The result holds that offset in nanoseconds, and the test may change it.
func (p *Server) RestartWithSystemClock(initial time.Duration) *atomic.Int64 {
	offset := new(atomic.Int64)
	offset.Store(int64(initial))
	p.OK(p.Control.Close())
	p.systemClock = func() time.Time { return time.Now().Add(time.Duration(offset.Load())) }
	p.Start()
	return offset
}

// Attention returns the messages of the status items of one kind.
func (p *Server) Attention(kind api.AttentionKind) string {
	p.Helper()
	s, err := p.Control.As(api.SystemCaller).FleetStatus(p.Context(), api.StatusFilter{})
	p.OK(err)
	var messages []string
	for _, item := range s.Attention {
		if item.Kind == kind {
			messages = append(messages, item.Message)
		}
	}
	return strings.Join(messages, "\n")
}

// WhileStopped stops the control plane, calls f, starts it again and reconnects the admin and
// the agents.
func (p *Server) WhileStopped(f func(), agents ...*Agent) {
	p.Helper()
	p.OK(p.Control.Close())
	f()
	p.Start()
	tok := MustCall(p, func(ctx context.Context) (api.Token, error) { return p.Anonymous.Login(ctx, p.FirstLogin) })
	p.Admin = p.Anonymous.WithToken(tok.Token)
	p.Full = p.Admin // Declare uses p.Full, but API keys are refused in recovery mode
	for _, h := range agents {
		h.connect(p)
	}
}

// CopyDatabase copies the database of a stopped control plane, and returns a function that puts
// the copy back. On PostgreSQL that function also works while the control plane runs, which simulates
// a failover to a stale standby.
func (p *Server) CopyDatabase() (restore func()) {
	if p.StoreURL == "" {
		file := filepath.Join(p.Dir, "muster.db")
		content, err := os.ReadFile(file)
		p.OK(err)
		return func() { p.OK(os.WriteFile(file, content, 0o600)) }
	}
	pg := ClusterOrSkip(p)
	name := pg.retire(p, p.StoreURL) // later tests must not reuse this database
	exec := func(format string) {
		_, err := pg.Admin.Exec(fmt.Sprintf(format, name))
		p.OK(err)
	}
	exec("CREATE DATABASE %[1]s_copy TEMPLATE %[1]s")
	return func() {
		exec("DROP DATABASE %s WITH (FORCE)")
		exec("CREATE DATABASE %[1]s TEMPLATE %[1]s_copy")
	}
}

// ForgetHistory deletes the audit checkpoints in the state directory, so that the control plane cannot
// tell from them that its database was rolled back. Restoring a whole machine has the same effect.
func (p *Server) ForgetHistory() { p.OK(os.RemoveAll(filepath.Join(p.Dir, "history"))) }

// Recovery returns the state of recovery mode.
func (p *Server) Recovery() api.Recovery {
	p.Helper()
	return MustCall(p, p.Admin.Recovery)
}

// EnterRecovery does what musterd restore does to the database.
func (p *Server) EnterRecovery() {
	s := p.OpenStore()
	p.OK(ErrorOf(s.Recovery.EnterRecovery(p.Context(), p.Clock(), api.SystemCaller, recovery.Evidence{Cause: "the database was restored"})))
	p.OK(s.Close())
}

// replicaDir returns a new state directory that has the control plane's master key.
func (p *Server) replicaDir() string {
	p.Helper()
	if p.isOnlyReplica {
		p.Fatal("a test that adds a replica must use ForEachServerWithReplicas")
	}
	dir := p.TempDir()
	key, err := os.ReadFile(filepath.Join(p.Dir, "master.key"))
	p.OK(err)
	p.OK(os.WriteFile(filepath.Join(dir, "master.key"), key, 0o600))
	return dir
}

// Replica starts a second control plane on the same database.
func (p *Server) Replica() *Server {
	p.Helper()
	q := &Server{TB: p.TB, Dir: p.replicaDir(), StoreURL: p.StoreURL, Logged: new(testbed.Buffer), Now: p.Clock()}
	q.Start()
	if _, err := statedir.ReadFirstLogin(q.Dir); !errors.Is(err, fs.ErrNotExist) {
		p.Errorf("the second control plane created another first operator: %v", err)
	}
	q.Secrets = p.Secrets
	q.Login()
	q.booterKey, q.EnrollKey = p.booterKey, p.EnrollKey
	q.ConnectBooter()
	return q
}

// RestartAndLogin restarts the control plane on the same database, and logs in again.
func (p *Server) RestartAndLogin() {
	p.Helper()
	p.OK(p.Control.Close())
	p.Start()
	p.Login()
}
