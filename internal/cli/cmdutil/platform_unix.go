//go:build unix

package cmdutil

import (
	"os"
	"os/exec"
	"syscall"
)

// enableEscapeSequences reports whether the terminal interprets ANSI escape sequences.
func enableEscapeSequences(*os.File) bool { return true }

// DetachFromTerminal keeps cmd and its children from prompting on the user's terminal. They then miss
// Ctrl-C, so cmd must have a context, whose end kills them all.
func DetachFromTerminal(cmd *exec.Cmd) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
}
