package httpapi_test

import (
	"errors"
	"io"
	"strings"

	"muster.internal/api"
)

func (s session) MasterKey(ctx) (api.MasterKeyStatus, error) {
	return fakeResult[api.MasterKeyStatus](s.f, "MasterKey")
}

func (s session) RotateMasterKey(ctx) (api.MasterKeyStatus, error) {
	return fakeResult[api.MasterKeyStatus](s.f, "RotateMasterKey")
}

func (s session) AllowKeyHolder(_ ctx, id string) (api.MasterKeyStatus, error) {
	return fakeResult[api.MasterKeyStatus](s.f, "AllowKeyHolder", id)
}

func (s session) DenyKeyHolder(_ ctx, id string) (api.MasterKeyStatus, error) {
	return fakeResult[api.MasterKeyStatus](s.f, "DenyKeyHolder", id)
}

func (s session) LinkReplica(_ ctx, r api.ReplicaRequest) (api.ReplicaSetup, error) {
	return fakeResult[api.ReplicaSetup](s.f, "LinkReplica", r)
}

func (s session) LinkReplicaProgram(ctx) (io.ReadCloser, error) {
	if err := s.f.recordCall("LinkReplicaProgram"); err != nil {
		return nil, err
	}
	return io.NopCloser(strings.NewReader(blobText)), nil
}

func init() {
	methodCalls = append(methodCalls,
		call0("MasterKey", "viewer", allServices.MasterKey),
		call0("RotateMasterKey", "admin", allServices.RotateMasterKey),
		call1("AllowKeyHolder", "admin", allServices.AllowKeyHolder),
		call1("DenyKeyHolder", "admin", allServices.DenyKeyHolder),
		call1("LinkReplica", "node", allServices.LinkReplica),
		call0("LinkReplicaProgram", "node", func(e allServices, c ctx) (string, error) {
			r, err := e.LinkReplicaProgram(c)
			if err != nil {
				return "", err
			}
			b, err := io.ReadAll(r)
			return string(b), errors.Join(err, r.Close())
		}),
	)
}
