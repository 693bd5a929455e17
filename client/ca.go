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

// A caFollower is a transport that follows rotations of the control plane's CA.
type caFollower struct {
	trust    Trust
	template *http.Transport // never used, so that its clones share no connections
	current  atomic.Pointer[trustedTransport]
	learning sync.Mutex
}

type trustedTransport struct {
	*http.Transport
	digest string // of the CAs that it trusts
}

// follow returns transport, or one like it that follows the CA if t asks for that.
func (t Trust) follow(transport *http.Transport) http.RoundTripper {
	if t.OnChange == nil || t.AnyTime {
		return transport
	}
	f := &caFollower{trust: t, template: transport}
	if err := f.use(t.Learned); err != nil {
		return transport // not reached: the transport was configured from t
	}
	return f
}

func (f *caFollower) use(learned []byte) error {
	t := f.trust
	t.Learned = learned
	conf, err := t.tlsConfig()
	if err != nil {
		return err
	}
	next := &trustedTransport{f.template.Clone(), api.CADigest(t.certificates())}
	next.TLSClientConfig, next.TLSNextProto = conf, nil
	if old := f.current.Swap(next); old != nil {
		old.CloseIdleConnections()
	}
	return nil
}

func (f *caFollower) CloseIdleConnections() { f.current.Load().CloseIdleConnections() }

func (f *caFollower) RoundTrip(r *http.Request) (*http.Response, error) {
	transport := f.current.Load()
	resp, err := transport.RoundTrip(r)
	if err != nil {
		return nil, err
	}
	// A server with the site's certificate also names muster's CA, which did not sign it.
	digest := resp.Header.Get(api.CAHeader)
	if digest != "" && digest != transport.digest && resp.TLS != nil && strings.HasPrefix(resp.TLS.PeerCertificates[0].Issuer.CommonName, api.CANamePrefix) && f.learning.TryLock() {
		defer f.learning.Unlock()
		f.learn(r.URL.Host)
	}
	return resp, nil
}

// learnTimeout limits the delay that learning adds to a call.
const learnTimeout = 5 * time.Second

// learn fetches the CA from a server that the present one verifies. After a failure, the next
// response starts another attempt.
func (f *caFollower) learn(host string) {
	ctx, cancel := context.WithTimeout(context.Background(), learnTimeout)
	defer cancel()
	r := &http.Request{Method: http.MethodGet, URL: &url.URL{Scheme: "https", Host: host, Path: api.OpVersion.Path()}, Header: http.Header{}}
	transport := f.current.Load()
	resp, err := transport.RoundTrip(r.WithContext(ctx))
	if err != nil {
		return
	}
	var v api.Version
	err = json.NewDecoder(io.LimitReader(resp.Body, 1<<20)).Decode(&v)
	resp.Body.Close()
	if ca := []byte(v.CA); err == nil && len(ca) > 0 && api.CADigest(ca) != transport.digest && f.use(ca) == nil {
		f.trust.OnChange(ca)
	}
}
