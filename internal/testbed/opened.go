package testbed

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// OpenedVariable names a directory in which each test process logs the files that it opens, in the format of
// -test.testlogfile. scripts/suite learns from the logs which pages a part uses. A log has relative
// paths, so the log of a process that starts in /a/b is in the subdirectory a/b.
const OpenedVariable = "MUSTER_OPENED_FILES"

// The flag is added here because each process needs its own log, and because many system
// tests do their work in a second process, which gets the environment but not the flags.
func init() {
	logs := os.Getenv(OpenedVariable)
	runsTests := len(os.Args) > 1 && strings.HasPrefix(os.Args[1], "-test.") // a test binary may also act as a program
	if logs == "" || !runsTests {
		return
	}
	log, err := createOpenedLog(logs)
	if err != nil {
		return // the process is confined, as another user or in another root
	}
	os.Args = slices.Insert(os.Args, 1, "-test.testlogfile="+log)
}

func createOpenedLog(logs string) (string, error) {
	start, err := os.Getwd()
	if err != nil {
		return "", err
	}
	dir := filepath.Join(logs, start)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	log, err := os.CreateTemp(dir, "*.log")
	if err != nil {
		return "", err
	}
	return log.Name(), log.Close()
}
