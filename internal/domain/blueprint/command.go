package blueprint

import (
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// A gonePlacement is a placement that has ended, and for which its module's forget command has yet
// to succeed. The forget command tells a clustered application that this member of its cluster is gone.
type gonePlacement struct {
	nodeID string
	*api.BlueprintPlacement
}

// indexUnforgotten groups the placements that await the forget command by the ID of their survivor:
// the remaining placement of the module on whose node the command runs.
func indexUnforgotten(nodes []api.BlueprintNode) map[string][]gonePlacement {
	all := map[string][]gonePlacement{}
	for i := range nodes {
		for at := range nodes[i].Placements {
			if p := &nodes[i].Placements[at]; p.Forget != nil && p.Forget.Survivor != "" {
				all[p.Forget.Survivor] = append(all[p.Forget.Survivor], gonePlacement{nodes[i].ID, p})
			}
		}
	}
	return all
}

// EvacuationTask returns the ID of the task that runs a module's evacuate command, or its cancel command if
// the evacuation is canceled.
func EvacuationTask(e *api.Evacuation) resource.TaskID {
	if e.Canceled {
		return resource.TaskID{Kind: resource.TaskCancel, Request: e.Request}
	}
	return resource.TaskID{Kind: resource.TaskEvacuate, Request: e.Request}
}

// StopTask returns the ID of the task that runs a module's ok_to_stop command for check c. That command
// asks the application whether a placement may stop.
func StopTask(c *api.StopCheck) resource.TaskID {
	return resource.TaskID{Kind: resource.TaskOKToStop, Request: c.Request}
}

// ForgetTask returns the ID of the task that runs the forget command for the ended placement p.
// p.Forget must be set.
func ForgetTask(p *api.BlueprintPlacement) resource.TaskID {
	return resource.TaskID{Kind: resource.TaskForget, Request: p.Forget.Request, Gone: p.ID}
}

// appendCommands adds to d the commands that the agent runs for placement p of module m: its health
// and warnings commands, and the tasks that the planner has requested.
func (r *Renderer) appendCommands(
	d *resource.Declaration, n *api.BlueprintNode, p *api.BlueprintPlacement, m *module.Module,
) (err error) {
	if !m.HasCommands() {
		return nil
	}
	commands, values := m.Commands(), r.templateValues(n, p)
	out := resource.PlacementCommands{ID: p.ID, Name: p.Name}
	if out.Health, err = commands.Health.Fill(values); err != nil {
		return err
	}
	if out.Warnings, err = commands.Warnings.Fill(values); err != nil {
		return err
	}
	// request adds a task, if the module defines the command and the planner has asked for a run of it.
	request := func(id resource.TaskID, c module.Command, environment []string) {
		if c != nil && id.Request != 0 {
			out.Tasks = append(out.Tasks, resource.Task{TaskID: id, Command: c, Environment: environment})
		}
	}
	if e := p.Evacuation; e != nil && e.Canceled {
		request(EvacuationTask(e), commands.Cancel, stopKind(true))
	} else if e != nil {
		request(EvacuationTask(e), commands.Evacuate, stopKind(true))
	}
	if c := p.StopCheck; c != nil {
		request(StopTask(c), commands.OKToStop, append(stoppingEnvironment(n, c.Together), stopKind(c.Leaving)...))
	}
	for _, gone := range r.unforgotten[p.ID] {
		request(ForgetTask(gone.BlueprintPlacement), commands.Forget, append(gone.environment(), stopKind(true)...))
	}
	for i := range out.Tasks {
		task := &out.Tasks[i]
		if task.Command, err = module.Command(task.Command).Fill(values); err != nil {
			return err
		}
	}
	d.Commands = append(d.Commands, out)
	return nil
}

// stopKind returns the environment variable that tells a command whether the placement is leaving
// its node for good or only pausing.
func stopKind(leaving bool) []string {
	if leaving {
		return []string{"MUSTER_STOP=leave"}
	}
	return []string{"MUSTER_STOP=pause"}
}

// stoppingEnvironment returns the environment variables that tell an ok_to_stop command which
// placements of node n would stop together.
func stoppingEnvironment(n *api.BlueprintNode, ids []string) []string {
	var names, disks []string
	for i := range n.Placements {
		if p := &n.Placements[i]; slices.Contains(ids, p.ID) {
			names = append(names, p.Name)
			if p.Disk != "" {
				disks = append(disks, p.Disk)
			}
		}
	}
	return []string{
		"MUSTER_STOPPING_IDS=" + strings.Join(ids, " "),
		"MUSTER_STOPPING_NAMES=" + strings.Join(names, " "),
		"MUSTER_STOPPING_DISKS=" + strings.Join(disks, " "),
	}
}

// environment returns the environment variables that describe g to the forget command.
func (g gonePlacement) environment() []string {
	return []string{
		"MUSTER_GONE_ID=" + g.ID,
		"MUSTER_GONE_NAME=" + g.Name,
		"MUSTER_GONE_DISK=" + g.Disk,
		"MUSTER_GONE_NODE=" + g.nodeID,
		"MUSTER_GONE_HOSTNAME=" + g.Forget.Hostname,
		"MUSTER_GONE_ADDRESS=" + g.Forget.Address,
		"MUSTER_GONE_REASON=" + string(g.State),
	}
}

// HasHealthCommand reports whether the placement's module has a health command.
func (r *Renderer) HasHealthCommand(p *api.BlueprintPlacement) bool {
	return r.modules[key{p.Module, p.Version}].Commands().Health != nil
}

// MustAskBeforeRemoval reports whether a node has a placement that holds protected data, or a placement
// that has not ended and whose module has an evacuate or ok_to_stop command.
func MustAskBeforeRemoval(b *api.Blueprint, nodeID string) bool {
	n := FindNode(b, nodeID)
	return n != nil && slices.ContainsFunc(n.Placements, func(p api.BlueprintPlacement) bool {
		m := VersionIn(b, &p)
		hasCommand := m.Evacuates() || m.Commands().OKToStop != nil
		return HasData(&p, m) || hasCommand && !p.HasEnded()
	})
}

// describeHandOver says which of its module's commands (forget, evacuate, cancel, ok_to_stop) are requested
// for a placement. The text is for a diff of two blueprints.
func describeHandOver(p *api.BlueprintPlacement) string {
	var steps []string
	switch {
	case p.Forget != nil:
		steps = append(steps, string(api.HandOverForgetting))
	case p.Evacuation != nil && p.Evacuation.Canceled:
		steps = append(steps, string(api.HandOverCanceling))
	case p.Evacuation != nil:
		steps = append(steps, string(api.HandOverEvacuating))
	}
	if p.StopCheck != nil {
		steps = append(steps, "asking whether it may stop")
	}
	return strings.Join(steps, " and ")
}
