package cli_test

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

const (
	idWeb1        = "019add0c-7b00-7000-8000-0000000000a1"
	idConflicting = "019add0c-7b00-7000-8000-0000000000b2"
)

// machines returns web1's machine and, if configured, one that conflicts with its UUID.
func (m *fakeFleet) machines() []api.Machine {
	known := api.Machine{ID: idWeb1, State: api.MachineKnown, ServerUUID: uuidWeb1, UUID: uuidWeb1, Serial: "8CX2P53",
		MACs: []string{"52:54:00:77:00:01"}, BootMAC: "52:54:00:77:00:01", LastSeen: noon, Note: m.machineNote}
	if m.newcomer == "" {
		return []api.Machine{known}
	}
	known.ConflictingMachines = []string{idConflicting}
	return []api.Machine{known, {ID: idConflicting, State: api.MachineConflict, UUID: uuidWeb1, Serial: "8CX2P54", MACs: []string{"52:54:00:77:00:66"},
		BootMAC: "52:54:00:77:00:66", Source: "10.77.0.166", Incumbent: uuidWeb1, Case: m.newcomer, Actions: inventory.Case(m.newcomer).Verbs(),
		Reason: "the UUID is the same, but the serial number differs", LastSeen: noon}}
}

func (m *fakeFleet) Machines(_ context.Context, f api.MachineFilter) (api.Page[api.Machine], error) {
	ms := slices.DeleteFunc(m.machines(), func(n api.Machine) bool {
		return f.State != "" && n.State != f.State
	})
	return api.Page[api.Machine]{Items: ms}, m.checkAvailable()
}

func (m *fakeFleet) Machine(_ context.Context, id string) (api.Machine, error) {
	for _, n := range m.machines() {
		if n.ID == id {
			return n, m.checkAvailable()
		}
	}
	return api.Machine{}, api.Problemf(api.CodeNotFound, "no machine has the id %s", id)
}

func (m *fakeFleet) TransitionMachine(ctx context.Context, id string, e api.Event) (api.Machine, error) {
	n, err := m.Machine(ctx, id)
	if err != nil {
		return n, err
	}
	m.appendAudit(string(e), "machine/"+id)
	if verb := string(e); !slices.Contains(n.Actions, verb) && verb != "move_nic" {
		return n, conflictError(string(n.State), "", "cannot %s machine %s: that does not resolve this conflict", verb, id)
	}
	m.newcomer, n.Reason = "", "separated as a new machine: reboot it"
	return n, nil
}

func (m *fakeFleet) SharedIdentities(context.Context, api.SharedIdentityFilter) (api.Page[api.SharedIdentity], error) {
	return api.Page[api.SharedIdentity]{Items: append([]api.SharedIdentity{{Kind: api.SharedUUID, Value: "00020003-0004-0005-0006-000700080009", Vendor: "AMI", Comment: "in captures", Builtin: true}}, m.shared...)}, m.checkAvailable()
}

func (m *fakeFleet) AddSharedIdentity(_ context.Context, s api.SharedIdentity) (api.SharedIdentity, error) {
	v, err := inventory.CanonicalShared(s.Kind, s.Value)
	if err != nil {
		return s, api.Invalid("value", "%v", err)
	}
	s.Value, s.AddedBy = v, "operator:ada"
	m.shared = append(m.shared, s)
	return s, m.checkAvailable()
}

func (m *fakeFleet) RemoveSharedIdentity(_ context.Context, kind api.SharedKind, value string) error {
	m.shared = slices.DeleteFunc(m.shared, func(s api.SharedIdentity) bool { return s.Kind == kind && s.Value == value })
	return m.checkAvailable()
}

func (m *fakeFleet) NetworkUsage(context.Context) ([]api.NetworkUsage, error) {
	return []api.NetworkUsage{{Name: "rack1", Total: 100, Used: 100, Unannounced: 88, UnannouncedCap: 88, Note: "no address is free"}}, m.checkAvailable()
}

func (m *fakeFleet) DiscoveryQuotas(context.Context) ([]api.DiscoveryQuota, error) {
	return []api.DiscoveryQuota{{Name: "machines in conflict", Used: 1000, Cap: 1000, Expires: 86400, Note: "the quota is full"}}, m.checkAvailable()
}

func (m *fakeFleet) ApproveMachine(ctx context.Context, uuid, code string) (api.Registration, error) {
	if m.codes[code] != uuid {
		code = ""
	}
	return m.ApproveCode(ctx, code)
}
