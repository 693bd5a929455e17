package accounts

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
)

// killTimeout is how long a user's processes may take to die.
const killTimeout = 30 * time.Second

// killProcesses kills the processes of a user, until none is left.
func killProcesses(uid int) error {
	for deadline := time.Now().Add(killTimeout); ; time.Sleep(10 * time.Millisecond) {
		entries, err := os.ReadDir("/proc")
		if err != nil {
			return err
		}
		survivor := 0
		for _, e := range entries {
			pid, err := strconv.Atoi(e.Name())
			if err != nil {
				continue // the entry is not a process
			}
			if !isProcessOf(pid, uid) {
				continue
			}
			// Check again with the process's handle open, in case its ID was reused.
			if p, err := os.FindProcess(pid); err == nil {
				if isProcessOf(pid, uid) {
					_ = p.Kill() // the next pass checks that the process has ended
				}
				_ = p.Release()
			}
			survivor = pid
		}
		if survivor == 0 {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("the account is disabled, but its process %d still runs %v after being killed; will retry", survivor, killTimeout)
		}
	}
}

// isProcessOf reports whether pid is a live process of this machine's user uid. A process in a
// container that root started does not count, even if it runs with the same user ID.
func isProcessOf(pid, uid int) bool {
	dir := "/proc/" + strconv.Itoa(pid)
	status, _ := os.ReadFile(dir + "/status")
	fields := map[string][]string{}
	for line := range strings.Lines(string(status)) {
		name, value, _ := strings.Cut(line, ":")
		fields[name] = strings.Fields(value)
	}
	// A process whose main thread has exited shows state Z although its other threads may still run.
	isZombie := slices.Contains(fields["State"], "Z") && slices.Contains(fields["Threads"], "1")
	// Only the real ID counts: a daemon may take on a user's effective ID for a moment.
	if ids := fields["Uid"]; len(ids) == 0 || ids[0] != strconv.Itoa(uid) || isZombie {
		return false
	}
	hasOtherNamespace := func(kind string) bool {
		ours, _ := os.Readlink("/proc/self/ns/" + kind)
		theirs, err := os.Readlink(dir + "/ns/" + kind)
		return err == nil && theirs != ours
	}
	// An ordinary user can create a PID namespace only inside a new user namespace. So a process with
	// another PID namespace but the same user namespace is in a container that root started.
	return !hasOtherNamespace("pid") || hasOtherNamespace("user")
}
