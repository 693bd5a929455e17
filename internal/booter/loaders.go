package booter

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/internal/domain/boot"
	"muster.internal/internal/sys/ctxtime"
)

const (
	maxLoader             = 8 << 20 // in bytes
	loaderRefreshInterval = 10 * time.Second
)

// loaders caches the boot loaders of the iPXE directory in memory.
type loaders struct {
	dir   string
	log   *slog.Logger
	extra func() []string // names the loaders to cache besides the standard ones

	files atomic.Pointer[map[string][]byte] // the content of each usable loader, by file name

	mu      sync.Mutex
	stamps  map[string]loaderStamp // the usable files at the last refresh; nil before the first refresh
	missing map[string]bool        // extra loaders whose absence has been logged
}

// A loaderStamp is a file's size and modification time, which show whether the file has changed.
type loaderStamp struct {
	size int64
	time time.Time
}

// has reports whether a loader is available. It takes no lock, because it is called for
// every packet.
func (l *loaders) has(name string) bool {
	f := l.files.Load()
	return f != nil && len((*f)[name]) > 0
}

// get returns the content of a loader, or nil if it is not available.
func (l *loaders) get(name string) []byte {
	if f := l.files.Load(); f != nil {
		return (*f)[name]
	}
	return nil
}

// run refreshes the loaders periodically until ctx is canceled.
func (l *loaders) run(ctx context.Context) error {
	for ctxtime.Sleep(ctx, loaderRefreshInterval) == nil {
		l.refresh()
	}
	return nil
}

// refresh reloads changed files. An empty file is treated as missing, because firmware
// would hang on it.
func (l *loaders) refresh() {
	l.mu.Lock()
	defer l.mu.Unlock()
	files, stamps := map[string][]byte{}, map[string]loaderStamp{}
	if old := l.files.Load(); old != nil {
		maps.Copy(files, *old)
	}
	for _, set := range boot.LoaderSets() {
		l.refreshSet(set, files, stamps)
	}
	l.refreshSigned(files, stamps)
	l.refreshExtra(files, stamps)
	maps.DeleteFunc(files, func(name string, _ []byte) bool {
		_, isUsable := stamps[name]
		return !isUsable
	})
	l.stamps = stamps
	l.files.Store(&files)
}

// refreshSet adds the iPXE loaders for one type of firmware to the maps files and stamps; see load. It
// warns if that firmware has no usable loader at the first refresh, or has just lost its last one.
func (l *loaders) refreshSet(set boot.LoaderSet, files map[string][]byte, stamps map[string]loaderStamp) {
	hadLoader, hasLoader := false, false
	for _, name := range set.Files {
		_, wasUsable := l.stamps[name]
		hadLoader = hadLoader || wasUsable
		switch err := l.load(name, files, stamps); {
		case err == nil:
			hasLoader = true
		case wasUsable || !errors.Is(err, fs.ErrNotExist):
			l.log.Warn("cannot use boot loader", "file", filepath.Join(l.dir, name), "error", err)
		}
	}
	isFirstRefresh := l.stamps == nil
	if !hasLoader && (hadLoader || isFirstRefresh) {
		l.log.Warn("no boot loader for this firmware type; such machines are not served", "firmware", set.Arch,
			"directory", l.dir, "files", strings.Join(set.Files, " or "), "hint", set.Remedy)
	}
}

// refreshSigned adds shim and GRUB, the loaders for Secure Boot, to the maps files and stamps. These
// loaders are optional, so an unusable file is logged only at the first refresh, or if it was
// usable before.
func (l *loaders) refreshSigned(files map[string][]byte, stamps map[string]loaderStamp) {
	isFirstRefresh := l.stamps == nil
	for i, name := range boot.SignedLoaders() {
		err := l.load(name, files, stamps)
		if err == nil {
			continue
		}
		_, wasUsable := l.stamps[name]
		switch {
		case wasUsable || isFirstRefresh && !errors.Is(err, fs.ErrNotExist):
			l.log.Warn("cannot use boot loader", "file", filepath.Join(l.dir, name), "error", err)
		case isFirstRefresh && i == 0: // the shim for x64 is missing
			l.log.Info("no signed boot loaders; machines cannot boot with Secure Boot on", "directory", l.dir, "hint", boot.FetchLoadersHint)
		}
	}
}

// refreshExtra adds the loaders that the boot policy's firmware quirks ask for to the maps files and
// stamps. It warns once about each such loader that is unusable.
func (l *loaders) refreshExtra(files map[string][]byte, stamps map[string]loaderStamp) {
	missing := map[string]bool{}
	for _, name := range l.extra() {
		if err := l.load(name, files, stamps); err != nil {
			missing[name] = true
			if !l.missing[name] {
				l.log.Warn("cannot use a boot loader that a firmware quirk names; the machines that it matches are not served",
					"file", filepath.Join(l.dir, name), "error", err)
			}
		}
	}
	l.missing = missing
}

// load records the size and modification time of the named loader file in the map stamps. If they have
// changed since the last refresh, it also reads the file's content into the map files. It returns an
// error if the file is unusable, and then changes neither map.
func (l *loaders) load(name string, files map[string][]byte, stamps map[string]loaderStamp) error {
	path := filepath.Join(l.dir, name)
	st, err := os.Stat(path)
	if err != nil {
		return err
	}
	if !st.Mode().IsRegular() || st.Size() == 0 || st.Size() > maxLoader {
		return fmt.Errorf("must be a regular file of 1 to %d bytes", maxLoader)
	}
	stamp := loaderStamp{st.Size(), st.ModTime()}
	if l.stamps[name] != stamp {
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		if len(content) == 0 {
			return errors.New("file is empty")
		}
		files[name] = content
	}
	stamps[name] = stamp
	return nil
}
