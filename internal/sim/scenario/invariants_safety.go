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

// This file checks what no operation may do: run an exclusive placement twice, bring back revoked
// access, or give up host configuration or the last copy of data without being asked to.

type safetyInvariants struct {
	keys, revoked []api.CreatedKey
	undone        bool                // an operator has asked for an older version of the module access
	removed       map[string]bool     // modules that were removed at some time
	copies        map[string]*process // by placement ID: a process that has caught up with its module's data
	ended         map[string]bool     // the IDs of those whose placements have ended
}

func newSafetyInvariants() safetyInvariants {
	return safetyInvariants{removed: map[string]bool{}, copies: map[string]*process{}, ended: map[string]bool{}}
}

// checkChange checks a change to a resource of any machine, in the fleet or not.
func (m *machine) checkChange(was, is sim.Entry) {
	if !m.on {
		return
	}
	if is.Running() && is.From != nil && is.From.Container != nil && !m.w.versions[is.From.Container.Image].module.StartsFirst() {
		m.w.checkExclusive()
	}
	if is.From != nil && is.From.User != nil {
		m.checkSSHKeys(is.From.User.SSHKeys)
	}
	if was.Running() && !is.Running() && was.From != nil && was.From.Container != nil {
		m.checkHostConfiguration(was.From.Container)
	}
	cutOff := slices.ContainsFunc(slices.Collect(maps.Values(m.node.Resources.Entries)), func(t sim.Entry) bool {
		return t.Running() && t.From != nil && t.From.Container != nil && t.From.Container.Environment["DEFECT"] == string(cutsOff)
	})
	if cutOff != m.cutOff {
		m.injectFault(func() { m.cutOff = cutOff })
	}
}

// isIsolated reports whether the machine's messages are dropped.
func (m *machine) isIsolated() bool { return m.partitioned || m.cutOff }

// checkExclusive fails if the machines that have power run more copies of an exclusive module than it
// has replicas or pins. That includes machines that were expunged or fenced.
func (w *simulation) checkExclusive() {
	copies, limits := map[string][]string{}, map[string]int{}
	for _, m := range w.machines {
		for _, t := range m.node.Resources.Entries {
			if of, _, runs := runningPlacement(t); runs && m.on {
				if def := w.versions[t.From.Container.Image].module; !def.StartsFirst() {
					copies[of], limits[of] = append(copies[of], m.name), def.Copies()
				}
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(copies)) {
		if len(copies[name]) > limits[name] {
			w.fail("%s runs on %s, want at most %d", name, strings.Join(copies[name], ", "), limits[name])
		}
	}
}

// checkDelivery fails if a node that was held is sent a guest that runs elsewhere.
func (w *simulation) checkDelivery(m *machine, d *resource.Declaration) {
	for _, r := range d.Resources {
		if r.VM == nil || r.VM.Migration != nil || r.Stopped {
			continue
		}
		if others := slices.DeleteFunc(w.guests.Running(r.VM.Name), func(id string) bool { return id == m.nodeID }); len(others) > 0 && m.wasHeld {
			w.fail("%s was sent the guest %s, which runs on %s", m.name, r.VM.Name, others[0])
		}
	}
}

// checkHostConfiguration fails if the agent has stopped the container of host configuration,
// although the module and the node are meant to stay, and the version works. A first start that the
// agent reverts was never confirmed.
func (m *machine) checkHostConfiguration(c *resource.Container) {
	w, v := m.w, m.w.versions[c.Image]
	wasRemoved := w.invariants.safety.removed[v.module.Name]
	h, err := m.session.Load()
	w.must(err)
	reverted := slices.ContainsFunc(h.Reverts, func(r agent.RevertedPart) bool { return r.Part == c.Environment["PLACEMENT"] })
	if v.module.RunsWhileDrained() && !wasRemoved && !m.gone && !m.leaving && v.defect == "" && !reverted && !w.recovering {
		w.fail("%s was stopped on %s, which still needs it", c.Name, m.name)
	}
}

// sshKey returns the only key in a version of the module access. Each version revokes the earlier ones.
func sshKey(version int) string {
	key := fmt.Sprintf("\x00\x00\x00\x0bssh-ed25519\x00\x00\x00\x20%032d", version)
	return fmt.Sprintf("ssh-ed25519 %s %d", base64.StdEncoding.EncodeToString([]byte(key)), version)
}

// checkSSHKeys fails if the machine admits a key again that it had stopped admitting.
func (m *machine) checkSSHKeys(keys []string) {
	for _, key := range keys {
		version := parseInt(key[strings.LastIndexByte(key, ' ')+1:])
		if version < m.sshKeys && !m.w.invariants.safety.undone {
			m.w.fail("%s admits the SSH key of access:%d again, which access:%d revoked", m.name, version, m.sshKeys)
		}
		m.sshKeys = max(m.sshKeys, version)
	}
}

// playKey creates an API key, or revokes all.
func (w *simulation) playKey(action string) error {
	s, b := w.plane.as(operator), &w.invariants.safety
	if action == "create" {
		k, err := s.CreateKey(w.ctx, api.CreateKeyRequest{Scope: api.ScopeReadOnly})
		if err == nil {
			b.keys = append(b.keys, k)
		}
		return err
	}
	for ; len(b.keys) > 0; b.keys = b.keys[1:] {
		if err := s.RevokeKey(w.ctx, b.keys[0].ID); err != nil && !api.IsCode(err, api.CodeNotFound) {
			return err
		}
		b.revoked = append(b.revoked, b.keys[0])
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
		if m.gone && m.key != "" && isValid(m.key) {
			w.fail("the key of %s is valid again", m.name)
		}
	}
}

// checkData fails if the target removes a module's last placement whose process has caught up with its
// data, while the module is desired. Data is lost only with an expunged node or disk.
func (w *simulation) checkData(target *api.Blueprint) {
	copies := w.invariants.safety.copies
	for _, m := range w.machines {
		for id, p := range m.processes {
			if def := w.versions[p.image].module; def.HoldsData() && def.Place.Replicas > 0 && p.isServing() {
				copies[id] = p
			}
		}
	}
	kept := map[string]bool{} // by module
	var removed []*process
	for _, n := range target.Nodes {
		for _, pl := range n.Placements {
			switch p := copies[pl.ID]; {
			case p == nil:
			case pl.Declared() || pl.IsSuspended() || pl.Retained:
				kept[pl.Module] = true
			case pl.State == api.PlacementRemoved && !p.m.gone && !w.invariants.safety.ended[pl.ID]:
				removed = append(removed, p)
				fallthrough
			default:
				w.invariants.safety.ended[pl.ID] = true
			}
		}
	}
	for _, p := range removed {
		if !kept[p.module] && w.invariants.desired[p.module] != nil && !w.recovering {
			w.fail("%s on %s is removed, although it has the last copy of its data", p.name, p.m.name)
		}
	}
}
