package console

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

// A removalWay is one of the answers in the dialog that asks what happened to a machine. Each
// answer leads to a different way of removing the machine.
type removalWay struct {
	action    string // ID of the action that the answer opens
	situation string // text of the answer
	effect    string // text that explains what the action would do
}

// removalWays lists the ways to remove a machine. The dialog always shows all of them in this order,
// so that a more destructive answer never appears where the operator expects a harmless one.
var removalWays = []removalWay{
	{
		action:    "node-remove",
		situation: "It works, and is leaving the fleet",
		effect:    "Its workloads are replaced first, and you can cancel until then. You can also have its disks erased.",
	},
	{
		action:    "node-retire",
		situation: "It works, and stays in use without muster",
		effect: "Its workloads are replaced first. The agent then undoes its configuration and deletes its identity. " +
			"No disk is erased.",
	},
	{
		action:    "node-expunge",
		situation: "It is dead, lost or stolen",
		effect: "Its key is revoked, its workloads are lost, and it is kept out. This cannot be undone. " +
			"You can also have its disks erased.",
	},
	{
		action:    "factory-reset",
		situation: "It is to be reinstalled",
		effect:    "Its workloads must be gone. It keeps its name, labels and note, and its data until you approve its setup.",
	},
	{
		action:    "registration-disable",
		situation: "Its key must be revoked",
		effect:    "Its workloads keep running, but get no updates until it has enrolled again. No disk is erased.",
	},
	{
		action:    "node-erase",
		situation: "It has been removed, and its data must be destroyed",
		effect:    "All of its disks are erased and verified. Each gets a signed certificate.",
	},
	{
		action:    "registration-delete",
		situation: "It is disabled or was never approved, and should not be listed",
		effect: "Its registration and keys are deleted. If it still has a node, that is permanently decommissioned. " +
			"No disk is erased.",
	},
}

// batchRemovalWays lists the ways to remove several machines at once.
var batchRemovalWays = []removalWay{
	{
		action:    "node-remove",
		situation: "They work, and are leaving the fleet",
		effect:    "Their workloads are replaced first, and you can cancel until then. You can also have their disks erased.",
	},
	{
		action:    "registration-delete",
		situation: "They are disabled or were never approved, and should not be listed",
		effect: "Their registrations and keys are deleted. Nodes that they still have are permanently decommissioned. " +
			"No disk is erased.",
	},
}

const removalText = "Nothing changes yet. The next step shows the effect."

// removalAction asks what happened to a machine, and changes nothing itself. Each answer opens the
// dialog of another action, which has its own permission, preview and confirmation.
var removalAction = machineAction{
	action:  action{ID: "machine-removal", Label: "Remove or reset", Operation: api.OpTransitionRegistration},
	Blocker: requireRegistration,
	One: func(r *request, d *dialog, m api.MachineDetail) error {
		d.Title = "What happened to"
		d.ReadOnly = true
		d.Text = removalText
		var ways answers
		for _, w := range removalWays {
			ways = append(ways, answer{
				machineButton(r, w.action, m.MachineView, fromParam, "machine-removal").labeled(w.situation),
				w.effect,
			})
		}
		d.Details = []component{ways}
		return nil
	},
	Many: func(r *request, d *dialog, s machineSelection) error {
		d.Title = "What happened to"
		d.ReadOnly = true
		d.Text = removalText
		var ways answers
		for _, w := range batchRemovalWays {
			applicable := 0 // how many of the selected machines the action applies to
			for _, m := range s.items {
				if r.console.actions[w.action].machineBlocker(m.MachineView) == "" {
					applicable++
				}
			}
			b := button{Label: w.situation, Dialog: r.withSelection(w.action, "machine-removal")}
			ways = append(ways, answer{
				b.disabledIf(applicable == 0, "This applies to none of them."),
				fmt.Sprintf("This applies to %d of them. %s", applicable, w.effect),
			})
		}
		d.Details = append(d.Details, ways, paragraph("To retire, expunge, reset or disable a machine, select it alone."))
		return nil
	},
}

