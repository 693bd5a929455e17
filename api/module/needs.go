package module

import (
	"encoding/json"
	"slices"
	"strings"
)

// Needs lists what a module requires of a node. It maps fields of the node's profile, such as "os"
// or "arch" (see NeedNames), to their acceptable values.
type Needs map[string]Alternatives

// Alternatives is a list of acceptable values. In JSON and YAML, a single value needs no list.
type Alternatives []string

// Any, as an element of Alternatives, accepts every non-empty value of the profile field.
const Any = "any"

// NeedNames lists the profile fields that a module can require. Booleans are "true" or
// "false".
var NeedNames = []string{
	"arch", "container_runtime", "firmware", "graphical_session", "kernel", "os", "os_version",
	"package_manager", "service_manager", "virtualised", "zfs",
}

// UnmarshalJSON accepts a string, a list of strings or a boolean.
func (w *Alternatives) UnmarshalJSON(b []byte) error {
	if len(b) > 0 && b[0] == '[' {
		return json.Unmarshal(b, (*[]string)(w))
	}
	if s := string(b); s == "true" || s == "false" {
		*w = Alternatives{s}
		return nil
	}
	var one string
	err := json.Unmarshal(b, &one)
	*w = Alternatives{one}
	return err
}

// FirstUnmet describes the alphabetically first requirement that a node does not meet, as in
// "os debian or ubuntu", or returns "". profile returns the node's value of a profile field.
func (n Needs) FirstUnmet(profile func(name string) string) string {
	// The planner calls this for every node, so it finds the smallest name without sorting.
	first := ""
	for name, accepted := range n {
		value := profile(name)
		isMet := slices.Contains(accepted, value) || (value != "" && slices.Contains(accepted, Any))
		if !isMet && (first == "" || name < first) {
			first = name
		}
	}
	if first == "" {
		return ""
	}
	return first + " " + strings.Join(n[first], " or ")
}
