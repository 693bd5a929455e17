//go:build unix

package cmdutil

import (
	"os"
	"os/user"
	"path/filepath"
	"strings"
	"syscall"
)

// LeaveSudoUsersHome resets HOME and similar variables that "sudo -E" has kept from the invoking user.
// Otherwise this process, and the programs that it runs, would create files owned by root in that
// user's directories. The user's home is kept in SUDO_HOME, which newer versions of sudo set too.
func LeaveSudoUsersHome() {
	if os.Geteuid() != 0 || os.Getenv("SUDO_USER") == "" {
		return
	}
	rootsHome, usersHome := "/root", ""
	if root, err := user.LookupId("0"); err == nil {
		rootsHome = root.HomeDir
	}
	if u, err := user.Lookup(os.Getenv("SUDO_USER")); err == nil && u.Uid != "0" {
		usersHome = u.HomeDir
	}
	leaveDirectories(rootsHome, func(dir string) bool {
		inHome := usersHome != "" && strings.HasPrefix(dir+"/", usersHome+"/")
		return inHome || !belongsToRoot(dir)
	})
}

// leaveDirectories sets HOME to rootsHome, and unsets TMPDIR and the XDG variables. It changes only
// the variables whose directory belongs to the invoking user, according to isUsers.
func leaveDirectories(rootsHome string, isUsers func(dir string) bool) {
	for _, variable := range os.Environ() {
		name, dir, _ := strings.Cut(variable, "=")
		switch {
		case !filepath.IsAbs(dir):
		case name == "HOME" && isUsers(dir):
			os.Setenv("SUDO_HOME", dir)
			os.Setenv("HOME", rootsHome)
		case (name == "TMPDIR" || strings.HasPrefix(name, "XDG_")) && isUsers(dir):
			os.Unsetenv(name)
		}
	}
}

// belongsToRoot reports whether root owns an absolute path or, if that does not exist, its nearest parent.
func belongsToRoot(path string) bool {
	var st syscall.Stat_t
	for syscall.Stat(path, &st) != nil && path != "/" {
		path = filepath.Dir(path)
	}
	return st.Uid == 0
}
