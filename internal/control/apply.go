package control

import (
	"context"

	"muster.internal/api"
)

func (s session) Apply(ctx context.Context, r api.ApplyRequest) (api.ApplyResult, error) {
	if err := s.requireAll("apply a configuration", api.ActPolicyChange, api.ActNodeChange, api.ActMachineChange); err != nil {
		return api.ApplyResult{}, err
	}
	return s.store.Apply(ctx, s.now(), s.by, r)
}

func (s session) Export(ctx context.Context) (api.Configuration, error) {
	if err := s.requireAll("export the configuration", api.ActPolicyRead, api.ActNodeRead, api.ActMachineRead); err != nil {
		return api.Configuration{}, err
	}
	c, err := s.store.Export(ctx)
	if err != nil || s.by.May(api.ActPlanChange) {
		return c, err
	}
	// A redacted export would break webhooks and downloads when it is applied.
	for _, m := range c.Modules {
		redacted := m.Redacted()
		for i, hook := range m.OnExpunge {
			if hook != redacted.OnExpunge[i] {
				return api.Configuration{}, api.Problemf(api.CodeForbidden, "cannot export module %s: read-only callers may not see its webhook URL; use an admin account or a full key", m.Name)
			}
		}
		if !m.Equal(&redacted) {
			return api.Configuration{}, api.Problemf(api.CodeForbidden, "cannot export module %s: read-only callers may not see the query of its download URL; use an admin account or a full key", m.Name)
		}
	}
	return c, nil
}

// requireAll checks the permissions that an operation needs beyond that of its route.
func (s session) requireAll(operation string, actions ...api.Action) error {
	for _, a := range actions {
		if !s.by.May(a) {
			return api.Problemf(api.CodeForbidden, "cannot %s: %s lacks the permission %s", operation, s.by, a)
		}
	}
	return nil
}
