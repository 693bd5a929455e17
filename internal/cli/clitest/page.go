package clitest

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/testbed"
)

// ReadText returns the content of a file.
func ReadText(t testing.TB, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// ReadPage returns a page of the documentation.
func ReadPage(t testing.TB, name string) testbed.Page {
	t.Helper()
	return testbed.Page{Path: name, Text: ReadText(t, filepath.Join(repositoryRoot(t), "docs", name))}
}

// repositoryRoot returns the relative path of the directory that holds go.mod.
func repositoryRoot(t testing.TB) string {
	for dir := "."; len(dir) < 30; dir = filepath.Join(dir, "..") {
		if _, err := os.Stat(filepath.Join(dir, "go.mod")); err == nil {
			return dir
		}
	}
	t.Fatal("the test does not run below go.mod")
	return ""
}

// A consoleStep is one command of a page's console blocks.
type consoleStep struct {
	Command  string
	Code     int
	Patterns []string // one for each line of output, where "..." matches anything
}

// OutputPattern returns a regular expression for output like text, in which "..." matches anything
// within a line, and any number of spaces matches any other.
func OutputPattern(text string) string {
	return regexp.MustCompile(` +`).ReplaceAllString(strings.ReplaceAll(regexp.QuoteMeta(text), `\.\.\.`, ".*"), " +")
}

// ConsoleSteps returns the commands of a page's console blocks, with the output that it shows.
func ConsoleSteps(page testbed.Page) (steps []consoleStep) {
	for _, text := range strings.Split("\n"+strings.Join(page.Blocks("console"), ""), "\n$ muster ")[1:] {
		command, output, _ := strings.Cut(text, "\n")
		step := consoleStep{Command: command, Code: cmdutil.ExitOK}
		if strings.Contains(output, "muster: error:") {
			step.Code = cmdutil.ExitFailed
		}
		for _, line := range strings.Split(output, "\n") {
			if line != "" {
				step.Patterns = append(step.Patterns, "(?m)^"+OutputPattern(line)+" *$")
			}
		}
		steps = append(steps, step)
	}
	return steps
}

// FollowPage runs a page's sh blocks, and then its console blocks, whose output must
// match.
func (f *Fleet) FollowPage(page testbed.Page) {
	f.T.Helper()
	for _, script := range page.Blocks("sh") {
		f.Shell(script)
	}
	for _, block := range page.Blocks("console") {
		command, want, _ := strings.Cut(strings.TrimPrefix(block, "$ "), "\n")
		if diff := cmp.Diff(want, f.Shell(command)); diff != "" {
			f.T.Errorf("%s (-documented +actual):\n%s", command, diff)
		}
	}
}

// RequirePrograms skips the test unless the programs of a Debian package are installed.
func RequirePrograms(t *testing.T, debianPackage string, programs ...string) {
	t.Helper()
	for _, program := range programs {
		if _, err := exec.LookPath(program); err != nil {
			t.Skipf("requires %s (package %s)", program, debianPackage)
		}
	}
}
