package db

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

// Prefixes that select SQLite, whatever follows them.
const (
	// FilePrefix precedes the path of a file.
	FilePrefix = "sqlite:"
	// Memory precedes the name of an in-memory database, which exists for as long as this process has
	// it open.
	Memory = "memory:"
)

// A Location identifies a database: a SQLite file, an in-memory SQLite database or a PostgreSQL database.
type Location struct {
	File string // path of a SQLite database on disk, or ""

	memory   string
	postgres *pgxpool.Config
}

var (
	postgresURI      = regexp.MustCompile(`^postgres(ql)?://`)
	postgresKeywords = regexp.MustCompile(`^[a-z_]+\s*=`)
	explicitPath     = regexp.MustCompile(`^\.{0,2}/`)
	// notAPath matches the parts of a connection string: a scheme, credentials or a parameter.
	notAPath = regexp.MustCompile(`(?i)://|:.*@|[\s?;]\w+\s*=|password\s*=`)
	// notARelativePath is a stricter test than notAPath, for text that does not begin with /, ./ or
	// ../. Without it, most mistyped connection strings would be accepted as relative file names.
	notARelativePath = regexp.MustCompile(`(?i)[:=@$"'\s]|//|^postgres(ql)?(/|$)`)
)

// ParseLocation interprets a PostgreSQL connection string in URI or keyword form, the path of a SQLite
// file, or memory:NAME. Its errors never quote the input, because any part of a malformed string may
// belong to a password.
func ParseLocation(text string) (Location, error) {
	if trimmed := strings.TrimSpace(text); postgresURI.MatchString(trimmed) || postgresKeywords.MatchString(trimmed) {
		config, err := parsePostgres(trimmed)
		return Location{postgres: config}, err
	}
	path, prefixed := strings.CutPrefix(text, FilePrefix)
	switch {
	case strings.HasPrefix(path, Memory):
		return Location{memory: path}, nil
	case path == "", strings.Contains(text, "://"),
		!prefixed && notAPath.MatchString(path),
		!prefixed && !explicitPath.MatchString(path) && notARelativePath.MatchString(path):
		return Location{}, errors.New("the store is neither a PostgreSQL connection string nor a plain path; " +
			"use postgres://USER:PASSWORD@HOST/DATABASE, 'host=HOST user=USER dbname=DATABASE', or sqlite:PATH for a file")
	}
	return Location{File: path}, nil
}

// Engine returns "PostgreSQL" or "SQLite".
func (l Location) Engine() string {
	if l.postgres != nil {
		return "PostgreSQL"
	}
	return "SQLite"
}

// String returns the path, or USER@HOST:PORT/DATABASE. It is safe to log.
func (l Location) String() string {
	if l.postgres == nil {
		return l.File + l.memory
	}
	c := l.postgres.ConnConfig
	var addresses []string
	for _, s := range servers(&c.Config) {
		addresses = append(addresses, net.JoinHostPort(s.Host, strconv.Itoa(int(s.Port))))
	}
	return c.User + "@" + strings.Join(slices.Compact(addresses), ",") + "/" + c.Database
}

// IsMissingFile reports whether url names a SQLite file that does not exist.
func IsMissingFile(url string) bool {
	l, err := ParseLocation(url)
	if err != nil {
		return false
	}
	if l.File == "" {
		return false
	}
	_, err = os.Stat(l.File)
	return errors.Is(err, fs.ErrNotExist)
}

// servers returns the servers of c in the order in which they are tried.
func servers(c *pgconn.Config) []*pgconn.FallbackConfig {
	return append([]*pgconn.FallbackConfig{{Host: c.Host, Port: c.Port, TLSConfig: c.TLSConfig}}, c.Fallbacks...)
}

func malformedPostgres(cause string) error {
	return fmt.Errorf("the PostgreSQL connection string is malformed: %s; in a URI, percent-encode special characters (%%40 for @, %%2F for /); "+
		"in the keyword form, separate settings with spaces and put a value that has spaces in single quotes", cause)
}

// parseFailures maps the beginnings of pgx's parse errors to the text that is shown instead, because
// the rest of pgx's message may quote a password.
var parseFailures = map[string]string{
	"invalid port":                 "a port is not a number",
	"could not match":              "the numbers of hosts and ports differ",
	"invalid connect_timeout":      "connect_timeout is not a number of seconds",
	"unknown target_session_attrs": "target_session_attrs has an unknown value",
	"failed to configure TLS":      "sslmode is unknown, or the file in sslrootcert, sslcert or sslkey cannot be loaded",
	"failed to read service":       "the service is not in the service file",
}

