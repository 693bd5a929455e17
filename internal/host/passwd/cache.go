// Package passwd reads the local account files, such as /etc/passwd. It also edits those of a
// root file system that is not running.
package passwd

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// A Cache holds /etc/passwd or /etc/group. Network directories such as LDAP are not
// consulted: a root process must not hang on them, and declared accounts are local.
type Cache struct {
	File    string
	Rows    map[string][]string // by name; nil until first use and after Forget
	Names   map[uint32]string   // by ID; the first account, if several share an ID
	Err     error               // the error of the last load
	version fileVersion         // the version of the file that is cached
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

// LoadLocal reads this machine's users and groups.
func LoadLocal() (users, groups *Cache, err error) {
	users, groups = &Cache{File: "/etc/passwd"}, &Cache{File: "/etc/group"}
	return users, groups, errors.Join(users.Load(), groups.Load())
}

// Forget drops the cached file.
func (a *Cache) Forget() { a.Rows = nil }

// ForgetIfReplaced drops the cached content if the file has been replaced since it was read.
func (a *Cache) ForgetIfReplaced() {
	if a.Rows != nil && versionOf(a.File) != a.version {
		a.Forget()
	}
}

// Load reads the file unless it is cached. If the file is missing, only root and
// numeric IDs are known.
func (a *Cache) Load() error {
	if a.Rows != nil {
		return a.Err
	}
	a.Rows = map[string][]string{}
	a.Names = map[uint32]string{}
	a.version = versionOf(a.File)
	text, err := os.ReadFile(a.File)
	if errors.Is(err, fs.ErrNotExist) {
		text, err = []byte("root:x:0:0"), nil
	}
	for line := range strings.Lines(string(text)) {
		row := strings.Split(strings.TrimSuffix(line, "\n"), ":")
		if len(row) < 4 || a.Rows[row[NameColumn]] != nil {
			continue
		}
		id, err := strconv.ParseUint(row[IDColumn], 10, 32)
		if err != nil {
			continue
		}
		a.Rows[row[NameColumn]] = row
		if _, taken := a.Names[uint32(id)]; !taken {
			a.Names[uint32(id)] = row[NameColumn]
		}
	}
	a.Err = err
	return err
}

// Row returns the columns of an account, or nil if it does not exist.
func (a *Cache) Row(name string) ([]string, error) {
	err := a.Load()
	return a.Rows[name], err
}

// LookupID returns the ID for an account name or number. The empty name means root.
func (a *Cache) LookupID(name string) (int, error) {
	if name == "" {
		return 0, nil
	}
	if n, err := strconv.ParseUint(name, 10, 32); err == nil {
		return int(n), nil
	}
	row, err := a.Row(name)
	if err != nil {
		return 0, err
	}
	if row == nil {
		return 0, fmt.Errorf("this machine has no account %q", name)
	}
	return strconv.Atoi(row[IDColumn])
}

// LookupName returns the name of the account with ID n, or n in decimal if there is no such account.
func (a *Cache) LookupName(n uint32) string {
	if name := a.Holder(int(n)); name != "" {
		return name
	}
	return strconv.FormatUint(uint64(n), 10)
}

// HasID reports whether the account of this name has the given ID.
func (a *Cache) HasID(name string, id uint32) bool {
	row, _ := a.Row(name) // LookupID reports the error
	return row != nil && row[IDColumn] == strconv.FormatUint(uint64(id), 10)
}

// Holder returns the name of the account with this ID, or "".
func (a *Cache) Holder(id int) string {
	_ = a.Load() // Row and LookupID report the error
	return a.Names[uint32(id)]
}
