package cli_test

import (
	"context"
	"encoding/json"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

func (m *fakeFleet) Declare(ctx context.Context, id string, d resource.Declaration) (api.NodeDeclaration, error) {
	if _, err := m.node(id); err != nil {
		return api.NodeDeclaration{}, err
	}
	if api.IsDryRun(ctx) {
		return api.NodeDeclaration{}, api.ErrDryRun
	}
	if err := d.CheckRemote(); err != nil {
		return api.NodeDeclaration{}, api.Invalid("resources", "%v", err)
	}
	d = d.Redacted(resource.AsHash)
	was := m.declarations[id]
	d.Generation = was.Generation
	a, _ := json.Marshal(was.Declaration)
	b, _ := json.Marshal(d)
	if was.Generation > 0 && string(a) == string(b) {
		return was, nil
	}
	d.Generation++
	n := api.NodeDeclaration{NodeID: id, Generation: d.Generation, DeclaredAt: noon, DeclaredBy: "operator:admin", Declaration: d}
	d.Generation = 0
	n.Own = &api.OwnDeclaration{Generation: n.Generation, DeclaredAt: noon, DeclaredBy: n.DeclaredBy, Declaration: d}
	m.declarations[id] = n
	m.appendAudit("declare", "node/"+id)
	return n, nil
}

func (m *fakeFleet) Declaration(_ context.Context, id string) (api.NodeDeclaration, error) {
	if _, err := m.node(id); err != nil {
		return api.NodeDeclaration{}, err
	}
	d, text := m.declarations[id]
	if !text {
		return d, api.Problemf(api.CodeNotFound, "node %s has no declaration", id)
	}
	return d, nil
}

// OrderNode simulates an agent that completes every command immediately.
func (m *fakeFleet) SendCommand(ctx context.Context, id string, kind api.CommandKind) (api.NodeCommand, error) {
	if api.IsDryRun(ctx) {
		return api.NodeCommand{}, api.ErrDryRun
	}
	if _, err := m.node(id); err != nil {
		return api.NodeCommand{}, err
	}
	m.appendAudit("command", "node/"+id)
	return api.NodeCommand{Kind: kind, RequestedAt: noon, RequestedBy: "operator:admin"}, nil
}

func (m *fakeFleet) NodeReport(_ context.Context, id string) (api.NodeReport, error) {
	if _, err := m.node(id); err != nil {
		return api.NodeReport{}, err
	}
	r := resource.Report{Generation: 1, Trigger: "declaration", Started: noon.Add(-time.Minute), Finished: noon.Add(-time.Minute), Version: "1.0", Outcome: resource.OutcomeKept, Lines: []resource.Line{
		{Ref: "package:chrony", Outcome: resource.OutcomeOK},
		{Ref: "file:/etc/motd", Outcome: resource.OutcomeChanged, Action: "updated", RecurringDrift: true},
		{Ref: "file:/etc/issue", Outcome: resource.OutcomeKept, Reason: "not managed by muster"},
	}}
	return api.NodeReport{NodeID: id, ReportedAt: noon.Add(-time.Minute), Report: r, Notable: &r}, nil
}

func (m *fakeFleet) NodeBriefing(ctx context.Context, id string) (resource.Briefing, error) {
	r, err := m.NodeReport(ctx, id)
	return r.Report.Briefing(), err
}

func (m *fakeFleet) ResolveConflict(ctx context.Context, id string, r api.ConflictResolution) (api.NodeDeclaration, error) {
	d, err := m.Declaration(ctx, id)
	if err != nil {
		return d, err
	}
	declared := d.Declaration.Find(r.Ref)
	if declared == nil {
		return d, api.Problemf(api.CodeConflict, "%s of node %s has no conflict", r.Ref, id)
	}
	declared.Resolve = r.Resolve
	d.Generation++
	m.declarations[id] = d
	return d, nil
}

func (m *fakeFleet) AddProvider(_ context.Context, n api.AddProviderRequest) (api.Provider, error) {
	if err := n.Validate(); err != nil {
		return api.Provider{}, err
	}
	p := api.Provider{Name: n.Name, Kind: n.Kind, Address: "db1:5432/app", Roles: n.Roles, AddedAt: noon, AddedBy: "operator:admin"}
	m.providers = append(m.providers, p)
	return p, nil
}

func (m *fakeFleet) SetProviderRoles(_ context.Context, name string, r api.ProviderRoles) (api.Provider, error) {
	for i := range m.providers {
		if p := &m.providers[i]; p.Name == name {
			p.Roles = r.Roles
			return *p, nil
		}
	}
	return api.Provider{}, api.Problemf(api.CodeNotFound, "there is no provider %q", name)
}

func (m *fakeFleet) Providers(context.Context) ([]api.Provider, error) { return m.providers, nil }

func (m *fakeFleet) RemoveProvider(_ context.Context, name string) error {
	if len(m.grants) > 0 {
		return api.Problemf(api.CodeConflict, "provider %s has active grants", name)
	}
	m.providers = nil
	return nil
}

func (m *fakeFleet) GrantNode(_ context.Context, id string, n api.CreateGrantRequest) (api.Grant, error) {
	g := api.Grant{NodeID: id, Provider: n.Provider, Kind: api.ProviderPostgreSQL, Name: "muster_abc", MemberOf: n.MemberOf, State: api.GrantLive, CreatedAt: noon, ChangedAt: noon}
	m.grants = append(m.grants, g)
	return g, nil
}

func (m *fakeFleet) NodeGrants(_ context.Context, id string) ([]api.Grant, error) {
	own := api.Grant{NodeID: id, Provider: "api_key", Kind: api.ProviderAPIKey, Name: "k1", State: api.GrantLive, ChangedAt: noon.Add(-time.Hour)}
	return append([]api.Grant{own}, m.grants...), nil
}

func (m *fakeFleet) RevokeGrant(ctx context.Context, id, provider string, _ ...string) (api.Grant, error) {
	if len(m.grants) == 0 {
		return api.Grant{}, api.Problemf(api.CodeNotFound, "node %s has no active grant at %q", id, provider)
	}
	if api.IsDryRun(ctx) {
		return api.Grant{}, api.ErrDryRun
	}
	g := &m.grants[0]
	g.State, g.Attempts, g.Error = api.GrantRevoking, 3, "no route to host"
	return *g, nil
}

func (m *fakeFleet) NodeOwned(_ context.Context, id string) (api.NodeOwned, error) {
	if _, err := m.node(id); err != nil {
		return api.NodeOwned{}, err
	}
	return api.NodeOwned{NodeID: id, MirroredAt: noon, Owned: []resource.Owned{
		{Ref: "file:/etc/motd", Origin: resource.OriginAdopted, Since: noon.Add(-time.Hour), Generation: 1, Original: "originals/motd"},
		{Ref: "package:chrony", Origin: resource.OriginCreated, Since: noon.Add(-time.Hour), Generation: 1},
	}}, nil
}

func (m *fakeFleet) NodeHealth(_ context.Context, id string) (api.NodeHealth, error) {
	if _, err := m.node(id); err != nil {
		return api.NodeHealth{}, err
	}
	return api.NodeHealth{NodeID: id, ReportedAt: noon, Placements: []api.PlacementHealth{
		{ID: "p1", Healthy: true, CaughtUp: true, Since: noon.Add(-time.Hour)},
		{ID: "p2", Since: noon, Reason: "no response on port 5432"},
	}}, nil
}

func (m *fakeFleet) NodeProfile(_ context.Context, id string) (api.NodeProfile, error) {
	if _, err := m.node(id); err != nil {
		return api.NodeProfile{}, err
	}
	return api.NodeProfile{NodeID: id, ProfiledAt: noon, Profile: api.Profile{Profile: json.RawMessage(`{"package_manager":"apt","pool":{"kind":"zfs","guid":"1","groups":[{"type":"mirror","bears":1,"members":[{"name":"sda","state":"online"},{"name":"sdb","state":"offline"}]}]}}`), Facts: map[string]string{"hostname": "web1", "os": "debian"}}}, nil
}
