package safepath

import (
	"errors"
	"fmt"
	"path"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/internal/sys/stall"
)

// A system call on a network or FUSE file system whose server is gone blocks until the server returns, and
// cannot be canceled. A goroutine therefore probes the file system first, and only that goroutine blocks.

// probeTimeout is how long a file system has to answer. Tests shorten it.
var probeTimeout = 10 * time.Second

// answerLifetime is how long an answer is reused, which saves a probe for each file of a directory.
// It is short, because a server that stops during that time still blocks the caller.
const answerLifetime = 5 * time.Millisecond

// answered holds the paths whose file systems have answered within answerLifetime.
var answered sync.Map

// CheckResponds returns an error if a file system on the way to the absolute path p does not answer.
func CheckResponds(p string) error {
	if _, hasAnswered := answered.Load(p); hasAnswered {
		return nil
	}
	parent, name := path.Split(strings.TrimRight(p, "/"))
	if name == "" || staysOnMount(unix.AT_FDCWD, p) {
		return nil
	}
	// The parents come first, so that all paths below a stalled mount point share its probe. A parent
	// ends in a slash, which makes the kernel follow it if it is a link.
	if err := CheckResponds(parent); err != nil {
		return err
	}
	if p == parent+name && !isMountPoint(parent, name) {
		return nil // the parent has answered for it
	}
	subject := "the file system at " + path.Clean(p)
	if err := stall.Do(probeTimeout, subject, func() { probe(p) }); err != nil {
		return fmt.Errorf("%s has not answered for more than %v; check its server, or unmount it", subject, probeTimeout)
	}
	answered.Store(p, true)
	time.AfterFunc(answerLifetime, func() { answered.Delete(p) })
	return nil
}

func isMountPoint(parent, name string) bool {
	dir, err := unix.Open(parent, unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return false
	}
	defer unix.Close(dir)
	return !staysOnMount(dir, name)
}

// staysOnMount reports whether looking up p stays on the file system of the open directory dir, or on the
// root file system if p is absolute. The lookup touches no other.
func staysOnMount(dir int, p string) bool {
	fd, err := unix.Openat2(dir, p, &unix.OpenHow{Flags: unix.O_PATH | unix.O_NOFOLLOW | unix.O_CLOEXEC, Resolve: unix.RESOLVE_NO_XDEV})
	if err != nil {
		return errors.Is(err, unix.ENOENT)
	}
	unix.Close(fd)
	return true
}

// probe asks for the free space at p, which the kernel does not answer from a cache. An error is an answer
// too, and the caller's own system call reports it.
func probe(p string) {
	fd, err := unix.Open(p, unix.O_PATH|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err == nil {
		_ = unix.Fstatfs(fd, new(unix.Statfs_t))
		unix.Close(fd)
	}
}
