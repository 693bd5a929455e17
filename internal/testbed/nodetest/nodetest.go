// Package nodetest enrolls and certifies nodes with the agent's own client, for tests that then send the
// node's requests themselves.
package nodetest

import (
	"context"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/proto/setup"
	"muster.internal/internal/sim"
	"muster.internal/internal/sys/ctxtime"
)

// Enroll redeems a token for the described machine.
func Enroll(ctx context.Context, anonymous api.AgentService, token string, machine api.EnrollRequest) (api.EnrollReply, error) {
	decoded, err := enrolltoken.Decode(token)
	if err != nil {
		return api.EnrollReply{}, err
	}
	enrollment := nodeclient.Enrollment{Token: decoded, API: anonymous, Machine: machine, Sleep: ctxtime.Sleep, Log: func(string) {}}
	_, reply, err := enrollment.Redeem(ctx)
	return reply, err
}

// Certify returns a new key pair and its certificate, for the node with the given agent key.
func Certify(ctx context.Context, url string, ca []byte, agentKey string) (credential.Identity, error) {
	addresses, err := client.NewAddresses(url, nil, nil)
	if err != nil {
		return credential.Identity{}, err
	}
	store := new(sim.Store)
	store.Credentials.Current = setup.Credential{URL: url, CA: string(ca), APIKey: agentKey}
	c, err := nodeclient.New(ctx, nodeclient.Config{
		Addresses: addresses, Clock: nodeclient.NewSystemClock("b"), Store: store, Log: func(string) {},
	})
	if err != nil {
		return credential.Identity{}, err
	}
	defer c.Close()
	err = c.Certify(false, false)
	return store.Credentials.Identity, err
}
