package httpapi_test

import "muster.internal/api"

func (s session) CAStatus(ctx) (api.CAStatus, error) {
	return fakeResult[api.CAStatus](s.f, "CAStatus")
}
func (s session) RotateCA(ctx) (api.CAStatus, error) {
	return fakeResult[api.CAStatus](s.f, "RotateCA")
}
func (s session) RetireCA(_ ctx, r api.RetireCARequest) (api.CAStatus, error) {
	return fakeResult[api.CAStatus](s.f, "RetireCA", r)
}
