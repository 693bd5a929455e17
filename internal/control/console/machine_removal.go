package console

import (
	"muster.internal/api"
)

// removalWays lists the ways to take a machine out, by what happened to it. The order is fixed,
// so that a machine's state never moves a more destructive one into the place of another.
var removalWays = []struct{ action, situation, effect string }{
	{"node-remove", "It works, and is leaving the fleet",
		"Its workloads are replaced first, and you can cancel until then. You can also have its disks erased."},
	{"node-retire", "It works, and stays in use without muster",
		"Its workloads are replaced first. The agent then undoes its configuration and deletes its identity. No disk is erased."},
	{"node-expunge", "It is dead, lost or stolen",
		"Its key is revoked, its workloads are lost, and it is kept out. This cannot be undone. You can also have its disks erased."},
	{"factory-reset", "It is to be reinstalled",
		"Its workloads must be gone. It enrolls again as a new node, and keeps its data until you approve its setup."},
	{"registration-disable", "Its key must be revoked",
		"Its workloads keep running, but get no updates until it has enrolled again. No disk is erased."},
	{"node-erase", "It has been removed, and its data must be destroyed",
		"All of its disks are erased and verified. Each gets a signed certificate."},
	{"registration-delete", "It is disabled or was never approved, and should not be listed",
		"Its registration and keys are deleted. If it still has a node, that is permanently decommissioned. No disk is erased."},
}

// removalAction changes nothing itself. Each answer opens the dialog of one operation, which has
// its own permission, preview and confirmation.
var removalAction = machineAction{
	action: action{ID: "machine-removal", Label: "Remove or reset", Permission: api.ActRegistrationChange},
	Blocker: func(m api.MachineView) string {
		if m.ServerUUID == "" {
			return "The machine has not registered."
		}
		return ""
	},
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		d.Title, d.ReadOnly = "What happened to", true
		d.Text = "Nothing changes yet. The next step shows the effect and asks you to confirm."
		var ways answers
		for _, w := range removalWays {
			ways = append(ways, answer{machineButton(r, w.action, m.MachineView, fromParam, "machine-removal").labeled(w.situation), w.effect})
		}
		d.Details = []component{ways}
		return nil
	},
}
