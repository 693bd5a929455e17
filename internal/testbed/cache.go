package testbed

import (
	"context"
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"muster.internal/internal/sys/flock"
)

// Cached returns a directory that is built once for the given inputs, and kept for later runs in
// MUSTER_LAB_CACHE or ~/.cache/muster. The callback must create the directory that it is given, and
// its result must depend only on the other two arguments. If another process is building the same
// directory, Cached waits for that process. Callers must not change the directory.
func Cached(name string, inputs []string, build func(dir string) error) (string, error) {
	cache := os.Getenv("MUSTER_LAB_CACHE")
	if cache == "" {
		user, err := os.UserCacheDir()
		if err != nil {
			return "", err
		}
		cache = filepath.Join(user, "muster")
	}
	if err := os.MkdirAll(cache, 0o755); err != nil {
		return "", err
	}
	dir := filepath.Join(cache, fmt.Sprintf("%s-%.8x", name, sha256.Sum256(fmt.Appendf(nil, "%q", inputs))))
	lockFile, err := os.Create(dir + ".lock")
	if err != nil {
		return "", err
	}
	lock, err := flock.Wait(context.Background(), lockFile)
	if err != nil {
		return "", err
	}
	defer lock.Close()
	if _, err := os.Stat(dir); err == nil {
		return dir, nil
	}
	// Each build gets a new work directory. The work directory of a killed build is neither reused nor
	// removed, because it may still contain mounts.
	work, err := os.MkdirTemp(cache, "unfinished-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(work)
	if err := os.Chmod(work, 0o755); err != nil { // apt downloads as another user
		return "", err
	}
	built := filepath.Join(work, name)
	if err := build(built); err != nil {
		return "", err
	}
	return dir, os.Rename(built, dir)
}

// DebianRoot returns a cached root file system of a Debian release. The second argument is a
// comma-separated list of additional packages. The options are passed to mmdebstrap.
// Building the root needs the network.
func DebianRoot(release, packages string, options ...string) (string, error) {
	names := strings.Split(packages, ",")
	slices.Sort(names)
	include := "--include=" + strings.Join(slices.Compact(names), ",")
	args := slices.Concat([]string{"--variant=minbase", include}, options, []string{release})
	inputs := slices.Clone(args)
	for _, option := range options {
		_, value, _ := strings.Cut(option, "=")
		// If an option names a hook script, a change to the script must also lead to a new build.
		if script, err := os.ReadFile(value); err == nil {
			inputs = append(inputs, string(script))
		}
	}
	return Cached("debian-"+release, inputs, func(dir string) error {
		if out, err := exec.Command("mmdebstrap", append(args, dir)...).CombinedOutput(); err != nil {
			return fmt.Errorf("mmdebstrap %q: %w\n%s", args, err, out)
		}
		return nil
	})
}
