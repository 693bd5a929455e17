package cli_test

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/control/httpapi"
	"muster.internal/internal/domain/lifecycle"
)

func (m *fakeFleet) node(id string) (*api.Node, error) {
	for i := range m.nodes {
		if m.nodes[i].ID == id {
			return &m.nodes[i], m.checkAvailable()
		}
	}
	return nil, api.Problemf(api.CodeNotFound, "there is no node %q", id)
}

const diskWeb1 = "019add0c-7b00-7000-8000-0000000000d1"

func (m *fakeFleet) Node(_ context.Context, id string) (api.NodeDetail, error) {
	n, err := m.node(id)
	if err != nil {
		return api.NodeDetail{}, err
	}
	d := api.NodeDetail{Node: *n, Disks: []api.NodeDisk{}}
	if r := m.regs[n.ServerUUID]; r != nil {
		d.Expunged = r.Tombstone
	}
	k, err := m.disk(diskWeb1)
	if err != nil {
		return d, err
	}
	d.Disks = append(d.Disks, k)
	d.Claims = m.claims
	if m.foreign {
		d.Foreign = []api.ForeignWorkload{{Kind: "vm", Name: "unmanaged"}}
	}
	return d, nil
}

func (m *fakeFleet) TransitionNode(ctx context.Context, id string, e api.Event) (api.Node, error) {
	if api.IsDryRun(ctx) {
		return api.Node{}, api.ErrDryRun
	}
	n, err := m.node(id)
	if err != nil {
		return api.Node{}, err
	}
	if n.Policy == api.PolicyExpunged {
		return *n, conflictError("expunged", "", "cannot %s node %s: the node policy is expunged", e, id)
	}
	n.Policy = map[api.Event]api.NodePolicy{lifecycle.NoProvision: api.PolicyNoProvision, lifecycle.Quiesce: api.PolicyQuiesce,
		lifecycle.Resume: api.PolicyInService, lifecycle.GracefulRemove: api.PolicyGracefulRemove}[e]
	for i := range m.claims {
		m.claims[i].State, m.claims[i].StateReason = api.ClaimHeld, ""
		if n.Policy == api.PolicyQuiesce || n.Policy == api.PolicyGracefulRemove {
			m.claims[i].State, m.claims[i].StateReason = api.ClaimDraining, "the node is being removed"
		}
	}
	m.appendAudit(string(e), "node/"+id)
	return *n, nil
}

func (m *fakeFleet) RemoveNode(ctx context.Context, id string, r api.RemoveNodeRequest) (api.Node, error) {
	if api.IsDryRun(ctx) {
		return api.Node{}, api.ErrDryRun
	}
	m.nodes[0].KeepBootRecords = r.KeepBootRecords
	return m.TransitionNode(ctx, id, lifecycle.GracefulRemove)
}

func (m *fakeFleet) ExpungeNode(ctx context.Context, id string, x api.ExpungeRequest) (api.NodeDetail, error) {
	if api.IsDryRun(ctx) {
		return api.NodeDetail{}, api.ErrDryRun
	}
	n, err := m.node(id)
	if err != nil {
		return api.NodeDetail{}, err
	}
	r := m.regs[n.ServerUUID]
	if x.Reason == "" {
		return api.NodeDetail{}, api.Invalid("reason", "a reason is required")
	}
	if t := r.Tombstone; t != nil && t.Reason != x.Reason {
		return api.NodeDetail{}, conflictError("expunged", "", "node %s is expunged already, since %s, by %s, for this reason: %s", id, t.At, t.By, t.Reason)
	}
	if x.Confirm != r.Serial && x.Confirm != r.ServerUUID {
		return api.NodeDetail{}, api.Invalid("confirm", "this is not the serial number of machine %s", r.ServerUUID)
	}
	n.Policy, r.State = api.PolicyExpunged, api.Disabled
	for i := range m.claims {
		m.claims[i].State, m.claims[i].Ended = api.ClaimReleased, api.ClaimGone
	}
	seen := noon.Add(-3600e9)
	r.Tombstone = &api.Expunged{At: noon, By: "operator:admin", Reason: x.Reason, Seq: 8, Booters: []api.BooterConfirmation{
		{Booter: "rack1", Confirmed: true, LastSeen: &noon}, {Booter: "rack2", Confirmed: true, LastSeen: &noon}, {Booter: "rack3", LastSeen: &seen}}}
	m.appendAudit("expunge", "node/"+id)
	return m.Node(ctx, id)
}

