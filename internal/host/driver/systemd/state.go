package systemd

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/tool"
)

// RunStates returns whether each of the named units is running, in the order of names. It reads them all
// with one systemctl command.
func RunStates(names []string, timeout time.Duration) ([]agent.RunState, error) {
	out := &tool.Tail{Limit: 1024 * (len(names) + 1)}
	const properties = "LoadState,ActiveState,SubState,Type,Result,ExecMainCode,ExecMainStatus,InvocationID,NRestarts," +
		"Job,RemainAfterExit,SourcePath,StateChangeTimestampMonotonic,ActiveEnterTimestampMonotonic"
	command := []string{"systemctl", "show", "--property=" + properties, "--"}
	if err := tool.RunTo(out, append(command, names...), timeout, nil); err != nil {
		return nil, tool.WithOutput(err, out.String())
	}
	return parseUnitStates(names, out.String())
}

// IsShuttingDown reports whether systemd is stopping the machine.
func IsShuttingDown() bool {
	// The command fails in every state but "running", so only its output matters.
	state, _ := tool.Run([]string{"systemctl", "is-system-running"}, callTimeout, nil)
	return strings.TrimSpace(state) == "stopping"
}

// parseUnitStates parses the output of systemctl show, which has one paragraph per unit.
func parseUnitStates(names []string, output string) ([]agent.RunState, error) {
	paragraphs := strings.Split(strings.TrimSpace(output), "\n\n")
	if len(paragraphs) != len(names) {
		return nil, fmt.Errorf("systemctl described %d units instead of %d", len(paragraphs), len(names))
	}
	all := make([]agent.RunState, len(names))
	for i, text := range paragraphs {
		p := map[string]string{}
		for line := range strings.SplitSeq(text, "\n") {
			name, value, _ := strings.Cut(line, "=")
			p[name] = value
		}
		restarts, _ := strconv.Atoi(p["NRestarts"]) // absent for units other than services
		all[i] = agent.RunState{
			Problem:  unitProblem(names[i], p),
			Instance: p["InvocationID"] + "/" + p["NRestarts"],
			Restarts: restarts,
			Finished: hasFinished(p),
			Changing: isChanging(p),
			Exited:   strings.HasPrefix(p["SubState"], "auto-restart"),
		}
	}
	return all, nil
}

// isChanging reports whether the unit with the properties p is starting or stopping, or waits for its turn to
// start. systemd restarts a unit together with one that it requires, and it is inactive until that one is up.
func isChanging(p map[string]string) bool {
	isQueued := p["ActiveState"] == "inactive" && p["Job"] != ""
	return isQueued || slices.Contains([]string{"activating", "deactivating"}, p["ActiveState"])
}

// hasFinished reports whether the unit with the properties p is a oneshot service that has done its work. One
// with RemainAfterExit=yes stays active then, so it is inactive only if it was stopped, like a firewall.
func hasFinished(p map[string]string) bool {
	isJob := p["Type"] == "oneshot" && p["RemainAfterExit"] != "yes"
	return isJob && p["ActiveState"] == "inactive" && cmp.Or(p["Result"], "success") == "success"
}

// unitProblem returns why a unit with the properties p is not running. It returns "" if the unit is
// running, or is a oneshot service that has finished.
func unitProblem(name string, p map[string]string) string {
	u := unit{active: p["ActiveState"]}
	failed := cmp.Or(p["Result"], "success") != "success"
	code, _ := strconv.Atoi(p["ExecMainCode"]) // absent for units other than services
	switch {
	case hasLostDaemon(func(name string) string { return p[name] }):
		return name + " failed: " + lostDaemonReason
	case u.isRunning(), hasFinished(p):
		return ""
	case p["LoadState"] == "not-found":
		return name + " does not exist"
	case failed && p["Result"] == "exit-code" && code == exitedCode:
		return fmt.Sprintf("%s failed (exit %s)", name, p["ExecMainStatus"])
	case failed && p["Result"] == "signal":
		return fmt.Sprintf("%s failed (signal %s)", name, p["ExecMainStatus"])
	case failed:
		return fmt.Sprintf("%s failed (%s)", name, p["Result"])
	}
	return fmt.Sprintf("%s is %s (%s)", name, u.active, p["SubState"])
}
