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
			if err != nil || !isProcessOf(pid, uid) {
				continue
			}
			// Check again with the process's handle open, in case its ID was reused.
			if p, err := os.FindProcess(pid); err == nil {
				if isProcessOf(pid, uid) {
					_ = p.Kill() // the next pass verifies it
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

// isProcessOf reports whether pid is a live process of this machine's user uid. A
// process in a container that root started is not, even if it has the same number.
func isProcessOf(pid, uid int) bool {
	dir := "/proc/" + strconv.Itoa(pid)
	status, _ := os.ReadFile(dir + "/status")
	fields := map[string][]string{}
	for line := range strings.Lines(string(status)) {
		name, value, _ := strings.Cut(line, ":")
		fields[name] = strings.Fields(value)
	}
	isZombie := slices.Contains(fields["State"], "Z") && slices.Contains(fields["Threads"], "1")
	// Only the real ID counts: a daemon may take on a user's effective ID for a moment.
	if ids := fields["Uid"]; len(ids) == 0 || ids[0] != strconv.Itoa(uid) || isZombie {
		return false
	}
	isForeign := func(namespace string) bool {
		ours, _ := os.Readlink("/proc/self/ns/" + namespace)
		its, err := os.Readlink(dir + "/ns/" + namespace)
		return err == nil && its != ours
	}
	// A user can leave the PID namespace only together with the user namespace.
	return !isForeign("pid") || isForeign("user")
}