func (m *fakeFleet) FenceNode(ctx context.Context, id string, r api.FenceRequest) (api.NodeDetail, error) {
	m.appendAudit("fence", "node/"+id)
	return m.Node(ctx, id)
}

func (m *fakeFleet) AcknowledgeForeign(ctx context.Context, id string) (api.NodeDetail, error) {
	d, err := m.Node(ctx, id)
	for i := range d.Foreign {
		d.Foreign[i].AcknowledgedAt, d.Foreign[i].AcknowledgedBy = &noon, "operator:admin"
	}
	m.foreign = false
	return d, err
}

func (m *fakeFleet) disk(id string) (api.NodeDisk, error) {
	if id != diskWeb1 {
		return api.NodeDisk{}, api.Problemf(api.CodeNotFound, "there is no disk %q", id)
	}
	return api.NodeDisk{ID: id, NodeID: m.nodes[0].ID, Disk: bareDisks()[0], Member: true, Policy: api.DiskPolicyInService, State: api.DiskInService, Labels: m.diskLabels}, m.checkAvailable()
}

func (m *fakeFleet) Disks(_ context.Context, f api.DiskFilter) (api.Page[api.NodeDisk], error) {
	d, err := m.disk(diskWeb1)
	d.NodeName = m.nodes[0].Hostname
	return filterDisks([]api.NodeDisk{d}, f), err
}

func filterDisks(all []api.NodeDisk, f api.DiskFilter) api.Page[api.NodeDisk] {
	want, _ := api.ParseSelector(f.Selector)
	return pageOf(slices.DeleteFunc(slices.Clone(all), func(d api.NodeDisk) bool {
		return !want.Matches(api.Attributes{Labels: d.Labels}) || f.State != "" && d.State != f.State
	}), f.Paging)
}

func (m *fakeFleet) LabelDisk(_ context.Context, id string, c api.LabelChange) (api.NodeDisk, error) {
	d, err := m.disk(id)
	if err != nil {
		return d, err
	}
	if d.Labels, _, err = c.Apply(d.Labels); err == nil {
		m.diskLabels = d.Labels
		m.appendAudit("label", "disk/"+id)
	}
	return d, err
}

func (m *fakeFleet) LabelNode(_ context.Context, id string, c api.LabelChange) (api.Node, error) {
	n, err := m.node(id)
	if err != nil {
		return api.Node{}, err
	}
	next, _, err := c.Apply(n.Labels)
	if err != nil {
		return api.Node{}, err
	}
	n.Labels = next
	m.appendAudit("label", "node/"+id)
	return *n, nil
}

func (m *fakeFleet) SetReservoir(_ context.Context, id string, r module.Capacity) (api.Node, error) {
	n, err := m.node(id)
	if err != nil {
		return api.Node{}, err
	}
	n.Reservoir = r
	m.appendAudit("reservoir", "node/"+id)
	return *n, nil
}

func (m *fakeFleet) RenameNode(ctx context.Context, id string, r api.RenameRequest) (api.Node, error) {
	n, err := m.node(id)
	if err != nil {
		return api.Node{}, err
	}
	if api.IsDryRun(ctx) {
		return *n, api.ErrDryRun
	}
	n.Hostname, m.regs[n.ServerUUID].Hostname = r.Hostname, r.Hostname
	return *n, nil
}

func (m *fakeFleet) NoteNode(_ context.Context, id string, note api.Note) (api.Node, error) {
	n, err := m.node(id)
	if err != nil {
		return api.Node{}, err
	}
	n.Note = note.Note
	m.appendAudit("note", "node/"+id)
	return *n, nil
}

func (m *fakeFleet) NoteMachine(ctx context.Context, id string, note api.Note) (api.Machine, error) {
	n, err := m.Machine(ctx, id)
	if err == nil {
		m.machineNote, n.Note = note.Note, note.Note
	}
	return n, err
}

func (m *fakeFleet) TransitionDisk(ctx context.Context, id string, e api.Event) (api.NodeDisk, error) {
	if api.IsDryRun(ctx) {
		return api.NodeDisk{}, api.ErrDryRun
	}
	d, err := m.disk(id)
	if e == lifecycle.RemoveDisk {
		d.Policy = api.DiskPolicyGracefulRemove
	}
	return d, err
}

func (m *fakeFleet) ExpungeDisk(ctx context.Context, id string, x api.ExpungeRequest) (api.NodeDisk, error) {
	if api.IsDryRun(ctx) {
		return api.NodeDisk{}, api.ErrDryRun
	}
	if x.Confirm != id {
		return api.NodeDisk{}, api.Invalid("confirm", "this is not the serial number of disk %s", id)
	}
	return api.NodeDisk{ID: id, Disk: bareDisks()[0], Policy: api.DiskPolicyExpunged, State: api.DiskInService}, m.checkAvailable()
}

