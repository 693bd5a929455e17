package scenario

import (
	"encoding/base64"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim"
)

// This file checks what no operation may do: run two copies of a placement that must run only once,
// bring back revoked access, or, without being asked to, stop a module that a node always needs or
// remove the last copy of a module's data.

type safetyInvariants struct {
	keys, revoked []api.CreatedKey    // the API keys that are valid, and those that were revoked
	undone        bool                // an operator has undone a rollout of the module "access", which restores old keys
	removed       map[string]bool     // modules that were removed at some time
	copies        map[string]*process // by placement ID: a process that has caught up with its module's data
	ended         map[string]bool     // by placement ID: the target blueprint no longer keeps that placement's copy of the data
}

func newSafetyInvariants() safetyInvariants {
	return safetyInvariants{removed: map[string]bool{}, copies: map[string]*process{}, ended: map[string]bool{}}
}

// checkChange checks the safety invariants after one of m's resources has changed from the first given
// entry to the second. It does so even if m has left the fleet. It also cuts or restores m's network,
// if the change has started or stopped a module version with the defect cutsOff.
func (m *machine) checkChange(was, is sim.Entry) {
	if !m.on {
		return
	}
	if c := runningContainer(is); c != nil && !m.w.versions[c.Image].module.StartsFirst() {
		m.w.checkExclusive()
	}
	if is.From != nil && is.From.User != nil {
		m.checkSSHKeys(is.From.User.SSHKeys)
	}
	if c := runningContainer(was); c != nil && !is.Running() {
		m.checkHostConfiguration(c)
	}

	// The machine loses its network for as long as it runs a version with the defect cutsOff.
	cutOff := false
	for _, entry := range m.node.Resources.Entries {
		if c := runningContainer(entry); c != nil && c.Environment["DEFECT"] == string(cutsOff) {
			cutOff = true
		}
	}
	if cutOff != m.cutOff {
		m.injectFault(func() { m.cutOff = cutOff })
	}
}

// isIsolated reports whether the machine's messages are dropped.
func (m *machine) isIsolated() bool { return m.partitioned || m.cutOff }

