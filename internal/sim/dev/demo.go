package dev

import (
	"context"
	"embed"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/sys/ctxtime"
)

//go:embed demo/*.yaml
var demoModules embed.FS

// DemoFaultyNode is the hostname of the demo fleet's node with a problem. A value declared directly
// on that node gives its replica of the module "cache" ten times the intended memory.
const DemoFaultyNode = "r2-n04"

// demoPollInterval is how often the demo checks whether a step has finished.
const demoPollInterval = 100 * time.Millisecond

// A demo builds the fleet of Config.Demo through the API, as an operator would.
type demo struct {
	dev      *Dev
	fleet    api.Fleet
	machines []demoMachine
	nodeIDs  map[string]string // by hostname

	done chan struct{} // closed once err is set
	err  error
}

// WaitForDemo waits until Run has built the fleet of Config.Demo. If an earlier run
// built it, WaitForDemo returns without waiting for the nodes to reconnect.
func (d *Dev) WaitForDemo(ctx context.Context) error {
	if d.demo == nil {
		return nil
	}
	select {
	case <-d.demo.done:
		return d.demo.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// run builds the fleet, and makes the result available to WaitForDemo.
func (m *demo) run(ctx context.Context) {
	defer close(m.done)
	m.err = m.buildOnce(ctx)
}

// buildOnce builds the fleet unless an earlier run has, so that a restart keeps the
// user's changes. Every step can be repeated, so an interrupted build continues.
func (m *demo) buildOnce(ctx context.Context) error {
	marker := filepath.Join(m.dev.cfg.Dir, "demo-built")
	if _, err := os.Stat(marker); !os.IsNotExist(err) {
		return err // nil if the marker exists
	}
	m.fleet = m.dev.adminSession()
	if err := m.enrollNodes(ctx); err != nil {
		return fmt.Errorf("enroll nodes: %w", err)
	}
	if err := m.confirmBMCs(ctx); err != nil {
		return fmt.Errorf("confirm BMCs: %w", err)
	}
	for _, files := range [][]string{{"ntp", "orders-db", "cache", "build-vm", "storefront-1"}, {"storefront-2"}} {
		if err := m.rollOut(ctx, files); err != nil {
			return fmt.Errorf("roll out modules: %w", err)
		}
	}
	if err := m.misconfigureNode(ctx); err != nil {
		return fmt.Errorf("configure %s: %w", DemoFaultyNode, err)
	}
	return os.WriteFile(marker, nil, 0o644)
}

// pollUntil calls check until it returns true or an error.
func pollUntil(ctx context.Context, check func() (bool, error)) error {
	for {
		done, err := check()
		if err != nil {
			return err
		}
		if done {
			return nil
		}
		if err := ctxtime.Sleep(ctx, demoPollInterval); err != nil {
			return err
		}
	}
}

// enrollNodes approves and labels the machines that belong in service. It waits until all of them are
// connected, because replicas that were placed too early would not be spread over the later nodes. It
// also waits until the remaining machines have reported their disks, so that the user can approve
// them.
func (m *demo) enrollNodes(ctx context.Context) error {
	labels := map[string]map[string]string{}
	for _, machine := range m.machines {
		if machine.labels != nil {
			labels[machine.hw.Name] = machine.labels
		}
	}
	attempts := map[string]int{}
	m.nodeIDs = map[string]string{}
	return pollUntil(ctx, func() (bool, error) {
		if !m.dev.cfg.Auto {
			m.dev.approveSetups(ctx, m.fleet, attempts, func(name string) bool { return labels[name] != nil })
		}
		nodes, err := api.All(ctx, m.fleet.Nodes, api.NodeFilter{})
		if err != nil {
			return false, err
		}
		for _, n := range nodes {
			needsLabels := labels[n.Hostname] != nil && m.nodeIDs[n.Hostname] == ""
			isReady := n.State == api.NodeInService && n.Link != nil && n.Link.Linked
			if !needsLabels || !isReady {
				continue
			}
			change := api.MachineChange{IDs: []string{n.ID}, Labels: api.LabelChange{Set: labels[n.Hostname]}}
			if _, err := m.fleet.ChangeMachines(ctx, change); err != nil {
				return false, err
			}
			m.nodeIDs[n.Hostname] = n.ID
		}
		if len(m.nodeIDs) < len(labels) {
			return false, nil
		}
		all, err := api.All(ctx, m.fleet.Registrations, api.RegistrationFilter{})
		unsurveyed := func(r api.Registration) bool { return r.State == api.AwaitingSetup && r.SurveyedAt == nil }
		return len(all) >= len(m.machines) && !slices.ContainsFunc(all, unsurveyed), err
	})
}

// confirmBMCs confirms the BMCs of the nodes. The BMCs of the machines that await setup are left for
// the user to confirm.
func (m *demo) confirmBMCs(ctx context.Context) error {
	password, err := os.ReadFile(m.dev.BMCPasswordFile())
	if err != nil {
		return err
	}
	for i, machine := range m.machines {
		if machine.labels == nil {
			continue
		}
		_, address := m.dev.BMC(i + 1)
		certificate, err := m.fleet.ProbeBMC(ctx, api.ProbeBMCRequest{Address: address})
		if err != nil {
			return err
		}
		_, err = m.fleet.ConfirmBMC(ctx, machine.hw.UUID, api.ConfirmBMCRequest{
			Protocol: api.BMCRedfish, Address: address, Fingerprint: certificate.Fingerprint,
			Username: BMCUser, Password: strings.TrimSpace(string(password)),
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// spareDisks returns the serial numbers of the disks that stay out of the named machine's storage
// pool. m may be nil.
func (m *demo) spareDisks(name string) []string {
	if m == nil {
		return nil
	}
	for _, machine := range m.machines {
		if machine.hw.Name == name {
			return machine.spares
		}
	}
	return nil
}

// rollOut adds the module versions in the named files, and waits for their rollouts.
func (m *demo) rollOut(ctx context.Context, files []string) error {
	var added []module.Module
	for _, file := range files {
		path := "demo/" + file + ".yaml"
		text, err := demoModules.ReadFile(path)
		if err != nil {
			return err
		}
		def, err := module.Parse(path, text)
		if err != nil {
			return err
		}
		stored, err := api.All(ctx, m.fleet.ModuleVersions, api.ModuleVersionFilter{Module: def.Name})
		if err != nil && !api.IsCode(err, api.CodeNotFound) {
			return err
		}
		if slices.ContainsFunc(stored, func(v api.ModuleVersion) bool { return v.Version > def.Version }) {
			continue // an earlier, interrupted build has already added a later version
		}
		if _, err := m.fleet.AddModule(ctx, api.AddModuleRequest{Module: def}); err != nil {
			return err
		}
		added = append(added, def)
	}
	return pollUntil(ctx, func() (bool, error) {
		// Drop each module from the list once its rollout has completed, until the list is empty.
		rollouts, err := api.All(ctx, m.fleet.Rollouts, api.RolloutFilter{})
		for _, r := range rollouts {
			if r.State == api.RolloutHalted || r.State == api.RolloutRolledBack {
				return false, fmt.Errorf("the %s failed: %s", r.Title(), r.Reason)
			}
			added = slices.DeleteFunc(added, func(def module.Module) bool {
				return r.State == api.RolloutCompleted && r.Module == def.Name && r.To.Version == def.Version
			})
		}
		return len(added) == 0, err
	})
}

// misconfigureNode gives DemoFaultyNode a declaration that makes its cache container fail, and waits
// until the rollout of that value has halted. It must run after the other rollouts, which the failure would
// halt too.
func (m *demo) misconfigureNode(ctx context.Context) error {
	id := m.nodeIDs[DemoFaultyNode]
	own := resource.Declaration{Values: map[string]string{"cache_memory_mib": "491520"}, Resources: []resource.Resource{}}
	if _, err := m.fleet.Declare(ctx, id, own); err != nil {
		return err
	}
	return pollUntil(ctx, func() (bool, error) {
		health, err := m.fleet.FleetHealth(ctx)
		node := health.Nodes[id]
		hasFailed := node.Outcome == resource.OutcomeFailed && node.Healthy == node.Placements-1
		return hasFailed && health.Modules["cache"].Rollout == api.RolloutHalted, err
	})
}
