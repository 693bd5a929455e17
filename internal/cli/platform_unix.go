//go:build unix

package cli

import (
	"os"
	"syscall"
)

const errConnectionRefused = syscall.ECONNREFUSED

// enableEscapeSequences reports whether the terminal interprets ANSI escape sequences.
func enableEscapeSequences(*os.File) bool { return true }
