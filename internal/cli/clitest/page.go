package clitest

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"muster.internal/internal/cli"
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
	const maxLevels = 10
	dir := "."
	for range maxLevels + 1 {
		if _, err := os.Stat(filepath.Join(dir, "go.mod")); err == nil {
			return dir
		}
		dir = filepath.Join(dir, "..")
	}
	t.Fatal("the test does not run below go.mod")
	return ""
}

// A Step is one command from the console blocks of a documentation page, with its expected result.
type Step struct {
	Command string   // without "muster"
	Output  string   // as the page shows it; if it is empty, any output is accepted
	Code    int      // the expected exit code
	Input   string   // what the user types at the command's prompts
	Varying []string // regular expressions for output that may differ; see testbed.CompareOutput
}

// ConsoleSteps returns the commands of a page's console blocks.
func ConsoleSteps(page testbed.Page) (steps []Step) {
	transcript := "\n" + strings.Join(page.Blocks("console"), "")
	for _, text := range strings.Split(transcript, "\n$ muster ")[1:] {
		command, output, _ := strings.Cut(text, "\n")
		step := Step{Command: command, Output: output, Code: cmdutil.ExitOK}
		if strings.Contains(output, "muster: error:") {
			step.Code = cmdutil.ExitFailed
		}
		steps = append(steps, step)
	}
	return steps
}

// Type runs a step in the test's directory, and compares its exit code and output with the page's.
// It returns the standard output. A command may end with "> FILE".
func (f *Fleet) Type(s Step) string {
	f.T.Helper()
	code, stdout, screen := f.runStep(s)
	if code != s.Code {
		f.T.Fatalf("muster %s: exit code %d, want %d\n%s", s.Command, code, s.Code, screen)
	}
	if err := s.Compare(screen); err != nil {
		f.T.Errorf("muster %s: %v", s.Command, err)
	}
	return stdout
}

// Await repeats a step until it has the exit code and output that the page shows. Use it where a person
// who follows the page would be slow enough for the fleet to have caught up.
func (f *Fleet) Await(s Step) {
	f.T.Helper()
	testbed.WaitForSuccess(f.T, "muster "+s.Command, func() error {
		code, _, screen := f.runStep(s)
		err := s.Compare(screen)
		if code != s.Code {
			return errors.Join(fmt.Errorf("exit code %d, want %d", code, s.Code), err)
		}
		return err
	})
}

// Compare returns an error if the command's actual output, given as printed, differs from s.Output.
// An empty s.Output matches anything.
func (s Step) Compare(printed string) error {
	if s.Output == "" {
		return nil
	}
	return testbed.CompareOutput(s.Output, printed, s.Varying...)
}

// runStep runs a step's command in the test's directory. screen is what a terminal would show: both
// output streams, and the echoed answers to prompts.
func (f *Fleet) runStep(s Step) (code int, stdout, screen string) {
	command, file, redirected := strings.Cut(s.Command, " > ")
	if strings.Contains(command, "--wait") && !strings.Contains(command, "--timeout") {
		command += " --timeout " + testbed.Patience.String()
	}
	out, all := new(Buffer), new(Buffer)
	e := f.NewEnv(s.Input)
	e.Stdout, e.Stderr = io.MultiWriter(out, all), all
	if strings.HasSuffix(s.Input, "\n") { // a terminal echoes the lines that the user types
		e.Stdin = io.TeeReader(e.Stdin, all)
	}
	e.Abs = func(path string) string {
		if filepath.IsAbs(path) {
			return path
		}
		return filepath.Join(f.Dir, path)
	}
	if redirected {
		e.Stdout = out
	}
	code = cli.Run(f.T.Context(), e, splitCommand(strings.ReplaceAll(command, "'", `"`)))
	if redirected {
		f.WriteFile(file, out.String())
	}
	return code, out.String(), all.String()
}

// FollowPage runs the "sh" code blocks of a documentation page, and then the command on the first
// line of each "console" block. That command must print exactly the rest of its block.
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
