package resource

import (
	"slices"
	"time"
)

// KindAction is the kind of an Action.
const KindAction Kind = "action"

// An Action is a resource that runs a command. It is allowed in setup bundles and local
// files, never in a declaration from the control plane.
type Action struct {
	Name    string   `json:"name"`
	Command []string `json:"command"`
	Unless  []string `json:"unless,omitempty"`  // skip the action if this command exits 0
	Timeout string   `json:"timeout,omitempty"` // default "5m"
}

func (*Action) traits() traits {
	return traits{
		kind: KindAction, keyField: "name",
		whyNotAdopted: "actions cannot be adopted",
	}
}

func (a *Action) key() string        { return a.Name }
func (*Action) eachText(visitFunc)   {}
func (*Action) eachSecret(visitFunc) {}
func (*Action) stores() []Store      { return nil }

func (a *Action) cloneInto(r *Resource) {
	r.Action = new(*a)
	r.Action.Command, r.Action.Unless = slices.Clone(a.Command), slices.Clone(a.Unless)
}

func (*Action) desiredState(map[string]string) (State, error) { return State{FieldDone: Yes}, nil }

const actionTimeout = 5 * time.Minute

// TimeoutDuration returns Timeout as a duration, or the default.
func (a *Action) TimeoutDuration() time.Duration {
	if t, err := time.ParseDuration(a.Timeout); err == nil {
		return t
	}
	return actionTimeout
}

func (a *Action) validate(_ scope, report reportFunc) {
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
