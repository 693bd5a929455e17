package linux

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"
)

// awaitEvents are the inotify events for a file appearing or its directory
// disappearing.
const awaitEvents = unix.IN_CREATE | unix.IN_CLOSE_WRITE | unix.IN_MOVED_TO | unix.IN_DELETE_SELF | unix.IN_MOVE_SELF

// Await blocks until file exists, something else changes in its directory, or ctx is
// done. It uses inotify and does not poll. It creates the directory if needed.
func Await(ctx context.Context, file string) error {
	dir := filepath.Dir(file)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	fd, err := unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK)
	if err != nil {
		return fmt.Errorf("inotify: %w", err)
	}
	events := os.NewFile(uintptr(fd), "inotify") // non-blocking, so reads go through the runtime poller
	defer events.Close()
	_, err = unix.InotifyAddWatch(fd, dir, awaitEvents)
	if errors.Is(err, unix.ENOENT) {
		return nil // the directory was removed before the watch started
	}
	if err != nil {
		return fmt.Errorf("inotify on %s: %w", dir, err)
	}
	if _, err := os.Lstat(file); err == nil {
		return nil // the file appeared before the watch started
	}
	stop := context.AfterFunc(ctx, func() { events.SetReadDeadline(time.Now()) })
	defer stop()
	_, err = events.Read(make([]byte, 4096))
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return err
}
