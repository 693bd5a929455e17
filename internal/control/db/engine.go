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
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/pressly/goose/v3"
	modernc "modernc.org/sqlite"

	"muster.internal/internal/sys/diskspace"
)

// engine abstracts the differences between SQLite and PostgreSQL.
type engine interface {
	// open opens the connection pools for migrations and for reads.
	open(ctx context.Context, at Location) (writer, reader *sql.DB, err error)
	// connect opens the single connection on which this process runs its write transactions.
	connect(ctx context.Context) (*conn, error)
	close() error
	dialect() goose.Dialect
	// rewritePlaceholders converts $1 placeholders to the engine's syntax.
	rewritePlaceholders(text string) string
	// beginWriteSQL returns the statement that starts a write transaction. If its argument is
	// true, other replicas wait longer before they abort the transaction as stalled; see slowStalledAfter.
	beginWriteSQL(slow bool) string
	classifyError(err error) errorClass
	// checkPresent returns an error if the open database was removed or replaced, or is known
	// to be unreachable.
	checkPresent() error
	// isShared reports whether other processes may write to the same database.
	isShared() bool
}

// errorClass classifies a database error.
type errorClass int

const (
	internalError   errorClass = iota // internal error; details go only to the log
	retryable                         // serialization conflict; the transaction can be retried
	unavailable                       // the connection or server is unavailable
	outOfSpace                        // out of disk space
	busy                              // another process holds the lock
	uniqueViolation                   // a unique constraint rejected the row
)

// sqlite is the embedded engine. It uses WAL mode, synchronous=FULL and a single
// writer. An in-memory database has no WAL and no durability, and its readers wait for
// the writer.
type sqlite struct {
	path   string
	uri    string
	writer *sql.DB
	file   os.FileInfo // the database file when it was opened; nil if in memory
	anchor *sql.Conn   // keeps an in-memory database alive between connections
}

// errFileReplaced prevents writes to an unlinked file, which would be lost when the process
// exits.
var errFileReplaced = errors.New("the database file was removed or replaced while it was open")

func (e *sqlite) checkPresent() error {
	if e.file == nil {
		return nil
	}
	now, err := os.Stat(e.path)
	if errors.Is(err, os.ErrNotExist) {
		return errFileReplaced
	}
	if err != nil {
		return fmt.Errorf("%w: %w", errFileReplaced, err)
	}
	if !os.SameFile(now, e.file) {
		return errFileReplaced
	}
	return nil
}

func (e *sqlite) open(ctx context.Context, at Location) (*sql.DB, *sql.DB, error) {
	if name, ok := strings.CutPrefix(at.memory, Memory); ok {
		return e.openMemory(ctx, name)
	}
	path := at.File
	// Create the file here so that only the owner can read it, regardless of the umask.
	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, nil, err
	}
	e.path = path
	e.file, err = f.Stat()
	if err := errors.Join(err, f.Close()); err != nil {
		return nil, nil, err
	}
	// Use fdatasync, as Linux distributions' SQLite builds do: a file's data and length
	// must be durable, its timestamps need not be.
	if _, err := modernc.Fdatasync(true); err != nil && !errors.Is(err, modernc.ErrFdatasyncUnavailable) {
		return nil, nil, err
	}
	e.uri = SQLiteURI(path)
	// The ballast is a set of filler files that reserve disk space. Delete a part of it in case the disk
	// is full, because even a read creates the index file of the write-ahead log. The program that has filled
	// the disk may take that space first.
	for try := 1; ; try++ {
		e.ballast().ReleaseForStart()
		writer, reader, err := e.openPools(ctx, "journal_mode(WAL)", "synchronous(FULL)", "wal_autocheckpoint(4000)", walLimit, writerCache)
		if err == nil || try == maxFullAttempts {
			return writer, reader, err
		}
		u, measureErr := diskspace.Measure(filepath.Dir(path))
		lacksSpace := measureErr == nil && u.Free < diskspace.PieceBytes
		if !lacksSpace {
			return nil, nil, err
		}
	}
}

// walLimit shrinks the write-ahead log to 64 MiB after a long read or a large transaction has made
// it grow. SQLite would otherwise keep its greatest size until the next restart.
const walLimit = "journal_size_limit(67108864)"

// These pragmas set the size of the writer's page cache; a negative size is in KiB. The cache takes
// twice its nominal size, because the allocator rounds each page up. A statement that stores a huge
// value would fill the cache with pages that nobody reads again, so such a statement runs with smallCache.
const (
	writerCache = "cache_size(-16000)"
	smallCache  = "cache_size(-1000)"
	hugeValue   = 256 << 10 // the size in bytes above which a value counts as huge
)

// openMemory opens an in-memory database shared by all connections of this process.
func (e *sqlite) openMemory(ctx context.Context, name string) (writer, reader *sql.DB, err error) {
	e.path, e.uri = Memory+name, memoryURI(name)
	if writer, reader, err = e.openPools(ctx, "journal_mode(MEMORY)", "synchronous(OFF)"); err != nil {
		return nil, nil, err
	}
	if e.anchor, err = reader.Conn(ctx); err != nil {
		return nil, nil, errors.Join(err, writer.Close(), reader.Close())
	}
	return writer, reader, nil
}