// checkExclusive fails if the machines that have power run more copies of an exclusive module than it
// has replicas or pinned nodes. An exclusive module is one whose old placement must stop before the
// replacement starts. Machines that were expunged or fenced count too. The only exception is a
// pinned module that starts without asking, in a boot that its machine began without knowing of its
// expunge.
func (w *simulation) checkExclusive() {
	copies := map[string][]string{} // by module: the names of the machines that run it
	limits := map[string]int{}
	for _, m := range w.machines {
		if !m.on {
			continue
		}
		for _, entry := range m.node.Resources.Entries {
			c := runningContainer(entry)
			if c == nil {
				continue
			}
			// A module that starts a replacement before it stops the old placement is not exclusive.
			def := w.versions[c.Image].module
			isExempt := def.StartsUnasked() && m.bootedUnaware
			if !def.StartsFirst() && !isExempt {
				name := c.Environment["MODULE"]
				copies[name] = append(copies[name], m.name)
				limits[name] = def.Copies()
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(copies)) {
		if len(copies[name]) > limits[name] {
			w.fail("%s runs on %s, want at most %d", name, strings.Join(copies[name], ", "), limits[name])
		}
	}
}

// checkDelivery fails if the declaration d tells m to start a virtual machine that already runs on
// another node. It checks only machines that may at some time have had a newer declaration than the
// database, as after a restore.
func (w *simulation) checkDelivery(m *machine, d *resource.Declaration) {
	for _, r := range d.Resources {
		if r.VM == nil || r.VM.Migration != nil || r.Stopped {
			continue
		}
		others := slices.DeleteFunc(w.guests.Running(r.VM.Name), func(id string) bool { return id == m.nodeID })
		if len(others) > 0 && m.wasHeld {
			w.fail("%s was sent the guest %s, which runs on %s", m.name, r.VM.Name, others[0])
		}
	}
}

// checkHostConfiguration fails if c, which the agent has just stopped, belongs to a module that must
// keep running even during a drain. The stop is allowed if the module or the node is being removed,
// or if the version is defective. It is also allowed if the agent has reverted the change that
// started the container.
func (m *machine) checkHostConfiguration(c *resource.Container) {
	w, v := m.w, m.w.versions[c.Image]
	wasRemoved := w.invariants.safety.removed[v.module.Name]
	saved, err := m.node.Load()
	w.must(err)
	reverted := slices.ContainsFunc(saved.Reverts, func(r agent.RevertedPart) bool { return r.Part == c.Environment["PLACEMENT"] })
	isMeantToStay := !wasRemoved && !m.hasLeftFleet && !m.leaving
	isExcused := v.defect != "" || reverted || w.recovering
	if v.module.RunsWhileDrained() && isMeantToStay && !isExcused {
		w.fail("%s was stopped on %s, which still needs it", c.Name, m.name)
	}
}

// sshKey returns the only SSH key that a version of the module "access" authorizes, so each version
// revokes the keys of the earlier versions. The key's comment is the version number.
func sshKey(version int) string {
	key := fmt.Sprintf("\x00\x00\x00\x0bssh-ed25519\x00\x00\x00\x20%032d", version)
	return fmt.Sprintf("ssh-ed25519 %s %d", base64.StdEncoding.EncodeToString([]byte(key)), version)
}

// checkSSHKeys fails if the machine authorizes the SSH key of an older version of the module "access"
// than the newest version that the machine has had, unless an operator has undone a rollout of that
// module.
func (m *machine) checkSSHKeys(keys []string) {
	for _, key := range keys {
		version := parseInt(key[strings.LastIndexByte(key, ' ')+1:])
		if version < m.accessVersion && !m.w.invariants.safety.undone {
			m.w.fail("%s admits the SSH key of access:%d again, which access:%d revoked", m.name, version, m.accessVersion)
		}
		m.accessVersion = max(m.accessVersion, version)
	}
}

// playKey executes the scenario step "key". The action "create" creates an API key, and any other
// revokes all keys.
func (w *simulation) playKey(action string) error {
	s := w.plane.as(operator)
	safety := &w.invariants.safety
	if action == "create" {
		k, err := s.CreateKey(w.ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})
		if err != nil {
			return err
		}
		safety.keys = append(safety.keys, k)
		return nil
	}
	for len(safety.keys) > 0 {
		k := safety.keys[0]
		// A key is not found if the database was restored to a time before its creation.
		if err := s.RevokeKey(w.ctx, k.ID); err != nil && !api.IsCode(err, api.CodeNotFound) {
			return err
		}
		safety.keys = safety.keys[1:]
		safety.revoked = append(safety.revoked, k)
	}
	return nil
}

// checkRevokedKeys fails if a revoked API key, or the key of an expunged machine, is valid.
func (w *simulation) checkRevokedKeys() {
	isValid := func(secret string) bool {
		_, err := w.plane.c.Authenticate(w.ctx, httpapi.Credentials{Bearer: secret}, operator.Source)
		return err == nil
	}
	if slices.ContainsFunc(w.invariants.safety.revoked, func(k api.CreatedKey) bool { return isValid(k.Secret) }) {
		w.fail("a revoked API key is valid again")
	}
	for _, m := range w.machines {
		if m.hasLeftFleet && m.hasValidKey() {
			w.fail("the key of %s is valid again", m.name)
		}
	}
}

// checkData fails if the target blueprint removes the last complete copy of the data of a module that
// is still deployed. A placement has a complete copy once its process has caught up. Only the expunge
// of a node or a disk may lose the last copy.
func (w *simulation) checkData(target *api.Blueprint) {
	copies, ended := w.invariants.safety.copies, w.invariants.safety.ended
	for _, m := range w.machines {
		for id, p := range m.processes {
			if def := w.versions[p.image].module; def.HoldsData() && def.Place.Replicas > 0 && p.isServing() {
				copies[id] = p
			}
		}
	}

	kept := map[string]bool{} // by module: the target keeps a complete copy
	var removed []*process    // the copies that this target is the first to remove
	for _, n := range target.Nodes {
		for _, pl := range n.Placements {
			p := copies[pl.ID]
			if p == nil {
				continue
			}
			if pl.Declared() || pl.IsSuspended() || pl.Retained {
				kept[pl.Module] = true
				continue
			}
			if pl.State == api.PlacementRemoved && !p.m.hasLeftFleet && !ended[pl.ID] {
				removed = append(removed, p)
			}
			ended[pl.ID] = true
		}
	}
	for _, p := range removed {
		if !kept[p.module] && w.invariants.desired[p.module] != nil && !w.recovering {
			w.fail("%s on %s is removed, although it has the last copy of its data", p.name, p.m.name)
		}
	}
}
