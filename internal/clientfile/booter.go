package clientfile

import (
	"context"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/proto/enrolltoken"
)

// JoinBooter returns the keys of a new booter, for a program that is both its admin and its server. It issues a
// token as admin, and redeems it over c's connection.
func JoinBooter(ctx context.Context, admin api.BooterAdminService, c *client.Client, name string, networks ...string) (api.BooterKeys, error) {
	issued, err := admin.IssueBooterToken(ctx, api.BooterNetworks{Networks: networks})
	if err != nil {
		return api.BooterKeys{}, err
	}
	token, err := enrolltoken.Decode(issued.Token)
	if err != nil {
		return api.BooterKeys{}, err
	}
	return c.WithToken(token.APIKey()).JoinBooter(ctx, api.JoinRequest{Booter: name})
}
