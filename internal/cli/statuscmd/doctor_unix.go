//go:build unix

package statuscmd

import "syscall"

const errConnectionRefused = syscall.ECONNREFUSED
