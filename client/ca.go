package client

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
)

// A caFollower is an HTTP transport that notices when the control plane replaces its CA, and then
// fetches and trusts the new CA.
type caFollower struct {
	trust     Trust
	addresses *Addresses
	current   atomic.Pointer[trustedTransport]
	learning  sync.Mutex // held while the new CA is being fetched
}

// A trustedTransport is a transport that trusts one set of CAs.
type trustedTransport struct {
	http.RoundTripper
	digest string // the api.CADigest of those CAs
}

func (t *trustedTransport) CloseIdleConnections() {
	if closer, ok := t.RoundTripper.(interface{ CloseIdleConnections() }); ok {
		closer.CloseIdleConnections()
	}
}

// newFollowingTransport is like newTransport, but returns a caFollower if t.OnChange is set. It does not if
// t.AnyTime is set, because the client then accepts expired certificates, and a server with an
// expired certificate must not be able to introduce a new CA.
func (a *Addresses) newFollowingTransport(t Trust) (http.RoundTripper, error) {
	if t.OnChange == nil || t.AnyTime {
		return a.newTransport(t)
	}
	f := &caFollower{trust: t, addresses: a}
	return f, f.use(t.Learned)
}

// use switches to a new transport that trusts the given PEM certificates. If none are given, the
// transport trusts the CA or fingerprint that the client was configured with.
func (f *caFollower) use(learned []byte) error {
	t := f.trust
	t.Learned = learned
	transport, err := f.addresses.newTransport(t)
	if err != nil {
		return err
	}
	next := &trustedTransport{transport, api.CADigest(t.certificates())}
	if old := f.current.Swap(next); old != nil {
		old.CloseIdleConnections()
	}
	return nil
}

func (f *caFollower) CloseIdleConnections() { f.current.Load().CloseIdleConnections() }

// RoundTrip sends a request. If the response announces other CAs than the transport trusts, it
// fetches the new CAs before it returns.
func (f *caFollower) RoundTrip(r *http.Request) (*http.Response, error) {
	transport := f.current.Load()
	resp, err := transport.RoundTrip(r)
	if err != nil {
		return nil, err
	}
	digest := resp.Header.Get(api.CAHeader)
	if digest == "" || digest == transport.digest || resp.TLS == nil {
		return resp, nil
	}
	// The server announces muster's CA even if its TLS certificate comes from some other CA. The client
	// must not switch to muster's CA in that case, or it could no longer verify the server.
	issuer := resp.TLS.PeerCertificates[0].Issuer.CommonName
	if !strings.HasPrefix(issuer, api.CANamePrefix) {
		return resp, nil
	}
	if f.learning.TryLock() { // otherwise a concurrent request is already fetching the CAs
		defer f.learning.Unlock()
		f.learn(r.URL.Host)
	}
	return resp, nil
}

// learnTimeout limits the delay that fetching a new CA adds to a call.
const learnTimeout = 5 * time.Second

// learn fetches the control plane's CAs from host, over a connection that the current CAs verify,
// and switches to them. It ignores failures, because the next response starts another attempt.
func (f *caFollower) learn(host string) {
	ctx, cancel := f.addresses.clock().WithTimeout(context.Background(), learnTimeout)
	defer cancel()
	r := &http.Request{
		Method: http.MethodGet,
		URL:    &url.URL{Scheme: "https", Host: host, Path: api.OpVersion.Path()},
		Header: http.Header{},
	}
	transport := f.current.Load()
	resp, err := transport.RoundTrip(r.WithContext(ctx))
	if err != nil {
		return
	}
	var v api.Version
	err = json.NewDecoder(io.LimitReader(resp.Body, 1<<20)).Decode(&v)
	resp.Body.Close()
	if err != nil {
		return
	}
	ca := []byte(v.CA)
	if len(ca) == 0 || api.CADigest(ca) == transport.digest {
		return
	}
	if err := f.use(ca); err != nil {
		return
	}
	f.trust.OnChange(ca)
}
