//go:build unix

package atomicfile

import (
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
)

// Sweep removes the temporary files (names starting with a dot) that killed processes
// left in dir. It keeps the files of running processes and ignores errors.
func Sweep(dir string) {
	names, _ := filepath.Glob(filepath.Join(dir, ".*"))
	for _, name := range names {
		// Replace names its temporary files .NAME.PID.RANDOM. Signal 0 tests whether a process exists.
		if parts := strings.Split(name, "."); len(parts) > 2 {
			pid, err := strconv.Atoi(parts[len(parts)-2])
			if err == nil && pid > 0 && !errors.Is(syscall.Kill(pid, 0), syscall.ESRCH) {
				continue
			}
		}
		_ = os.Remove(name)
	}
}
