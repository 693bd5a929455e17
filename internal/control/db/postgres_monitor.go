package db

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/pressly/goose/v3/lock"

	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/sys/safego"
)

// The kernel of a frozen process still acknowledges TCP segments, so neither side of a connection
// notices a frozen peer. Each replica therefore runs a monitor, which detects both a frozen server and
// other replicas that are frozen while they hold a lock.
const (
	monitorInterval = time.Second
	// stalledAfter is how long a replica may stay silent while its database session holds a lock that
	// another replica needs. After that, the monitor of another replica ends the session.
	stalledAfter = 4 * time.Second
	// slowStalledAfter replaces stalledAfter for a replica whose last transaction took stalledAfter or
	// longer. Such a replica is slow rather than frozen, and might otherwise never finish a
	// transaction. slowStalledAfter must be less than lockTimeout.
	slowStalledAfter = 15 * time.Second
	// slowApplication is the application_name with which a transaction asks for slowStalledAfter.
	slowApplication = "muster (slow)"
	// serverSilence is how long the server may take to answer the monitor.
	serverSilence = 8 * time.Second
	// timelineMemory is how long a former primary is refused after its successor was last seen. A
	// former primary is recognized by its lower timeline, a number that every failover increases. The
	// refusal must end eventually, because a database restored from files also has a lower timeline.
	timelineMemory = time.Minute
)

// evictStalledSQL ends each session that holds a lock which another replica needs, and whose own
// replica has stopped talking to the server. Unlike PostgreSQL's timeouts, this covers every kind of
// lock and every point in the protocol, and spares slow sessions that block nobody. Its arguments are
// stalledAfter, slowApplication and slowStalledAfter, with the times in seconds.
const evictStalledSQL = `
SELECT coalesce(host(client_addr), 'local'), pg_terminate_backend(pid) FROM pg_stat_activity
WHERE application_name IN ('muster', $2)
AND (usename = session_user OR pg_has_role('pg_signal_backend', 'USAGE') AND usename LIKE 'muster%')
AND wait_event IN ('ClientRead', 'ClientWrite')
AND state_change < clock_timestamp() - make_interval(secs => CASE WHEN application_name = $2 THEN $3::float8 ELSE $1::float8 END)
AND pid IN (SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity
 WHERE application_name IN ('muster', $2) AND datname = current_database() AND wait_event_type = 'Lock')`

// A monitor watches the PostgreSQL server through a connection of its own, and can close every
// other connection of this process.
type monitor struct {
	log         *slog.Logger
	config      *pgx.ConnConfig
	primaryOnly bool   // see newMonitor
	onReset     func() // called after all connections were closed
	stop        func()
	abandoned   atomic.Bool // the server fell silent, and no connection has succeeded since

	mu         sync.Mutex
	conns      context.Context // canceling it closes every connection
	closeConns context.CancelFunc
	target     *pgx.ConnConfig // has the servers to connect to; see DB.SetHosts
	tracked    map[*trackedConn]bool
	primary    string    // address of the server that was last accepted
	readOnly   bool      // that server refuses writes, although it is no standby
	cluster    string    // the primary's cluster_name
	timeline   uint64    // the primary's timeline; every failover increases it
	timelineAt time.Time // when the primary was last seen
}

// newMonitor hooks a monitor into config. If the argument primaryOnly is true, connections are made
// only to the current primary, because any other server may have stale data in which revoked
// credentials are still valid.
func newMonitor(config *pgx.ConnConfig, primaryOnly bool, log *slog.Logger) *monitor {
	m := &monitor{log: log, config: config, primaryOnly: primaryOnly, target: config, tracked: map[*trackedConn]bool{}}
	m.conns, m.closeConns = context.WithCancel(context.Background())
	if primaryOnly {
		requested := config.ValidateConnect
		config.ValidateConnect = func(ctx context.Context, c *pgconn.PgConn) error {
			if requested != nil {
				if err := requested(ctx, c); err != nil {
					return err
				}
			}
			return m.checkPrimary(ctx, c)
		}
	}
	return m
}

// beforeConnect adjusts the configuration of a new connection. It selects and orders the current
// hosts, and has the connection tracked so that the monitor can close it.
func (m *monitor) beforeConnect(ctx context.Context, config *pgx.ConnConfig) error {
	m.mu.Lock()
	conns, primary, readOnly := m.conns, m.primary, m.readOnly
	target := m.target.Copy()
	m.mu.Unlock()
	config.Host, config.Port, config.TLSConfig, config.Fallbacks = target.Host, target.Port, target.TLSConfig, target.Fallbacks
	orderHosts(ctx, config, primary, readOnly)
	trackReads(&config.Config)
	// pgx dials again to send a cancel request for a broken connection. Once abandonServer has given
	// up on a silent server and canceled the context conns, that dial must fail at once. Otherwise the
	// cancel request would occupy the connection's place in the pool for 15 seconds.
	dial := config.DialFunc
	config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		if conns.Err() != nil {
			return nil, net.ErrClosed
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		defer safego.OnDone(conns, cancel)()
		c, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return m.track(conns, c), nil
	}
	return nil
}

