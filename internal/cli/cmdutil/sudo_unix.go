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
// user's directories. It saves the user's home in SUDO_HOME, as newer versions of sudo do.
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
	// A directory counts as the invoking user's if it is in that user's home, or root does not own it.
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

// belongsToRoot reports whether root owns the file at an absolute path. If the file does not exist, it
// checks the nearest parent directory that does.
func belongsToRoot(path string) bool {
	var st syscall.Stat_t
	for syscall.Stat(path, &st) != nil && path != "/" {
		path = filepath.Dir(path)
	}
	return st.Uid == 0
}
