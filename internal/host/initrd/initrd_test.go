package initrd

import (
	"syscall"
	"testing"
)

func TestOrphansAreReaped(t *testing.T) {
	start := func(script string) int {
		pid, err := syscall.ForkExec("/bin/sh", []string{"sh", "-c", script}, &syscall.ProcAttr{Files: []uintptr{0, 1, 2}})
		if err != nil {
			t.Fatal(err)
		}
		return pid
	}
	orphan := start("exit 7")
	if got, err := reapUntil(start("exit 3")); err != nil || describeExit(got) != "exit status 3" {
		t.Errorf("%q, %v", describeExit(got), err)
	}
	syscall.Wait4(orphan, nil, 0, nil) // it may have exited later
	if got, err := reapUntil(start("kill -9 $$")); err != nil || describeExit(got) != "killed" {
		t.Errorf("%q, %v", describeExit(got), err)
	}
}