var (
	credentialParameter = regexp.MustCompile(`[?&](user|password)=[^&]*`)
	hostOrSocket        = regexp.MustCompile(`^([\pL\d_.-]+|/[^=]*)$`)
	// misplacedPassword matches a user or database name that contains a URI, credentials or a password
	// setting.
	misplacedPassword = regexp.MustCompile(`(?i)://|:.*@|(pass(word|wd)?|pwd)\s*=`)
	// passwordSetting matches "password=" as a keyword or URI parameter, even with an empty value.
	passwordSetting  = regexp.MustCompile(`(^|[\s?&])password\s*=`)
	userinfoPassword = regexp.MustCompile(`^postgres(ql)?://[^/@]*:[^/@]*@`)
)

// parsePostgres parses a PostgreSQL connection string. It is stricter than pgx: it rejects a string
// whose password may have been parsed as part of the host, user or database, because those names
// appear in logs, connection errors and DNS queries.
func parsePostgres(text string) (*pgxpool.Config, error) {
	onlyUser := false // the URI has USER@, without a password
	if postgresURI.MatchString(text) {
		authority, rest, _ := strings.Cut(postgresURI.ReplaceAllString(text, ""), "/")
		userinfo, _, hasUser := strings.Cut(authority, "@")
		// An unescaped @, / or ? in the password makes one of these true.
		hasSeveralAts := strings.Count(authority, "@") > 1
		hasParameterBeforeAt := hasUser && credentialParameter.MatchString(userinfo)
		hasAtAfterHost := strings.Contains(credentialParameter.ReplaceAllString(rest, ""), "@")
		if hasSeveralAts || hasParameterBeforeAt || hasAtAfterHost {
			return nil, malformedPostgres("it is unclear where the password ends")
		}
		onlyUser = hasUser && !strings.Contains(userinfo, ":")
	}
	config, err := pgxpool.ParseConfig(text)
	if err != nil {
		if failure := new(pgconn.ParseConfigError); errors.As(err, &failure) {
			failure.ConnString = "" // so that the message has a fixed beginning
			for prefix, cause := range parseFailures {
				if strings.HasPrefix(failure.Error(), "cannot parse ``: "+prefix) {
					return nil, malformedPostgres(cause)
				}
			}
		}
		return nil, malformedPostgres("its syntax or one of its values is invalid")
	}
	c := &config.ConnConfig.Config
	if misplacedPassword.MatchString(c.User) || misplacedPassword.MatchString(c.Database) {
		return nil, malformedPostgres("the name of the user or database seems to contain a password or another connection string")
	}
	if onlyUser && c.Password == "" && strings.ContainsAny(c.User, ":=;?") {
		return nil, malformedPostgres("the user's name seems to include the password (write USER:PASSWORD@, or USER:@ if there is none)")
	}
	statesPassword := passwordSetting.MatchString(text) || userinfoPassword.MatchString(text)
	if c.Password == "" && strings.Contains(c.User, ":") && !statesPassword {
		return nil, malformedPostgres("the user's name seems to include the password (use the setting password, with an empty value if there is none)")
	}
	for _, s := range servers(c) {
		if _, err := netip.ParseAddr(s.Host); err != nil && !hostOrSocket.MatchString(s.Host) {
			return nil, malformedPostgres("a host is not a name, an address or a socket directory")
		}
	}
	return config, nil
}

// explainConnectError replaces an error in which the server rejects a setting of the connection
// string, because that error quotes the setting. pgx sends every unknown keyword as a setting, and
// such a keyword may be the second half of an unquoted password. It adds a hint to a refused password.
func explainConnectError(err error) error {
	var e *pgconn.PgError
	if !errors.As(err, &e) {
		return err
	}
	if e.Code == "28P01" { // invalid password, perhaps because the parser took a part of it for an escape
		return fmt.Errorf(`%w; check the password, and write a %% in it as %%25 in a URI, or a \ as \\ in the keyword form`, err)
	}
	// The codes mean undefined object, invalid name, syntax error and invalid parameter value.
	rejectedByServer := slices.Contains([]string{"42704", "42602", "42601", "22023"}, e.Code)
	rejectedByPooler := strings.Contains(e.Message, "startup parameter")
	if rejectedByServer || rejectedByPooler {
		return malformedPostgres("the server or connection pooler rejects one of its settings (its log says which)")
	}
	return err
}
