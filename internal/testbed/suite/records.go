//go:build linux

package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"time"

	"muster.internal/internal/sys/atomicfile"
)

// A result is the outcome of one run of a part of the test suite.
type result struct {
	Passed   bool
	Key      string   // hash of the part's inputs and of Opened; empty if they changed during the run
	Opened   []string // the files and directories that the tests opened
	Duration time.Duration
}

// A history holds the latest results of a part, newest first.
type history []result

// historyLength is how many results are kept for each part. Older results stay useful for other
// worktrees, and after an edit is reverted.
const historyLength = 8

// A status says whether a part of the test suite has passed or failed on the current files.
type status string

const (
	statusNeverRun status = "-"
	statusOutdated status = "outdated"
	statusPassed   status = "passed"
	statusFailed   status = "failed"
)

func (h history) status(t *tree, p part) status {
	if len(h) == 0 {
		return statusNeverRun
	}
	inputs := t.inputs(p)
	for _, r := range h {
		if r.Key != t.key(inputs, r.Opened) {
			continue
		}
		if r.Passed {
			return statusPassed
		}
		return statusFailed
	}
	return statusOutdated
}

// duration returns how long the latest successful run took, or 0 if there is none. It ignores failed
// runs, because they may have ended early.
func (h history) duration() time.Duration {
	for _, r := range h {
		if r.Passed {
			return r.Duration
		}
	}
	return 0
}

// records is the path of the directory that holds the saved results and the latest log of each part of
// the test suite.
type records string

func openRecords() (records, error) {
	common, err := git("rev-parse", "--path-format=absolute", "--git-common-dir")
	if err != nil {
		return "", err
	}
	dir := filepath.Join(common, "suite")
	return records(dir), os.MkdirAll(dir, 0o755)
}

func (r records) log(name string) string { return filepath.Join(string(r), name+".log") }

func (r records) historyFile(p part) string { return filepath.Join(string(r), p.name+".json") }

// history returns a part's saved results, or nil if they cannot be read, so that the part runs again.
func (r records) history(p part) history {
	text, err := os.ReadFile(r.historyFile(p))
	if err != nil {
		return nil
	}
	var h history
	if err := json.Unmarshal(text, &h); err != nil {
		return nil
	}
	return h
}

func (r records) add(p part, latest result) error {
	h := slices.Insert(r.history(p), 0, latest)
	text, err := json.MarshalIndent(h[:min(len(h), historyLength)], "", "\t")
	if err != nil {
		return err
	}
	return atomicfile.Ensure(r.historyFile(p), string(text), 0o644)
}
