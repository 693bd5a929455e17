// Command broken is a fake muster-host that crashes, exits or hangs.
package main

import (
	"os"
	"syscall"
	"time"
)

var how string // set by the linker

func main() {
	if how == "dies" {
		syscall.Kill(os.Getpid(), syscall.SIGSEGV)
	}
	if how == "exits" {
		os.Exit(1)
	}
	time.Sleep(time.Hour)
}
