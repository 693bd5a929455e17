package dirowner

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

// Check returns an error if the process is root's, and another account could change dir or replace a directory
// above it. The person who ran sudo is not another account. dir need not exist.
func Check(dir string) error {
	return checkEachPath(dir, checkPath)
}

// CheckLinks returns an error if root has started the process, and the way to dir leads through a link of another
// account. It is for a directory that may belong to others, as on a file server. It misses a link that appears later.
func CheckLinks(dir string) error {
	return checkEachPath(dir, func(path string) error {
		link, _ := followFirstLink(path)
		if link == "" {
			return nil
		}
		var owner syscall.Stat_t
		if err := syscall.Lstat(link, &owner); err != nil {
			return &fs.PathError{Op: "lstat", Path: link, Err: err}
		}
		users, _, err := trustedAccounts()
		if err != nil {
			return err
		}
		if !slices.Contains(users, owner.Uid) {
			return fmt.Errorf("root does not follow the link %s, because it belongs to user %d; "+
				"if you trust it, name the directory to which it leads", link, owner.Uid)
		}
		return nil
	})
}

// checkEachPath calls check with the absolute path of dir, and again after replacing each link with its target.
// So it sees every link on the way, also one that only another link leads to. It does nothing except as root.
func checkEachPath(dir string, check func(path string) error) error {
	if os.Geteuid() != 0 {
		return nil
	}
	path, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	for range maxLinks {
		if err := check(path); err != nil {
			return err
		}
		link, next := followFirstLink(path)
		if link == "" {
			return nil
		}
		path = next
	}
	return &fs.PathError{Op: "resolve", Path: dir, Err: syscall.ELOOP}
}

// maxLinks is how many links Linux follows in one path; see path_resolution(7).
const maxLinks = 40

// followFirstLink returns the first link in an absolute path, or "" if there is none, and the path with that
// link replaced by its target.
func followFirstLink(path string) (link, next string) {
	parent, elements := "/", strings.Split(path, "/")
	for i, name := range elements {
		at := filepath.Join(parent, name)
		target, err := os.Readlink(at)
		if err != nil { // at is no link, or does not exist yet
			parent = at
			continue
		}
		if filepath.IsAbs(target) {
			parent = "/"
		}
		return at, filepath.Join(parent, target, filepath.Join(elements[i+1:]...))
	}
	return "", path
}

// trustedAccounts returns the IDs of root and of the caller of sudo.
func trustedAccounts() (users, groups []uint32, err error) {
	var top syscall.Stat_t // in a user namespace, the machine's root has another ID
	if err := syscall.Stat("/", &top); err != nil {
		return nil, nil, err
	}
	return []uint32{0, top.Uid, sudoID("SUDO_UID")}, []uint32{0, top.Gid, sudoID("SUDO_GID")}, nil
}

// checkPath checks each element of an absolute path.
func checkPath(dir string) error {
	users, groups, err := trustedAccounts()
	if err != nil {
		return err
	}
	for at := dir; at != "/"; at = filepath.Dir(at) {
		info, err := os.Lstat(at)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return err
		}
		owner, mode := info.Sys().(*syscall.Stat_t), info.Mode()
		if !slices.Contains(users, owner.Uid) {
			return fmt.Errorf("root does not use %s, because %s belongs to user %d, who could put links there; "+
				"run the program as that user, or choose a directory that only root can change", dir, at, owner.Uid)
		}
		foreignGroupWrites := mode&0o020 != 0 && !slices.Contains(groups, owner.Gid)
		othersWrite := mode&0o002 != 0 || foreignGroupWrites
		protectsChild := mode&fs.ModeSticky != 0 && at != dir
		if info.IsDir() && othersWrite && !protectsChild {
			return fmt.Errorf("root does not use %s, because other accounts can write to %s, and could put links there; "+
				"run chmod go-w %[2]s, or choose another directory", dir, at)
		}
	}
	return nil
}

// sudoID returns the ID in one of sudo's environment variables, or else root's.
func sudoID(variable string) uint32 {
	id, _ := strconv.ParseUint(os.Getenv(variable), 10, 32)
	return uint32(id)
}

// nobody is the group that owns nothing.
const nobody = 65534

// As calls f with the rights of the owner of dir, if root has started the process. The files that f creates
// belong to that user. The change applies to all threads, so As is for commands that do one thing at a time.
func As(dir string, f func() error) error {
	var owner syscall.Stat_t
	if err := syscall.Stat(dir, &owner); err != nil {
		return f() // the directory is yet to be created, or f reports why it is unusable
	}
	if os.Getuid() != 0 || owner.Uid == 0 {
		return f()
	}
	gid := int(owner.Gid)
	if gid == 0 {
		gid = nobody
	}
	err := with(identity{int(owner.Uid), gid, []int{gid}}, f)
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("%w (root acts as user %d here, who owns %s)", err, owner.Uid, dir)
	}
	return err
}

// AsRoot suspends As while f runs, for a file that root has named outside the directory.
func AsRoot(f func() error) error {
	if os.Getuid() != 0 {
		return f()
	}
	return with(identity{gid: os.Getgid()}, f)
}

// An identity is the effective user and groups of the process.
type identity struct {
	uid, gid int
	groups   []int
}

func with(next identity, f func() error) (err error) {
	if next.uid == os.Geteuid() {
		return f()
	}
	groups, err := os.Getgroups()
	if err != nil {
		return err
	}
	previous := identity{os.Geteuid(), os.Getegid(), groups}
	defer func() {
		if restoreErr := previous.assume(); restoreErr != nil {
			err = errors.Join(err, restoreErr)
		}
	}()
	if err := next.assume(); err != nil {
		return err
	}
	return f()
}

func (i identity) assume() error {
	// Only root can change the groups, so the user changes first and last.
	err := errors.Join(syscall.Seteuid(0), syscall.Setgroups(i.groups), syscall.Setegid(i.gid), syscall.Seteuid(i.uid))
	if err != nil {
		return fmt.Errorf("cannot act as user %d: %w", i.uid, err)
	}
	return nil
}
