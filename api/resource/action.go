package resource

import "time"

// An Action is a resource that runs a command. It is allowed in setup bundles and local
// files, never in a declaration from the control plane.
type Action struct {
	Name    string   `json:"name"`
	Command []string `json:"command"`
	Unless  []string `json:"unless,omitempty"`  // skip the action if this command exits 0
	Timeout string   `json:"timeout,omitempty"` // default "5m"
}

const actionTimeout = 5 * time.Minute

// TimeoutDuration returns Timeout as a duration, or the default.
func (a *Action) TimeoutDuration() time.Duration {
	if t, err := time.ParseDuration(a.Timeout); err == nil {
		return t
	}
	return actionTimeout
}

func (a *Action) validateFields(report reportFunc) {
	checkName(a.Name, actionName, "name", "an action", report)
	if len(a.Command) == 0 || a.Command[0] == "" {
		report("command", "must be a program and its arguments, as a list")
	}
	if len(a.Unless) > 0 && a.Unless[0] == "" {
		report("unless", "must be a program and its arguments, as a list")
	}
	if a.Timeout != "" {
		checkDuration(a.Timeout, 24*time.Hour, "timeout", report)
	}
}
