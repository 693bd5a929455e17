package lifecycle

import "cmp"

// commandGroups holds the CLI's noun for each subject.
var commandGroups = map[Subject]string{
	Registrations: "machine", Nodes: "machine", Machines: "machine identity", BootRecords: "boot", Disks: "disk",
}

// commands holds the commands that are not named after their verb, which is the API's word.
var commands = map[Subject]map[string]string{
	Registrations: {"approve-setup": "machine approve", "delete": "registration rm"},
	Nodes:         {"no-provision": "machine cordon", "quiesce": "machine drain", "resume": "machine uncordon", "graceful-remove": "machine remove"},
	Machines:      {"forget": "machine forget"},
	BootRecords:   {"decommission": "boot disable"},
	Disks:         {"graceful-remove": "disk remove"},
}

// Command returns the CLI's command for an operator's verb, such as "machine drain" for quiesce.
func Command(on Subject, verb string) string {
	return cmp.Or(commands[on][verb], commandGroups[on]+" "+verb)
}