// busyTimeout is how long to wait for another process's lock.
const busyTimeout = 10 * time.Second

// openPools opens a pool of one connection for writing, with the given pragmas, and a read-only pool.
func (e *sqlite) openPools(ctx context.Context, writerPragmas ...string) (writer, reader *sql.DB, err error) {
	common := []string{fmt.Sprintf("busy_timeout(%d)", busyTimeout.Milliseconds()), "foreign_keys(1)"}
	writerPragmas = slices.Concat(writerPragmas, []string{"temp_store(MEMORY)"}, common)
	// _dqs=0 makes double quotes denote only identifiers, as in PostgreSQL.
	writerOptions := url.Values{"_txlock": {"immediate"}, "_dqs": {"0"}, "_pragma": writerPragmas}
	readerOptions := url.Values{"_dqs": {"0"}, "_pragma": append([]string{"query_only(1)"}, common...)}
	separator := "?"
	if strings.Contains(e.uri, "?") {
		separator = "&"
	}
	if writer, err = sql.Open("sqlite", e.uri+separator+writerOptions.Encode()); err != nil {
		return nil, nil, err
	}
	writer.SetMaxOpenConns(1)
	if err := writer.PingContext(ctx); err != nil {
		writer.Close()
		return nil, nil, fmt.Errorf("%s: %w", e.uri, err)
	}
	if reader, err = sql.Open("sqlite", e.uri+separator+readerOptions.Encode()); err != nil {
		writer.Close()
		return nil, nil, err
	}
	// The extra connection is for e.anchor, and for statements that run outside a Read.
	const connections = sqliteReaders + ReservedReaders + 1
	reader.SetMaxOpenConns(connections)
	reader.SetMaxIdleConns(connections)
	e.writer = writer
	return writer, reader, nil
}

func (e *sqlite) connect(ctx context.Context) (*conn, error) {
	// While the database was being opened, the pool kept its idle connection, to avoid parsing the schema
	// again for a new one. From now on it keeps none, so that a connection which the writer discards is
	// really closed, and not handed out again.
	e.writer.SetMaxIdleConns(0)
	return newConn(ctx, e, e.writer)
}

// SQLiteURI formats a path as a SQLite URI.
func SQLiteURI(path string) string {
	return "file:" + (&url.URL{Path: path}).EscapedPath()
}

// memoryURI returns the URI of an in-memory database. The leading slash makes SQLite share the
// database among the connections of this process.
func memoryURI(name string) string {
	return "file:/" + url.PathEscape(name) + "?vfs=memdb"
}

func (e *sqlite) close() error {
	if e.anchor == nil {
		return nil
	}
	return e.anchor.Close()
}

func (*sqlite) dialect() goose.Dialect    { return goose.DialectSQLite3 }
func (*sqlite) beginWriteSQL(bool) string { return "BEGIN IMMEDIATE" }
func (*sqlite) isShared() bool            { return false }

// rewritePlaceholders converts $n to ?n, which binds by number like PostgreSQL's $n. SQLite's own
// $n binds in order of first appearance. It also removes a trailing FOR SHARE, which SQLite lacks.
//
// Placeholders that simply count up from $1 lose their numbers. SQLite searches a list for each numbered
// placeholder that the driver binds, which takes quadratic time in a batch statement.
func (*sqlite) rewritePlaceholders(text string) string {
	text = strings.TrimSuffix(text, ForShare)
	for i, p := range placeholder.FindAllString(text, -1) {
		if p != "$"+strconv.Itoa(i+1) {
			return strings.ReplaceAll(text, "$", "?")
		}
	}
	return placeholder.ReplaceAllLiteralString(text, "?")
}

var placeholder = regexp.MustCompile(`\$\d+`)

func (*sqlite) classifyError(err error) errorClass {
	var e *modernc.Error
	if !errors.As(err, &e) {
		return classifyConnError(err)
	}
	code := e.Code()
	switch code & 0xff { // the primary result code
	case 5, 6: // BUSY, LOCKED
		return busy
	case 13: // FULL
		return outOfSpace
	case 8, 9, 10, 14: // READONLY, INTERRUPT, IOERR, CANTOPEN
		return unavailable
	case 19: // CONSTRAINT
		if code == 2067 || code == 1555 { // UNIQUE, PRIMARYKEY
			return uniqueViolation
		}
	}
	return internalError
}

// postgres is the engine for multiple replicas. Their writers take turns; see beginPostgresWrite.
type postgres struct {
	log     *slog.Logger
	monitor *monitor
	pool    *pgxpool.Pool
	db      *sql.DB
}

// readsStandby matches a connection string that explicitly permits connecting to a read-only standby
// server, for example to take a backup.
var readsStandby = regexp.MustCompile(`(^|[?&\s])target_session_attrs\s*=\s*'?(any|read-only|standby|prefer-standby)\b`)