// buildBatchRemoval builds the dialog that removes several nodes. The operator confirms by typing
// how many there are. To erase their disks too, the operator must also type each machine's serial number.
func buildBatchRemoval(r *request, d *dialog, s machineSelection) error {
	d.Title = "Remove"
	d.Submit = "Remove " + d.Subject
	d.Text = "Each node is evacuated. Once it is empty, it and its disks are decommissioned and its key is revoked. " +
		"Until then, you can return it to service. If a node has a declaration, " + explain.OwnRemoval + "."
	removal, flags := removalFields(d)
	erase := d.checkbox(field{
		Name:  "erase",
		Label: "Erase all of their disks afterwards",
		Help:  "Each machine restarts to erase them, and then powers off.",
	}, false)
	var erasures map[string]*api.EraseMachineRequest
	if erase {
		var err error
		if erasures, err = confirmErasures(s); err != nil {
			return err
		}
	}
	confirmMachines(s)
	d.Command = command(slices.Concat(
		[]string{"machine", "remove"},
		nodeIDs(s.items),
		[]string{toggle("erase", erase)},
		flags,
	)...)
	s.setRun("Started to remove", func(ctx context.Context, m api.MachineDetail) error {
		removal.Erase = erasures[m.NodeID]
		if erase {
			removal.Erase.Reason = removal.Reason
		}
		return removeNode(ctx, r, m.NodeID, removal)
	})
	return nil
}

// confirmErasures shows each machine's disks and asks for its serial number. It returns the erasure
// requests by node ID.
func confirmErasures(s machineSelection) (map[string]*api.EraseMachineRequest, error) {
	d := s.dialog
	requests := map[string]*api.EraseMachineRequest{}
	disks := 0
	var digests []string
	for _, m := range s.items {
		p, err := d.request.api.PlanMachineErasure(d.request.ctx, m.NodeID, "")
		if err != nil {
			return nil, err
		}
		erased, skipped := describeMachineErasure(p)
		help := "All data will be destroyed on:\n" + strings.Join(erased, "\n") +
			prefixed("\nNot erased:\n", strings.Join(skipped, "\n"))
		confirmOneOfSeveral(d, m.MachineView, "To erase "+m.Name, help)
		requests[m.NodeID] = &api.EraseMachineRequest{Plan: p.Digest, Confirm: cmp.Or(m.Serial, m.ServerUUID)}
		digests = append(digests, p.Digest)
		disks += len(p.Disks)
	}
	// Refuse the submission if an erasure plan has changed since the dialog was shown.
	d.Revision += strings.Join(digests, " ")
	d.Submit += " and erase " + api.Count(disks, "disk")
	return requests, nil
}

// deleteRegistration deletes a machine's registration. If the machine still has a node, the request
// also gives the confirmation that is needed to decommission that node. The calling dialog must
// therefore have made the operator type the machine's serial number.
func deleteRegistration(ctx context.Context, r *request, m api.MachineView) error {
	var confirm string
	if isLiveNode(m) {
		confirm = m.ServerUUID
	}
	return r.api.DeleteRegistration(ctx, m.ServerUUID, confirm)
}

// buildBatchForget builds the dialog that deletes several registrations. The operator must type the
// serial number of each machine that still has a node.
func buildBatchForget(r *request, d *dialog, s machineSelection) error {
	d.Title = "Delete the registrations of"
	d.Submit = "Delete " + api.Count(len(s.items), "registration")
	d.Text = "The machines' keys are deleted, and they cannot boot from the network until you enable their boot records. " +
		"No data is erased."
	args := []string{"machine", "forget"}
	nodes := 0
	for _, m := range s.items {
		args = append(args, m.ServerUUID)
		if isLiveNode(m.MachineView) {
			confirmOneOfSeveral(d, m.MachineView, "To decommission "+m.Name, "")
			nodes++
		}
	}
	if nodes > 0 {
		d.Details = append(d.Details, notice{
			Tone:  display.Danger,
			Title: api.Count(nodes, "machine still has a node", "machines still have nodes"),
			Text: "A node and its disks are permanently decommissioned. If a machine was stolen, expunge it first. " +
				"That is not possible afterwards.",
		})
	}
	confirmMachines(s)
	d.Command = command(args...)
	s.setRun("Deleted the registrations of", func(ctx context.Context, m api.MachineDetail) error {
		return deleteRegistration(ctx, r, m.MachineView)
	})
	return nil
}
