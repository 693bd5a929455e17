package control

import (
	"context"

	"muster.internal/api"
)

func (s session) Apply(ctx context.Context, r api.ApplyRequest) (api.ApplyResult, error) {
	if err := s.requireAll("apply a configuration", api.ActMachineChange); err != nil { // the boot policy is checked if it differs
		return api.ApplyResult{}, err
	}
	return s.store.ApplyConfiguration(ctx, s.now(), s.by, r)
}

func (s session) Export(ctx context.Context) (api.Configuration, error) {
	if err := s.requireAll("export the configuration", api.ActPolicyRead, api.ActNodeRead, api.ActMachineRead); err != nil {
		return api.Configuration{}, err
	}
	c, err := s.store.ExportConfiguration(ctx)
	if err != nil || s.by.May(api.ActPlanChange) {
		return c, err
	}
	// A redacted export could not be applied.
	for _, m := range c.Modules {
		redacted := m.Redacted()
		for i, hook := range m.OnExpunge {
			if hook != redacted.OnExpunge[i] {
				return api.Configuration{}, api.Problemf(api.CodeForbidden, "cannot export module %s: read-only callers may not see its webhook URL; use an admin account or a deploy key", m.Name)
			}
		}
		if !m.Equal(&redacted) {
			return api.Configuration{}, api.Problemf(api.CodeForbidden, "cannot export module %s: read-only callers may not see its environments, secret files or download credentials; use an admin account or a deploy key", m.Name)
		}
	}
	return c, nil
}

// requireAll checks the permissions that an operation needs beyond that of its route.
func (s session) requireAll(operation string, actions ...api.Action) error {
	for _, a := range actions {
		if err := s.by.Require(a, operation); err != nil {
			return err
		}
	}
	return nil
}