func (p *postgres) open(ctx context.Context, at Location) (_, _ *sql.DB, err error) {
	c := at.postgres
	c.ConnConfig.RuntimeParams["application_name"] = "muster"
	c.ConnConfig.ConnectTimeout = cmp.Or(c.ConnConfig.ConnectTimeout, 5*time.Second) // for each host
	p.monitor = newMonitor(c.ConnConfig, !readsStandby.MatchString(c.ConnString()), p.log)
	// Refuse a connection pooler that lets several clients share one server session.
	if err := checkOwnSessions(ctx, &c.ConnConfig.Config); err != nil {
		return nil, nil, err
	}
	c.BeforeConnect, c.AfterConnect = p.monitor.beforeConnect, p.monitor.afterConnect
	if p.pool, err = pgxpool.NewWithConfig(ctx, c); err != nil {
		return nil, nil, err
	}
	p.monitor.start(p.pool.Reset)
	if err := p.pool.Ping(ctx); err != nil {
		return nil, nil, errors.Join(err, p.close())
	}
	p.db = stdlib.OpenDBFromPool(p.pool)
	return p.db, p.db, nil
}

func (p *postgres) connect(ctx context.Context) (*conn, error) {
	c, err := newConn(ctx, p, p.db)
	if err != nil {
		return nil, err
	}
	for _, set := range []string{
		// PostgreSQL would keep using a sequential scan that it planned while a table was small. Every
		// lookup on this connection has an index, so no such scan is needed.
		"SET enable_seqscan = off",
		// With sequential scans disabled, a plan that needs one looks so costly that
		// PostgreSQL would JIT-compile it, which takes a hundred times longer than
		// running it.
		"SET jit = off",
		fmt.Sprintf("SET lock_timeout = %d", lockTimeout.Milliseconds()),
	} {
		if err := c.execSimple(ctx, set); err != nil {
			c.close()
			return nil, err
		}
	}
	return c, nil
}

func (p *postgres) close() error {
	p.pool.Close() // before the monitor stops, because only the monitor can close connections to a silent server
	p.monitor.stop()
	return nil
}

func (p *postgres) checkPresent() error                  { return p.monitor.check() }
func (*postgres) dialect() goose.Dialect                 { return goose.DialectPostgres }
func (*postgres) rewritePlaceholders(text string) string { return text }
func (*postgres) isShared() bool                         { return true }

func (*postgres) beginWriteSQL(slow bool) string {
	if slow {
		return beginPostgresWrite + "; SET LOCAL application_name = '" + slowApplication + "'"
	}
	return beginPostgresWrite
}

func (*postgres) classifyError(err error) errorClass {
	var e *pgconn.PgError
	if !errors.As(err, &e) || isConnectError(err) {
		return classifyConnError(err)
	}
	switch e.Code {
	case "40001", "40P01": // serialization failure, deadlock
		return retryable
	case "23505": // unique violation
		// In the audit table, this means that two processes took the same sequence number.
		if e.TableName == "audit" {
			return retryable
		}
		return uniqueViolation
	case "53100": // disk full
		return outOfSpace
	case "25006": // read-only: a standby, or a server that is failing over
		return unavailable
	case "25P03", "25P04": // the session exceeded a timeout that the server sets
		return unavailable
	case "55P03": // lock_timeout
		return busy
	}
	switch e.Code[:2] {
	case "08", "57", "53": // connection, operator intervention, resources
		return unavailable
	}
	return internalError
}

// describeUnavailable returns the message for an error of the class unavailable. It does not quote the
// server, because callers who have not logged in see the message too.
func describeUnavailable(err error) string {
	if errors.As(err, new(*modernc.Error)) {
		return "the database file cannot be read or written; nothing was changed: see the musterd log for the cause"
	}
	var answer *pgconn.PgError
	if !errors.As(err, &answer) {
		return "the database is not responding; nothing was changed: try again"
	}
	switch answer.Code {
	case "53200":
		return "the database server is out of memory; nothing was changed: see PostgreSQL's log for the limit that was reached, then try again"
	case "53300":
		return "the database server has too many connections; nothing was changed: close some or raise its limit, then try again"
	case "25006":
		return "the database is read-only; nothing was changed: try again when a primary accepts writes"
	case "28000", "28P01":
		return "the database server refused musterd's login; nothing was changed: check the user and password in MUSTER_STORE, and pg_hba.conf"
	}
	return "the database server answered with error " + answer.Code + "; nothing was changed: try again, or see the musterd log for the cause"
}

func isConnectError(err error) bool { return errors.As(err, new(*pgconn.ConnectError)) }

// classifyConnError classifies errors that do not come from the SQL engine.
func classifyConnError(err error) errorClass {
	var n net.Error
	var c *pgconn.ConnectError
	switch {
	case errors.Is(err, errLostRace):
		return retryable
	case errors.Is(err, driver.ErrBadConn), errors.Is(err, sql.ErrConnDone), errors.Is(err, net.ErrClosed),
		errors.Is(err, sql.ErrTxDone),
		errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled),
		errors.As(err, &n), errors.As(err, &c), pgconn.SafeToRetry(err),
		strings.Contains(err.Error(), "conn closed"), strings.Contains(err.Error(), "unexpected EOF"):
		return unavailable
	}
	return internalError
}
