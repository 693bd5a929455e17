package nodeclient

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"time"

	"muster.internal/api"
	"muster.internal/internal/proto/enrolltoken"
	"muster.internal/internal/proto/setup"
)

const (
	enrollAttempts   = 5               // attempts to redeem a token when the response is lost
	enrollRetryDelay = 2 * time.Second // delay between attempts
)

// An Enrollment redeems an enrollment token for a machine.
type Enrollment struct {
	Token enrolltoken.Token
	CA    []byte           // the control plane's CA certificate, already verified against the token
	API   api.AgentService // an anonymous client that trusts CA
	// Machine describes the machine. Redeem fills in the fields that come from the token.
	Machine api.EnrollRequest
	Sleep   func(context.Context, time.Duration) error
	Log     func(text string)
}

// Redeem exchanges the token for the node's credential, whose key is delivered only once. It repeats its
// request after a server error or a lost response. The request keeps its nonce, so the control plane
// recognizes the retry and issues a new key.
func (e Enrollment) Redeem(ctx context.Context) (setup.Credential, api.EnrollReply, error) {
	nonce := make([]byte, 16)
	rand.Read(nonce)
	request := e.Machine
	request.TokenID = e.Token.ID
	request.Secret = base64.RawURLEncoding.EncodeToString(e.Token.Secret)
	request.Nonce = hex.EncodeToString(nonce)
	for attempt := 1; ; attempt++ {
		reply, err := e.API.Enroll(ctx, request)
		if err == nil {
			return setup.Credential{
				URL: e.Token.URL, OtherURLs: e.Token.OtherURLs, CA: string(e.CA), ServerUUID: request.ServerUUID, APIKey: reply.APIKey,
			}, reply, nil
		}
		problem, isProblem := errors.AsType[*api.Problem](err)
		rejected := isProblem && problem.Status < 500
		_, untrusted := errors.AsType[*tls.CertificateVerificationError](err)
		if rejected || untrusted || attempt == enrollAttempts {
			return setup.Credential{}, reply, err
		}
		e.Log("no response, retrying: " + err.Error())
		if err := e.Sleep(ctx, enrollRetryDelay); err != nil {
			return setup.Credential{}, reply, err
		}
	}
}
