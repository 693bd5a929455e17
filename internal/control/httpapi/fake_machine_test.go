package httpapi_test

import "muster.internal/api"

func (s session) Machines(_ ctx, f api.MachineFilter) (api.Page[api.Machine], error) {
	return fakeResult[api.Page[api.Machine]](s.f, "Machines", f)
}

func (s session) Machine(_ ctx, id string) (api.Machine, error) {
	return fakeResult[api.Machine](s.f, "Machine", id)
}

func (s session) TransitionMachine(_ ctx, id string, e api.Event) (api.Machine, error) {
	return fakeResult[api.Machine](s.f, "TransitionMachine", id, e)
}

func (s session) SharedIdentities(_ ctx, f api.SharedIdentityFilter) (api.Page[api.SharedIdentity], error) {
	return fakeResult[api.Page[api.SharedIdentity]](s.f, "SharedIdentities", f)
}

func (s session) AddSharedIdentity(_ ctx, a api.SharedIdentity) (api.SharedIdentity, error) {
	return fakeResult[api.SharedIdentity](s.f, "AddSharedIdentity", a)
}

func (s session) RemoveSharedIdentity(_ ctx, kind api.SharedKind, value string) error {
	return s.f.recordCall("RemoveSharedIdentity", kind, value)
}

func (s session) NetworkUsage(ctx) ([]api.NetworkUsage, error) {
	return fakeResult[[]api.NetworkUsage](s.f, "NetworkUsage")
}

func (s session) DiscoveryQuotas(ctx) ([]api.DiscoveryQuota, error) {
	return fakeResult[[]api.DiscoveryQuota](s.f, "DiscoveryQuotas")
}

func (s session) ExpectedMachines(_ ctx, f api.ExpectedMachineFilter) (api.Page[api.ExpectedMachine], error) {
	return fakeResult[api.Page[api.ExpectedMachine]](s.f, "ExpectedMachines", f)
}

func (s session) ImportMachines(_ ctx, i api.MachineImport) (api.ImportedMachines, error) {
	return fakeResult[api.ImportedMachines](s.f, "ImportMachines", i)
}

func (s session) RemoveExpected(_ ctx, id string) error { return s.f.recordCall("RemoveExpected", id) }
