package lifecycle

import (
	"cmp"
	"strings"
)

// commandGroups maps each kind of object to the words with which its CLI commands begin.
var commandGroups = map[Subject]string{
	Registrations: "machine", Nodes: "machine", Machines: "machine identity", BootRecords: "boot", Disks: "disk",
}

// commands maps an API verb to its CLI command, wherever the command is not simply the entry in
// commandGroups followed by the verb.
var commands = map[Subject]map[string]string{
	Registrations: {"approve-setup": "machine approve", "delete": "machine forget"},
	Nodes: {
		"no-provision":    "machine cordon",
		"quiesce":         "machine drain",
		"resume":          "machine uncordon",
		"graceful-remove": "machine remove",
	},
	Machines:    {"forget": "machine forget --conflict"},
	BootRecords: {"decommission": "boot disable", "enroll": "boot enable", "reactivate": "boot enable"},
	Disks:       {"graceful-remove": "disk remove"},
}

// Command returns the CLI's command for an operator's verb, such as "machine drain" for quiesce.
func Command(on Subject, verb string) string {
	return cmp.Or(commands[on][verb], commandGroups[on]+" "+verb)
}

// CommandForAllowed returns the CLI command for one of the verbs in api.Problem.Allowed, or the verb
// itself if there is no such command. The argument noun is the first word of the command that the
// server refused. If that word is "disk", a verb that nodes and disks share yields the disk command.
func CommandForAllowed(noun, verb string) string {
	if resource, found := strings.CutPrefix(verb, "resolve "); found {
		return "machine config resolve MACHINE " + resource
	}
	subjects := []Subject{Nodes, Registrations, Machines, BootRecords, Disks}
	if noun == commandGroups[Disks] {
		subjects = append([]Subject{Disks}, subjects...)
	}
	for _, on := range subjects {
		if _, known := ByVerb(on, verb); known {
			return Command(on, verb)
		}
	}
	if verb == "replace" { // replacing a disk is not a lifecycle event, so ByVerb does not know it
		return Command(Disks, verb)
	}
	return verb
}
