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
	files atomic.Pointer[map[string][]byte]

	mu      sync.Mutex
	stamp   map[string]loaderStamp
	missing map[string]bool // extra loaders whose absence has been logged
}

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

func (l *loaders) get(name string) []byte {
	if f := l.files.Load(); f != nil {
		return (*f)[name]
	}
	return nil
}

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
		before, there := 0, 0
		for _, name := range set.Files {
			if _, ok := l.stamp[name]; ok {
				before++
			}
			content, stamp, err := l.read(name)
			switch {
			case err != nil:
				delete(files, name)
				if _, ok := l.stamp[name]; ok || !errors.Is(err, fs.ErrNotExist) {
					l.log.Warn("cannot use boot loader", "file", filepath.Join(l.dir, name), "error", err)
				}
				continue
			case content != nil:
				files[name] = content
			}
			stamps[name] = stamp
			there++
		}
		if there == 0 && (before > 0 || l.stamp == nil) {
			l.log.Warn("no boot loader for this firmware type; such machines are not served", "firmware", set.Arch,
				"directory", l.dir, "files", strings.Join(set.Files, " or "), "hint", set.Remedy)
		}
	}
	l.refreshSigned(files, stamps)
	l.refreshExtra(files, stamps)
	maps.DeleteFunc(files, func(name string, _ []byte) bool { _, ok := stamps[name]; return !ok })
	l.stamp = stamps
	l.files.Store(&files)
}

// refreshSigned adds shim and GRUB to files and stamps.
func (l *loaders) refreshSigned(files map[string][]byte, stamps map[string]loaderStamp) {
	for i, name := range boot.SignedLoaders() {
		content, stamp, err := l.read(name)
		_, had := l.stamp[name]
		switch {
		case err == nil:
			if stamps[name] = stamp; content != nil {
				files[name] = content
			}
		case had || l.stamp == nil && !errors.Is(err, fs.ErrNotExist):
			l.log.Warn("cannot use boot loader", "file", filepath.Join(l.dir, name), "error", err)
		case l.stamp == nil && i == 0:
			l.log.Info("no signed boot loaders; machines cannot boot with Secure Boot on", "directory", l.dir, "hint", boot.FetchLoadersHint)
		}
	}
}

// refreshExtra adds the loaders that quirks name to files and stamps.
func (l *loaders) refreshExtra(files map[string][]byte, stamps map[string]loaderStamp) {
	missing := map[string]bool{}
	for _, name := range l.extra() {
		content, stamp, err := l.read(name)
		if err != nil {
			if missing[name] = true; !l.missing[name] {
				l.log.Warn("cannot use a boot loader that a firmware quirk names; the machines that it matches are not served", "file", filepath.Join(l.dir, name), "error", err)
			}
			continue
		}
		if stamps[name] = stamp; content != nil {
			files[name] = content
		}
	}
	l.missing = missing
}

// read returns a loader's content, or nil if the file is unchanged.
func (l *loaders) read(name string) ([]byte, loaderStamp, error) {
	path := filepath.Join(l.dir, name)
	st, err := os.Stat(path)
	switch {
	case err != nil:
		return nil, loaderStamp{}, err
	case !st.Mode().IsRegular() || st.Size() == 0 || st.Size() > maxLoader:
		return nil, loaderStamp{}, fmt.Errorf("must be a regular file of 1 to %d bytes", maxLoader)
	}
	stamp := loaderStamp{st.Size(), st.ModTime()}
	if l.stamp[name] == stamp {
		return nil, stamp, nil
	}
	content, err := os.ReadFile(path)
	if err == nil && len(content) == 0 {
		err = errors.New("file is empty")
	}
	return content, stamp, err
}
