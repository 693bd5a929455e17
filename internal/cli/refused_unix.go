//go:build unix

package cli

import "syscall"

const errConnectionRefused = syscall.ECONNREFUSED
