package testbed

import (
	"crypto/sha256"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// Program returns the path of a program that scripts/packages installs. If the program is missing, the
// test is skipped, or fails if the environment variable CI is set.
func Program(t testing.TB, name string) string {
	t.Helper()
	path, err := exec.LookPath(name)
	if err != nil { // on Debian, only root has /usr/sbin in PATH
		path, err = exec.LookPath(filepath.Join("/usr/sbin", name))
	}
	if err != nil {
		Missing(t, "needs %s; run scripts/packages --full", name)
	}
	return path
}

// Missing skips a test for which this machine lacks something, or fails it if the variable
// CI is set.
func Missing(t testing.TB, format string, args ...any) {
	t.Helper()
	if os.Getenv("CI") != "" {
		t.Fatalf(format, args...)
	}
	t.Skipf(format, args...)
}

// NodeModules returns a node_modules directory with the npm packages that
// the package-lock.json in the given directory lists. If they are not yet in the user's cache, it
// downloads them when MUSTER_SUITE=thorough is set, and otherwise skips the test.
func NodeModules(t testing.TB, source string) string {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("installing the npm packages of %s: %v", source, err)
		}
	}
	npm := exec.CommandContext(t.Context(), Program(t, "npm"), "ci", "--ignore-scripts", "--no-audit", "--no-fund")
	lock, err := os.ReadFile(filepath.Join(source, "package-lock.json"))
	check(err)
	cache, err := os.UserCacheDir()
	check(err)
	name := filepath.Base(source)
	modules := filepath.Join(cache, "muster-test", fmt.Sprintf("%s-%.8x", name, sha256.Sum256(lock)), "node_modules")
	if _, err := os.Stat(modules); err == nil {
		return modules
	}
	if !Thorough() {
		t.Skipf("set MUSTER_SUITE=thorough to download %s from the npm registry", name)
	}
	check(os.MkdirAll(filepath.Dir(modules), 0o755))
	npm.Dir, err = os.MkdirTemp(filepath.Dir(modules), "install")
	check(err)
	defer os.RemoveAll(npm.Dir)
	check(os.CopyFS(npm.Dir, os.DirFS(source)))
	if out, err := npm.CombinedOutput(); err != nil {
		check(fmt.Errorf("npm ci: %w\n%s", err, out))
	}
	// It is no failure if another run has installed the same packages in the meantime.
	if err := os.Rename(filepath.Join(npm.Dir, "node_modules"), modules); !os.IsExist(err) {
		check(err)
	}
	return modules
}
