package hosttest

import (
	"os"
	"os/exec"
	"testing"

	"muster.internal/internal/testbed"
)

// RequirePrograms ends the test if one of the programs is not installed.
func RequirePrograms(t *testing.T, programs ...string) {
	t.Helper()
	for _, p := range programs {
		if _, err := exec.LookPath(p); err != nil {
			testbed.Missing(t, "needs %s; run scripts/packages --full", p)
		}
	}
}

// MustRun runs a program, and ends the test if it fails.
func MustRun(t testing.TB, name string, args ...string) {
	t.Helper()
	Run(t, exec.Command(name, args...))
}

// Run runs a command with additional environment variables and returns its output. It ends the
// test if the command fails.
func Run(t testing.TB, c *exec.Cmd, env ...string) string {
	t.Helper()
	c.Env = append(os.Environ(), env...)
	out, err := c.CombinedOutput()
	if err != nil {
		t.Fatalf("%q: %v\n%s", c.Args, err, out)
	}
	return string(out)
}

// SparseFile creates an empty file of the given size, and returns its path.
func SparseFile(t testing.TB, path string, size int64) string {
	t.Helper()
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := f.Truncate(size); err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	return path
}

// Sh runs a shell script, and ends the test if a command fails.
func Sh(t *testing.T, script string) {
	t.Helper()
	if out, err := exec.Command("sh", "-ec", script).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
}
