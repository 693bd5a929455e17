//go:build unix

package cmdutil

import "os"

// enableEscapeSequences reports whether the terminal interprets ANSI escape sequences.
func enableEscapeSequences(*os.File) bool { return true }
