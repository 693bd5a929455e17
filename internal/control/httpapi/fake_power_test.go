package httpapi_test

import "muster.internal/api"

func (s session) PowerStates(_ ctx, f api.PowerFilter) (api.Page[api.MachinePower], error) {
	return fakeResult[api.Page[api.MachinePower]](s.f, "PowerStates", f)
}
func (s session) MachinePower(_ ctx, machine string) (api.MachinePower, error) {
	return fakeResult[api.MachinePower](s.f, "MachinePower", machine)
}
func (s session) ReadPower(_ ctx, machine string) (api.MachinePower, error) {
	return fakeResult[api.MachinePower](s.f, "ReadPower", machine)
}
func (s session) RequestPower(_ ctx, r api.PowerRequest) (api.RequestedPower, error) {
	return fakeResult[api.RequestedPower](s.f, "RequestPower", r)
}
func (s session) SetOwnership(_ ctx, machine string, r api.OwnershipRequest) (api.MachinePower, error) {
	return fakeResult[api.MachinePower](s.f, "SetOwnership", machine, r)
}
func (s session) ProbeBMC(_ ctx, r api.ProbeBMCRequest) (api.BMCCertificate, error) {
	return fakeResult[api.BMCCertificate](s.f, "ProbeBMC", r)
}
func (s session) ConfirmBMC(_ ctx, machine string, r api.ConfirmBMCRequest) (api.MachinePower, error) {
	return fakeResult[api.MachinePower](s.f, "ConfirmBMC", machine, r)
}
func (s session) RemoveBMC(_ ctx, machine string) error { return s.f.recordCall("RemoveBMC", machine) }
