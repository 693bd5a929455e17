package control_test

import (
	"context"
	"net/http"
	"testing"

	"muster.internal/api"
)

func TestPagingOverHTTP(t *testing.T) {
	forEachEngine(t, func(p *testServer) {
		ctx := p.Context()
		keys := must(p, func(ctx context.Context) ([]api.APIKey, error) {
			return api.All(ctx, p.admin.Keys, api.KeyFilter{Paging: api.Paging{Limit: 1}})
		})
		if whole := mustList(p, p.admin.Keys); len(keys) != 3 || len(whole) != 3 || keys[2].ID != whole[2].ID {
			p.Errorf("pages of one have %+v, and one page has %+v", keys, whole)
		}
		ofKeys, err := p.admin.Keys(ctx, api.KeyFilter{Paging: api.Paging{Limit: 1}})
		p.ok(err)
		for _, paging := range []api.Paging{{Limit: -1}, {Limit: api.MaxPageSize + 1}, {After: "web1"}, {After: ofKeys.Next}} {
			_, err := p.admin.Nodes(ctx, api.NodeFilter{Paging: paging})
			if problem := p.wantProblem(err, api.CodeInvalid); problem.Status != http.StatusBadRequest {
				p.Errorf("%+v: status %d", paging, problem.Status)
			}
		}
	})
}
