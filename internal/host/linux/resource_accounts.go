package linux

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
)

// accounts caches /etc/passwd or /etc/group. Network directories such as LDAP are not
// consulted: a root process must not hang on them, and declared accounts are local.
type accounts struct {
	file  string
	rows  map[string][]string // by name; nil until first use and after forget
	names map[uint32]string
	err   error
	read  fileVersion // of the file when it was cached
}

// A fileVersion changes when a file is replaced. It may miss a write in place, because
// timestamps are coarse. It is zero for a missing file.
type fileVersion struct {
	device, inode uint64
	changed       unix.Timespec
}

func versionOf(file string) fileVersion {
	var st unix.Stat_t
	if unix.Stat(file, &st) != nil {
		return fileVersion{}
	}
	return fileVersion{st.Dev, st.Ino, st.Ctim}
}

// forget drops the cached file.
func (a *accounts) forget() { a.rows = nil }

// forgetIfReplaced drops the cached file if its name now leads to another.
func (a *accounts) forgetIfReplaced() {
	if a.rows != nil && versionOf(a.file) != a.read {
		a.forget()
	}
}

// load reads the file unless it is cached. If the file is missing, only root and
// numeric IDs are known.
func (a *accounts) load() error {
	if a.rows != nil {
		return a.err
	}
	a.rows, a.names, a.read = map[string][]string{}, map[uint32]string{}, versionOf(a.file)
	text, err := os.ReadFile(a.file)
	if errors.Is(err, fs.ErrNotExist) {
		text, err = []byte("root:x:0:0"), nil
	}
	for line := range strings.Lines(string(text)) {
		row := strings.Split(strings.TrimSuffix(line, "\n"), ":")
		if len(row) < 4 || a.rows[row[nameColumn]] != nil {
			continue
		}
		id, err := strconv.ParseUint(row[idColumn], 10, 32)
		if err != nil {
			continue
		}
		a.rows[row[nameColumn]] = row
		if _, twice := a.names[uint32(id)]; !twice {
			a.names[uint32(id)] = row[nameColumn]
		}
	}
	a.err = err
	return err
}

// row returns the columns of an account, or nil if it does not exist.
func (a *accounts) row(name string) ([]string, error) {
	err := a.load()
	return a.rows[name], err
}

// lookupID returns the ID for an account name or number. The empty name means root.
func (a *accounts) lookupID(name string) (int, error) {
	if name == "" {
		return 0, nil
	}
	if n, err := strconv.ParseUint(name, 10, 32); err == nil {
		return int(n), nil
	}
	row, err := a.row(name)
	if err != nil {
		return 0, err
	}
	if row == nil {
		return 0, fmt.Errorf("this machine has no account %q", name)
	}
	return strconv.Atoi(row[idColumn])
}

// lookupName returns the name of account n, or its number if it has no name.
func (a *accounts) lookupName(n uint32) string {
	if name := a.holder(int(n)); name != "" {
		return name
	}
	return strconv.FormatUint(uint64(n), 10)
}

// hasID reports whether the account of this name has the given ID.
func (a *accounts) hasID(name string, id uint32) bool {
	row, _ := a.row(name) // lookupID reports the error
	return row != nil && row[idColumn] == strconv.FormatUint(uint64(id), 10)
}

// holder returns the name of the account with this ID, or "".
func (a *accounts) holder(id int) string {
	_ = a.load() // row and lookupID report the error
	return a.names[uint32(id)]
}

// accountDriver manages user and group resources with the tools of shadow-utils.
type accountDriver struct {
	users, groups *accounts
	originals     string
	declared      []resource.Resource // from agent.DeclarationReader
}

// accountToolTimeout allows for usermod, which visits every file in a home directory
// when the user's ID changes.
const accountToolTimeout = 10 * time.Minute

// Exit statuses of the tools.
const (
	exitIDInUse  = 4
	exitUserBusy = 8
)

// run runs a tool that changes accounts.
func (d *accountDriver) run(command ...string) error {
	defer d.users.forget()
	defer d.groups.forget()
	out, err := runBounded(command, accountToolTimeout, nil)
	if errors.Is(err, exec.ErrNotFound) {
		return fmt.Errorf("%s is not installed; declare the package passwd or shadow-utils earlier", command[0])
	}
	if err != nil {
		return withOutput(fmt.Errorf("%s: %w", command[0], err), strings.TrimPrefix(out, command[0]+": "))
	}
	return nil
}

func exitedWith(err error, status int) bool {
	var exit *exec.ExitError
	return errors.As(err, &exit) && exit.ExitCode() == status
}
