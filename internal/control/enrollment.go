package control

import (
	"context"
	"encoding/hex"

	"muster.internal/api"
	"muster.internal/internal/proto/enrolltoken"
)

func (s session) Window(ctx context.Context, k api.WindowKind) (api.Window, error) {
	return s.store.Window(ctx, s.now(), k)
}

func (s session) OpenWindow(ctx context.Context, k api.WindowKind, n api.OpenWindowRequest) (api.Window, error) {
	return s.store.OpenWindow(ctx, s.now(), s.by, k, n)
}

func (s session) CloseWindow(ctx context.Context, k api.WindowKind) error {
	return s.store.CloseWindow(ctx, s.now(), s.by, k)
}

func (s session) EnrollmentTokens(ctx context.Context, f api.EnrollmentTokenFilter) (api.Page[api.EnrollmentToken], error) {
	return s.store.EnrollmentTokens(ctx, s.now(), f)
}

// IssueEnrollmentToken creates and encodes an enrollment token. The database stores
// only a hash of its secret.
func (s session) IssueEnrollmentToken(ctx context.Context, n api.IssueEnrollmentTokenRequest) (api.IssuedEnrollmentToken, error) {
	others, err := s.otherAddresses(ctx)
	if err != nil {
		return api.IssuedEnrollmentToken{}, err
	}
	if err := s.refreshAuthority(ctx); err != nil {
		return api.IssuedEnrollmentToken{}, err
	}
	issued, secret, err := s.store.CreateEnrollmentToken(ctx, s.now(), s.by, n)
	if err != nil {
		return issued, err
	}
	fingerprint, err := hex.DecodeString(s.authority.Newest().Fingerprint()) // a token may outlast a rotation
	if err != nil {
		return api.IssuedEnrollmentToken{}, err
	}
	issued.Token, err = enrolltoken.Token{URL: s.url, OtherURLs: others, Fingerprint: fingerprint, ID: issued.ID, Secret: secret}.Encode()
	return issued, err
}

func (s session) RevokeEnrollmentToken(ctx context.Context, id string) error {
	return s.store.RevokeEnrollmentToken(ctx, s.now(), s.by, id)
}