// checkPrimary rejects a standby, and a former primary that was paused during a failover and
// has not noticed it yet.
func (m *monitor) checkPrimary(ctx context.Context, c *pgconn.PgConn) error {
	results, err := c.Exec(ctx, `SELECT pg_is_in_recovery(); SHOW cluster_name; SHOW transaction_read_only;
SELECT CASE WHEN NOT pg_is_in_recovery() THEN substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) END`).ReadAll()
	// value returns the result of statement i, or "" if that statement failed.
	value := func(i int) string {
		if i >= len(results) || len(results[i].Rows) == 0 {
			return ""
		}
		return string(results[i].Rows[0][0])
	}
	inRecovery := value(0)
	if inRecovery == "t" {
		return errors.New("the server is a read-only standby; list the primary in the store's URL")
	}
	if inRecovery == "" {
		return err
	}
	// An SQL error in the later statements is tolerated, because some hosted services hide the WAL.
	if err != nil && !errors.As(err, new(*pgconn.PgError)) {
		return err
	}
	// The first eight hex digits of a WAL file's name are the timeline. If they are hidden, it is 0.
	timeline, _ := strconv.ParseUint(value(3), 16, 32)
	m.mu.Lock()
	defer m.mu.Unlock()
	if timeline < m.timeline && time.Since(m.timelineAt) < timelineMemory {
		return fmt.Errorf("the server is a former primary: it is on timeline %d, and %s was on timeline %d", timeline, m.primary, m.timeline)
	}
	m.primary, m.cluster, m.readOnly = c.Conn().RemoteAddr().String(), value(1), value(2) == "on"
	m.timeline, m.timelineAt = timeline, time.Now()
	return nil
}

// orderHosts moves the host with the primary's address to the front of config's hosts. Otherwise
// every new connection would first wait for a dead host that is listed before the primary.
//
// A primary that has been made read-only goes to the end instead, because a switchover may have
// promoted another host. It stays in the list, so that reading works while no host takes writes.
func orderHosts(ctx context.Context, config *pgx.ConnConfig, address string, readOnly bool) {
	ip, port, _ := net.SplitHostPort(address)
	hasSeveralHosts := slices.ContainsFunc(config.Fallbacks, func(f *pgconn.FallbackConfig) bool {
		return f.Host != config.Host || f.Port != config.Port
	})
	if ip == "" || !hasSeveralHosts {
		return
	}
	var first, rest []*pgconn.FallbackConfig
	for _, f := range servers(&config.Config) {
		// A failed lookup is ignored here, because the attempt to connect will report it.
		if ips, _ := config.LookupFunc(ctx, f.Host); slices.Contains(ips, ip) && strconv.Itoa(int(f.Port)) == port {
			first = append(first, f)
		} else {
			rest = append(rest, f)
		}
	}
	if readOnly {
		first, rest = rest, first
	}
	all := append(first, rest...)
	config.Host, config.Port, config.TLSConfig, config.Fallbacks = all[0].Host, all[0].Port, all[0].TLSConfig, all[1:]
}

// start runs the monitor until m.stop is called. The monitor calls onReset after it has closed
// connections.
func (m *monitor) start(onReset func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	m.onReset, m.stop = onReset, func() { cancel(); running.Wait() }
	safego.Go(&running, func() {
		for ctxtime.Sleep(ctx, monitorInterval) == nil {
			safego.Do(func() { m.watch(ctx) })
		}
	})
}

// watch connects to the server, and looks for stalled replicas and dropped connections until its own
// connection fails. It does not log connection errors, because the database operations that fail for
// the same cause log them.
func (m *monitor) watch(ctx context.Context) {
	config := m.config.Copy()
	_ = m.beforeConnect(ctx, config) // it never fails
	c, err := pgx.ConnectConfig(ctx, config)
	if err != nil {
		return
	}
	defer c.PgConn().Conn().Close()
	identifying, cancel := context.WithTimeout(ctx, serverSilence)
	defer cancel()
	if err := m.leaveOtherServers(identifying, c); err != nil {
		return
	}
	m.abandoned.Store(false)
	for {
		silent := safego.After(serverSilence, m.abandonServer) // closes c too, which ends the two queries below
		evictErr := m.evictStalled(ctx, c)
		closeErr := m.closeDropped(ctx, c)
		silent.Stop()
		err := cmp.Or(evictErr, closeErr)
		if refused := new(pgconn.PgError); errors.As(err, &refused) && refused.Severity == "ERROR" {
			m.log.Warn("cannot look for frozen replicas and dropped database connections", "error", err)
		} else if err != nil {
			return
		}
		m.mu.Lock()
		m.timelineAt = time.Now()
		m.mu.Unlock()
		if ctxtime.Sleep(ctx, monitorInterval) != nil {
			return
		}
	}
}

