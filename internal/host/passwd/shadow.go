package passwd

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"muster.internal/internal/sys/atomicfile"
)

// NoPassword is the hash that matches no password.
const NoPassword = "*"

// SetRootPassword sets root's crypt(3) hash in the shadow file of the directory etc. It leaves
// other accounts alone and keeps the file's owner, group and mode.
func SetRootPassword(etc, hash string) error {
	if hash == "" || strings.ContainsAny(hash, ": \t\r\n") {
		return errors.New("not a valid crypt(3) hash")
	}
	name := filepath.Join(etc, "shadow")
	old, err := os.ReadFile(name)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("cannot read the shadow file: %w", err)
	}
	lines, found := []string{}, false
	for _, l := range strings.Split(strings.TrimSuffix(string(old), "\n"), "\n") {
		fields := strings.Split(l, ":")
		if fields[0] == "root" && len(fields) > 1 {
			fields[1], found = hash, true
			l = strings.Join(fields, ":")
		}
		if l != "" {
			lines = append(lines, l)
		}
	}
	if !found {
		// The password counts as changed on day 19000 (in 2022), and stays valid for 99999 days.
		lines = append([]string{"root:" + hash + ":19000:0:99999:7:::"}, lines...)
	}
	text := strings.Join(lines, "\n") + "\n"
	if text == string(old) {
		return nil
	}
	if err := replaceKeepingAccess(name, []byte(text), 0o600); err != nil {
		return fmt.Errorf("cannot write the shadow file: %w", err)
	}
	return nil
}

// replaceKeepingAccess replaces a file, keeping its owner, group and mode but removing world
// access. A new file is owned by root and has the given mode.
func replaceKeepingAccess(name string, content []byte, mode fs.FileMode) error {
	owner, group := 0, 0
	if st, err := os.Lstat(name); err == nil && st.Mode().IsRegular() {
		s := st.Sys().(*syscall.Stat_t)
		mode, owner, group = st.Mode().Perm()&0o640, int(s.Uid), int(s.Gid)
	}
	if err := atomicfile.Replace(name, content, 0o600); err != nil {
		return err
	}
	if owner != os.Geteuid() || group != os.Getegid() {
		if err := os.Lchown(name, owner, group); err != nil {
			return err
		}
	}
	return os.Chmod(name, mode)
}
