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

// Cached returns a directory that is built once for the given inputs, and kept for later runs in MUSTER_LAB_CACHE
// or ~/.cache/muster. build must create the directory that it is given, and depend only on name and inputs.
// A second process that asks meanwhile waits for the first. Callers must not change the directory.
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
	// What a killed build has left is not reused or removed, because it may still contain mounts.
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

// DebianRoot returns a cached root directory of a Debian release, with additional packages that are separated by
// commas. The options are passed to mmdebstrap. Building the root needs the network.
func DebianRoot(release, packages string, options ...string) (string, error) {
	names := strings.Split(packages, ",")
	slices.Sort(names)
	args := slices.Concat([]string{"--variant=minbase", "--include=" + strings.Join(slices.Compact(names), ",")}, options, []string{release})
	inputs := slices.Clone(args)
	for _, option := range options {
		_, value, _ := strings.Cut(option, "=")
		if script, err := os.ReadFile(value); err == nil { // a hook is either a command or a file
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