// leaveOtherServers closes the connections that lead to another server than the new connection c. A
// former primary can keep its sessions after a switchover. Reads on those sessions would miss every
// later change, which would also look as if the database had gone back in time.
func (m *monitor) leaveOtherServers(ctx context.Context, c *pgx.Conn) error {
	if !m.primaryOnly {
		return nil
	}
	// The start time tells servers apart even if a proxy gives them one address.
	var started time.Time
	if err := c.QueryRow(ctx, "SELECT pg_postmaster_start_time()").Scan(&started); err != nil {
		return err
	}
	var stale []*trackedConn
	m.mu.Lock()
	trackedConnOf(c.PgConn().Conn()).serverStarted = started
	for other := range m.tracked {
		if !other.serverStarted.IsZero() && !other.serverStarted.Equal(started) {
			stale = append(stale, other)
		}
	}
	m.mu.Unlock()
	for _, other := range stale {
		other.Close()
	}
	if len(stale) > 0 {
		m.onReset()
	}
	return nil
}

// evictStalled ends the sessions of frozen replicas that block other replicas, and logs each.
func (m *monitor) evictStalled(ctx context.Context, c *pgx.Conn) error {
	// The error of Query can be ignored, because ForEachRow returns it too.
	rows, _ := c.Query(ctx, evictStalledSQL, stalledAfter.Seconds(), slowApplication, slowStalledAfter.Seconds())
	var address string
	var ended bool
	_, err := pgx.ForEachRow(rows, []any{&address, &ended}, func() error {
		m.log.Warn("ended a database session of a replica that held a lock and had stopped responding; "+
			"its transaction was rolled back", "replica_address", address)
		return nil
	})
	return err
}

// abandonServer closes every connection, which fails the operations that wait on them. New
// connections go to whichever server is the primary by then.
func (m *monitor) abandonServer() {
	m.abandoned.Store(true)
	m.mu.Lock()
	m.closeConns()
	m.conns, m.closeConns = context.WithCancel(context.Background())
	m.mu.Unlock()
	m.log.Warn("the database server stopped responding; reconnecting", "waited", serverSilence)
	m.onReset()
}

var errAbandoned = fmt.Errorf("no server has responded since the last one fell silent: %w", driver.ErrBadConn)

// check fails while the server is known to be unreachable. Callers then learn of it at once, and
// can try another replica, instead of each waiting for a timeout.
func (m *monitor) check() error {
	if m.abandoned.Load() {
		return errAbandoned
	}
	return nil
}

// afterConnect sets up a new connection. Among other things it enables TCP keepalives, so that the
// server ends the session if this replica loses power or its network. The session would otherwise
// count against max_connections for two hours.
func (m *monitor) afterConnect(ctx context.Context, c *pgx.Conn) error {
	m.abandoned.Store(false)
	if err := identifyBackend(ctx, c.PgConn()); err != nil {
		return err
	}
	if err := m.leaveOtherServers(ctx, c); err != nil {
		return err
	}
	// A replica with a login of its own acts as the database's owner, who then owns any new tables.
	if strings.HasPrefix(c.Config().User, loginPrefix) {
		if _, err := c.Exec(ctx, becomeOwnerSQL); err != nil {
			return err
		}
	}
	_, err := c.Exec(ctx, "SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3")
	return err
}

// beginPostgresWrite starts a transaction that holds the write lock, which migrations also take. The
// lock makes writers take turns. They all append to the audit log's hash chain, so if two overlapped,
// one would fail and have to repeat its writes.
//
// The lock is first taken for the session, and then handed to the transaction. If the transaction
// itself waited for the lock, its snapshot would lack the previous writer's commit.
//
// Because writers take turns, the level SERIALIZABLE would add nothing. It would make PostgreSQL keep
// each transaction's predicate locks in a fixed-size table for as long as an older serializable
// transaction is open in any database of the server, and all writes would fail once that table is full.
var beginPostgresWrite = fmt.Sprintf(`BEGIN; SELECT pg_advisory_lock(%d); COMMIT;
BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_advisory_xact_lock(%[1]d), pg_advisory_unlock(%[1]d)`, lock.DefaultLockID)

// migrationLock is goose's session lock, except that it waits inside the server instead of polling.
// That lets the monitor see when a frozen replica holds the lock and blocks another replica.
type migrationLock struct{}

func (migrationLock) SessionLock(ctx context.Context, c *sql.Conn) error {
	_, err := c.ExecContext(ctx, "SELECT pg_advisory_lock($1)", lock.DefaultLockID)
	return err
}

func (migrationLock) SessionUnlock(ctx context.Context, c *sql.Conn) error {
	_, err := c.ExecContext(ctx, "SELECT pg_advisory_unlock($1)", lock.DefaultLockID)
	return err
}
