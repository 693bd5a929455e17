package cmdutil

import (
	"os"
	"os/exec"

	"golang.org/x/sys/windows"
)

// enableEscapeSequences asks the console to interpret ANSI escape sequences, and reports
// whether it does. By default, a Windows console prints the sequences as text.
func enableEscapeSequences(console *os.File) bool {
	var mode uint32
	h := windows.Handle(console.Fd())
	return windows.GetConsoleMode(h, &mode) == nil &&
		windows.SetConsoleMode(h, mode|windows.ENABLE_PROCESSED_OUTPUT|windows.ENABLE_VIRTUAL_TERMINAL_PROCESSING) == nil
}

// LeaveSudoUsersHome does nothing on Windows.
func LeaveSudoUsersHome() {}

// DetachFromTerminal does nothing on Windows.
func DetachFromTerminal(*exec.Cmd) {}
