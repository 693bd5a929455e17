package systemd

import (
	"bytes"
	"os"
	"strings"

	"muster.internal/internal/host/tool"
)

// lostDaemonReason is the failure of a unit for which hasLostDaemon is true.
const lostDaemonReason = "the daemon that its init script started has exited"

// hasLostDaemon reports whether a unit stands for a SysV init script whose daemon has died, which systemd
// still calls "active (exited)". The property function returns a property of the unit as text.
//
// A script that starts no daemon, such as a firewall's, is in that state from its start. A script may
// also start a helper that is meant to end, so a script that reports its status has the last word.
func hasLostDaemon(property func(name string) string) bool {
	script := property("SourcePath")
	if property("SubState") != "exited" || !strings.Contains(script, "/init.d/") {
		return false
	}
	if property("StateChangeTimestampMonotonic") == property("ActiveEnterTimestampMonotonic") {
		return false
	}
	text, _ := os.ReadFile(script) // a script that cannot be read cannot be asked either
	if !bytes.Contains(text, []byte("status")) {
		return true // a script may exit with 0 for an action that it lacks
	}
	// Without these variables, the distribution's helper functions pass the question back to systemd.
	_, err := tool.Run([]string{script, "status"}, callTimeout, []string{"SYSTEMCTL_SKIP_REDIRECT=1", "_SYSTEMCTL_SKIP_REDIRECT=1"})
	return err != nil
}
