package controlplane_test

import (
	"context"
	"net/http"
	"testing"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
)

func TestPagingOverHTTP(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		ctx := p.Context()
		keys := MustCall(p, func(ctx context.Context) ([]api.APIKey, error) {
			return api.All(ctx, p.Admin.Keys, api.KeyFilter{Paging: api.Paging{Limit: 1}})
		})
		if whole := MustList(p, p.Admin.Keys); len(keys) != 3 || len(whole) != 3 || keys[2].ID != whole[2].ID {
			p.Errorf("pages of one have %+v, and one page has %+v", keys, whole)
		}
		ofKeys, err := p.Admin.Keys(ctx, api.KeyFilter{Paging: api.Paging{Limit: 1}})
		p.OK(err)
		for _, paging := range []api.Paging{{Limit: -1}, {Limit: api.MaxPageSize + 1}, {After: "web1"}, {After: ofKeys.Next}} {
			_, err := p.Admin.Nodes(ctx, api.NodeFilter{Paging: paging})
			if problem := p.WantProblem(err, api.CodeInvalid); problem.Status != http.StatusBadRequest {
				p.Errorf("%+v: status %d", paging, problem.Status)
			}
		}
	})
}
