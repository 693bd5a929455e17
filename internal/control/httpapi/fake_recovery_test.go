package httpapi_test

import "muster.internal/api"

func (s session) Recovery(ctx) (api.Recovery, error) {
	return fakeResult[api.Recovery](s.f, "Recovery")
}

func (s session) ResumeFromRecovery(ctx) error { return s.f.recordCall("ResumeFromRecovery") }

func (s session) AcceptRollback(_ ctx, r api.AcceptRollbackRequest) error {
	return s.f.recordCall("AcceptRollback", r)
}

func (s session) SetLinkDigests(_ ctx, d api.DeclarationDigests) error {
	return s.f.recordCall("SetLinkDigests", d)
}