func (m *fakeFleet) ReplaceDisk(_ context.Context, id string, r api.ReplaceDiskRequest) (api.NodeDisk, error) {
	d, err := m.disk(id)
	d.Policy, d.ReplacedBy = api.DiskPolicyGracefulRemove, r.By
	return d, err
}

func (m *fakeFleet) SetRootPassword(_ context.Context, uuid string, p api.RootPassword) (api.RootPasswordSet, error) {
	r, err := m.findRegistration(uuid)
	if err != nil {
		return api.RootPasswordSet{}, err
	}
	if p.Hash != "" && !strings.HasPrefix(p.Hash, "$6$") {
		return api.RootPasswordSet{}, api.Invalid("hash", "this is not a SHA-512 crypt(3) hash")
	}
	set := api.RootPasswordSet{SetAt: noon, SetBy: "operator:admin"}
	r.RootPassword = &set
	m.appendAudit("set_root_password", "registration/"+uuid)
	return set, nil
}

func (m *fakeFleet) ClearRootPassword(_ context.Context, uuid string) error {
	r, err := m.findRegistration(uuid)
	if err == nil {
		r.RootPassword = nil
	}
	return err
}

func (m *fakeFleet) RotateKey(_ context.Context, id string, q api.KeyRotation) (api.CreatedKey, error) {
	for _, k := range m.keys {
		if k.ID == id {
			c := api.CreatedKey{APIKey: k, Secret: "mus_" + id + "_ROTATED"}
			if q.Overlap > 0 {
				until := noon.Add(3600e9)
				c.OldUntil = &until
			}
			return c, m.checkAvailable()
		}
	}
	return api.CreatedKey{}, api.Problemf(api.CodeNotFound, "there is no key %q", id)
}

func (m *fakeFleet) operator(name string) (int, error) {
	i := slices.IndexFunc(m.operators, func(o api.Operator) bool { return o.Name == name })
	if i < 0 {
		return 0, api.Problemf(api.CodeNotFound, "there is no operator %q", name)
	}
	admins := 0
	for _, o := range m.operators {
		if o.Role == api.Admin {
			admins++
		}
	}
	if admins == 1 && m.operators[i].Role == api.Admin {
		return i, conflictError("", "", "operator %s cannot be removed: no other admin exists", name)
	}
	return i, m.checkAvailable()
}

func (m *fakeFleet) ChangeOperator(_ context.Context, name string, c api.OperatorChange) (api.Operator, error) {
	i, err := m.operator(name)
	if err != nil {
		return api.Operator{}, err
	}
	if c.Role != "" {
		m.operators[i].Role = c.Role
	}
	m.appendAudit("change_operator", "operator/"+name)
	return m.operators[i], nil
}

func (m *fakeFleet) RemoveOperator(_ context.Context, name string) error {
	i, err := m.operator(name)
	if err == nil {
		m.operators = slices.Delete(m.operators, i, i+1)
	}
	return err
}

func (m *fakeFleet) Logout(context.Context) error { return nil }

func (m *fakeFleet) ChangePassword(_ context.Context, c api.PasswordChange) error {
	if c.Old != goodPass {
		return fmt.Errorf("%w", api.Problemf(api.CodeForbidden, "the old password is wrong; nothing was changed"))
	}
	return m.checkAvailable()
}

func (f httpBackend) WatchTrust(context.Context, httpapi.Credentials, string, func(api.Caller) error, func(error)) func() {
	return func() {}
}

func (m *fakeFleet) LabelNodes(ctx context.Context, c api.BulkLabelChange) (all []api.Node, err error) {
	if api.IsDryRun(ctx) {
		return nil, api.ErrDryRun
	}
	for _, id := range c.IDs {
		n, err := m.LabelNode(ctx, id, c.LabelChange)
		if err != nil {
			return nil, err
		}
		all = append(all, n)
	}
	return all, nil
}

func (m *fakeFleet) LabelDisks(ctx context.Context, c api.BulkLabelChange) ([]api.NodeDisk, error) {
	if api.IsDryRun(ctx) {
		return nil, api.ErrDryRun
	}
	d, err := m.LabelDisk(ctx, c.IDs[0], c.LabelChange) // the fake has one disk
	return []api.NodeDisk{d}, err
}
