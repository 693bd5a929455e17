// Package safepath opens and changes paths that other accounts may control. It works through open
// directories, and follows no symbolic link that another account could have created.
package safepath

import (
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// maxLinks is the maximum number of symbolic links in a path, as in the kernel.
const maxLinks = 40

// OpenParent opens the parent directory of p, and returns it with the last element of
// p. It follows root's own symbolic links, such as /bin. It does not follow links owned
// by other accounts or located in directories that others can write to (CWE-59).
// It fails instead of blocking if the file system of p does not answer.
func OpenParent(p string) (dir int, name string, err error) {
	if err := CheckResponds(p); err != nil {
		return -1, "", err
	}
	parent, name := path.Split(p)
	dir, err = openWithoutLinks(parent)
	if errors.Is(err, unix.ELOOP) || errors.Is(err, unix.ENOSYS) || errors.Is(err, unix.EPERM) {
		// The path has a link, or openat2 is not available.
		dir, err = walkPath(parent)
	}
	if err != nil {
		return -1, "", WrapErrno("open", parent, err)
	}
	return dir, name, nil
}

// openWithoutLinks opens a directory in one system call. It fails with ELOOP if the path has a link.
func openWithoutLinks(dir string) (int, error) {
	return unix.Openat2(unix.AT_FDCWD, dir, &unix.OpenHow{
		Flags:   unix.O_PATH | unix.O_DIRECTORY | unix.O_CLOEXEC,
		Resolve: unix.RESOLVE_NO_SYMLINKS | unix.RESOLVE_NO_MAGICLINKS,
	})
}

// ResolveParents resolves the symbolic links in a path, except in its last element. It returns the
// path unchanged if the links cannot be resolved.
func ResolveParents(full string) string {
	if err := CheckResponds(full); err != nil {
		return full
	}
	// Most paths have no links, and one system call shows that faster than inspecting each element.
	if fd, err := openWithoutLinks(path.Dir(full)); err == nil {
		unix.Close(fd)
		return full
	}
	dir, err := filepath.EvalSymlinks(path.Dir(full))
	if err != nil {
		return full
	}
	return path.Join(dir, path.Base(full))
}

// WrapErrno adds an operation and a path to the error of a system call. It returns other errors,
// and nil, unchanged.
func WrapErrno(op, p string, err error) error {
	var e unix.Errno
	if errors.As(err, &e) {
		return &os.PathError{Op: op, Path: p, Err: err}
	}
	return err
}

// walkPath opens a path one element at a time, and follows only the links that readTrustedLink
// accepts. It returns a descriptor opened with O_PATH.
func walkPath(p string) (int, error) {
	links := 0
	at, err := openRoot()
	if err != nil {
		return -1, err
	}
	walked := "/" // the path that has been opened so far, for error messages
	rest := strings.Split(strings.Trim(p, "/"), "/")
	for len(rest) > 0 {
		name := rest[0]
		rest = rest[1:]
		if name == "" || name == "." {
			continue
		}
		next, err := unix.Openat(at, name, unix.O_PATH|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
		if err != nil {
			unix.Close(at)
			return -1, err
		}
		var st unix.Stat_t
		if err := unix.Fstat(next, &st); err != nil {
			unix.Close(at)
			unix.Close(next)
			return -1, err
		}
		if st.Mode&unix.S_IFMT != unix.S_IFLNK {
			unix.Close(at)
			at, walked = next, path.Join(walked, name)
			continue
		}
		unix.Close(next)
		target, err := readTrustedLink(at, name, path.Join(walked, name), st)
		if err != nil {
			unix.Close(at)
			return -1, err
		}
		links++
		if links > maxLinks {
			unix.Close(at)
			return -1, unix.ELOOP
		}
		if path.IsAbs(target) {
			unix.Close(at)
			walked = "/"
			if at, err = openRoot(); err != nil {
				return -1, err
			}
		}
		rest = append(strings.Split(target, "/"), rest...)
	}
	return at, nil
}

func openRoot() (int, error) {
	return unix.Open("/", unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
}

// readTrustedLink reads a symbolic link if it is owned by root or the current user and no one else could
// have replaced it. st describes the link. fullPath is the link's whole path, for the error message.
func readTrustedLink(dir int, name, fullPath string, st unix.Stat_t) (string, error) {
	isTrusted := func(uid uint32) bool { return uid == 0 || int(uid) == os.Geteuid() }
	var parent unix.Stat_t
	if err := unix.Fstat(dir, &parent); err != nil {
		return "", err
	}
	// In a sticky directory, such as /tmp, others can write but cannot replace the link.
	othersCanReplace := parent.Mode&0o022 != 0 && parent.Mode&unix.S_ISVTX == 0
	if !isTrusted(st.Uid) || !isTrusted(parent.Uid) || othersCanReplace {
		return "", fmt.Errorf("refusing to follow symbolic link %s, which account %d could have created", fullPath, st.Uid)
	}
	return ReadLink(dir, name)
}

// ReadLink returns the target of a symbolic link in an open directory.
func ReadLink(dir int, name string) (string, error) {
	b := make([]byte, unix.PathMax)
	n, err := unix.Readlinkat(dir, name, b)
	if err != nil {
		return "", err
	}
	return string(b[:n]), nil
}

// IsNotExist reports whether err means that the path does not exist, including a path
// that runs through a file.
func IsNotExist(err error) bool { return errors.Is(err, unix.ENOENT) || errors.Is(err, unix.ENOTDIR) }
