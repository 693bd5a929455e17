package db

import (
	"context"
	"crypto/tls"
	"io"
	"maps"
	"net"
	"slices"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"muster.internal/internal/sys/safego"
)

// The monitor polls PostgreSQL over a connection of its own. While that connection still works, a
// firewall or relay can silently drop another one, and may even go on acknowledging its TCP segments.
// A time limit would detect the dropped connection, but would also end slow statements. Instead, the
// monitor looks for connections on which this process and the server both wait for each other.

// droppedAfterPolls is the number of consecutive polls by the monitor that must find this process and
// PostgreSQL waiting for each other before their connection counts as dropped.
const droppedAfterPolls = 6

// A trackedConn lets the monitor see whether this process waits for the server.
type trackedConn struct {
	net.Conn
	untrack  func()
	backend  atomic.Int64 // ID of the server process; 0 while connecting, which connect_timeout already limits
	waiting  atomic.Int32 // writes in progress, and reads whose result a caller awaits
	finished atomic.Int64 // reads and writes that have returned

	serverStarted time.Time // identifies the server; zero while connecting, and guarded by monitor.mu

	// Only the monitor's goroutine uses the following fields.
	lastFinished int64 // the value of the field finished at the previous poll
	stuckPolls   int   // consecutive polls that found both ends waiting
}

// Read increments c.finished when it returns. Unlike Write, it does not increment c.waiting, because
// after a slow write pgx can leave a background read pending on an idle connection. An awaitedReader
// counts the reads that a caller really waits for.
func (c *trackedConn) Read(p []byte) (int, error) {
	defer c.finished.Add(1)
	return c.Conn.Read(p)
}

func (c *trackedConn) Write(p []byte) (int, error) {
	c.waiting.Add(1)
	defer c.waiting.Add(-1)
	defer c.finished.Add(1)
	return c.Conn.Write(p)
}

// An awaitedReader marks its connection as waiting during each read. It sits between pgx's protocol
// decoder and pgx's background reader, so it sees only reads that a caller waits for.
type awaitedReader struct {
	io.Reader
	conn *trackedConn
}

func (r awaitedReader) Read(p []byte) (int, error) {
	r.conn.waiting.Add(1)
	defer r.conn.waiting.Add(-1)
	return r.Reader.Read(p)
}

// trackReads installs an awaitedReader in each connection that is made with config. The dial function
// of config must return a *trackedConn.
func trackReads(config *pgconn.Config) {
	build := config.BuildFrontend
	config.BuildFrontend = func(r io.Reader, conn io.Writer) *pgproto3.Frontend {
		return build(awaitedReader{r, trackedConnOf(conn)}, conn)
	}
}

func trackedConnOf(conn io.Writer) *trackedConn {
	if encrypted, ok := conn.(*tls.Conn); ok {
		conn = encrypted.NetConn()
	}
	return conn.(*trackedConn)
}

func (c *trackedConn) Close() error {
	defer c.untrack() // only afterwards, so that leaveOtherServers sees every connection that still works
	return c.Conn.Close()
}

// track wraps c so that the monitor watches it until it is closed. Canceling the context conns closes c.
func (m *monitor) track(conns context.Context, c net.Conn) net.Conn {
	t := &trackedConn{Conn: c}
	stop := safego.OnDone(conns, func() { c.Close() })
	t.untrack = func() {
		stop()
		m.mu.Lock()
		defer m.mu.Unlock()
		delete(m.tracked, t)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.tracked[t] = true
	return t
}

// identifyBackend records which server process serves c.
func identifyBackend(ctx context.Context, c *pgconn.PgConn) error {
	t := trackedConnOf(c.Conn())
	// The monitor ignores a connection whose backend is 0. No process has the ID -1, so this lets the
	// monitor notice if the following query is never answered.
	t.backend.Store(-1)
	pid, err := backendPID(ctx, c)
	t.backend.Store(pid)
	return err
}

// workingBackendsSQL selects the server processes of the current database user that are not waiting for their client.
const workingBackendsSQL = `
SELECT pid::bigint FROM pg_stat_activity WHERE usename = session_user AND coalesce(wait_event, '') NOT IN ('ClientRead', 'ClientWrite')`

// closeDropped closes each connection on which this process has waited for droppedAfterPolls polls,
// while the connection's server process was gone or was itself waiting for this process.
func (m *monitor) closeDropped(ctx context.Context, server *pgx.Conn) error {
	m.mu.Lock()
	all := slices.Collect(maps.Keys(m.tracked))
	m.mu.Unlock()
	var stuck []*trackedConn
	for _, c := range all {
		finished := c.finished.Load()
		if finished == c.lastFinished && c.waiting.Load() > 0 && c.backend.Load() != 0 {
			stuck = append(stuck, c)
		} else {
			c.lastFinished, c.stuckPolls = finished, 0
		}
	}
	if len(stuck) == 0 {
		return nil
	}
	rows, _ := server.Query(ctx, workingBackendsSQL) // CollectRows returns the error
	working, err := pgx.CollectRows(rows, pgx.RowTo[int64])
	if err != nil {
		return err
	}
	for _, c := range stuck {
		if slices.Contains(working, c.backend.Load()) {
			c.stuckPolls = 0
			continue
		}
		c.stuckPolls++
		if c.stuckPolls >= droppedAfterPolls {
			m.log.Warn("a database connection was dropped silently; reconnecting", "server_address", c.RemoteAddr().String())
			m.onReset() // idle connections were probably dropped too
			c.Close()
		}
	}
	return nil
}
