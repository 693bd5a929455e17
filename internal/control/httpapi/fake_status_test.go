package httpapi_test

import "muster.internal/api"

func (s session) FleetStatus(_ ctx, f api.StatusFilter) (api.FleetStatus, error) {
	return fakeResult[api.FleetStatus](s.f, "FleetStatus", f)
}

func (s session) MachineViews(_ ctx, f api.MachineViewFilter) (api.MachineViewPage, error) {
	return fakeResult[api.MachineViewPage](s.f, "MachineViews", f)
}

func (s session) MachineView(_ ctx, ref string) (api.MachineDetail, error) {
	return fakeResult[api.MachineDetail](s.f, "MachineView", ref)
}

func (s session) Diagnose(ctx) (api.Diagnosis, error) {
	return fakeResult[api.Diagnosis](s.f, "Diagnose")
}
