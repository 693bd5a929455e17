package testbed

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// OpenedVariable is an environment variable that names a directory. Each test process logs the files
// that it opens there, in the format of -test.testlogfile. scripts/suite learns from the logs which
// documentation pages each part of the suite depends on. A log contains paths relative to the
// process's working directory, so the log's location records that directory: a process that starts in
// /a/b writes its log to the subdirectory a/b.
const OpenedVariable = "MUSTER_OPENED_FILES"

// init adds the flag -test.testlogfile if OpenedVariable is set. The suite cannot pass that flag itself,
// because each process needs its own log, and because many system tests do their work in a second
// process, which inherits the environment but not the flags.
func init() {
	logs := os.Getenv(OpenedVariable)
	runsTests := len(os.Args) > 1 && strings.HasPrefix(os.Args[1], "-test.") // a test binary may also act as a program
	if logs == "" || !runsTests {
		return
	}
	log, err := createOpenedLog(logs)
	if err != nil {
		return // a process that runs as another user or in another root may be unable to write there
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
