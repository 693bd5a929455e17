package cli_test

import (
	"context"
	"time"

	"muster.internal/api"
)

func (m *fakeFleet) Window(_ context.Context, k api.WindowKind) (api.Window, error) {
	if w, ok := m.windows[k]; ok {
		return w, m.checkAvailable()
	}
	return api.Window{Kind: k}, m.checkAvailable()
}

func (m *fakeFleet) OpenWindow(_ context.Context, k api.WindowKind, n api.OpenWindowRequest) (api.Window, error) {
	at, seconds := noon, min(n.Duration, 86400)
	closes := at.Add(time.Duration(seconds) * time.Second)
	w := api.Window{Kind: k, Open: true, OpenedBy: "operator:admin", OpenedAt: &at, ClosesAt: &closes, Duration: seconds, Count: n.Count, Remaining: n.Count}
	if m.windows == nil {
		m.windows = map[api.WindowKind]api.Window{}
	}
	m.windows[k] = w
	w.Clamped = seconds < n.Duration
	return w, m.checkAvailable()
}

func (m *fakeFleet) CloseWindow(_ context.Context, k api.WindowKind) error {
	if w, ok := m.windows[k]; ok {
		at := noon
		w.Open, w.Ended, w.EndedAt = false, api.WindowClosed, &at
		m.windows[k] = w
	}
	return m.checkAvailable()
}

func (m *fakeFleet) EnrollmentTokens(context.Context, api.EnrollmentTokenFilter) (api.Page[api.EnrollmentToken], error) {
	return api.Page[api.EnrollmentToken]{Items: m.tokens}, m.checkAvailable()
}

func (m *fakeFleet) IssueEnrollmentToken(_ context.Context, n api.IssueEnrollmentTokenRequest) (api.IssuedEnrollmentToken, error) {
	t := api.IssuedEnrollmentToken{Token: "musen1_planted", EnrollmentToken: api.EnrollmentToken{ID: "q2qywnguwzb4", State: api.TokenUnused,
		Comment: n.Comment, AsNode: n.AsNode, CreatedAt: noon, CreatedBy: "operator:admin", ExpiresAt: noon.Add(time.Hour)}}
	if n.AsNode != "" {
		t.EnrollmentOutcome = &api.EnrollmentOutcome{Outcome: "same_node", NodeID: n.AsNode, Reason: "it would return as node " + n.AsNode + " again"}
	}
	m.tokens = append(m.tokens, t.EnrollmentToken)
	return t, m.checkAvailable()
}

func (m *fakeFleet) RevokeEnrollmentToken(_ context.Context, id string) error {
	for i, t := range m.tokens {
		if t.ID == id {
			m.tokens[i].State = api.TokenRevoked
			return m.checkAvailable()
		}
	}
	return api.Problemf(api.CodeNotFound, "there is no enrollment token %s", id)
}
