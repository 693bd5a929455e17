package clientfile

import (
	"context"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/proto/enrolltoken"
)

// JoinBooter registers a new booter and returns its keys. It is for a program that has admin rights
// and also sets up the booter: it issues a join token with the client in the argument admin, and then
// uses that token as the credential of the client c to join.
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
