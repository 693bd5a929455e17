package main

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/pires/go-proxyproto"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/testbed"
)

// The client's address reaches the rate limits and the audit log, on both listeners.
func TestProxyProtocol(t *testing.T) {
	t.Parallel()
	d := newDaemon(t, newKeyPair(t, tomorrow(), "127.0.0.1"))
	d.flags = append(d.flags, "--proxy-from", "127.0.0.2/32")
	d.start(t)
	// via returns a client behind a load balancer at peer. Version 0 sends no header.
	via := func(peer, listen string, version byte, source string) *client.Client {
		transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true,
			DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
				c, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(peer)}}).DialContext(ctx, network, address)
				if err == nil && version > 0 {
					_, err = proxyproto.HeaderProxyFromAddrs(version, &net.TCPAddr{IP: net.ParseIP(source), Port: 4000}, c.RemoteAddr()).WriteTo(c)
				}
				return c, err
			}}
		return client.NewWithTransport("https://"+listen, "", transport)
	}
	admin := d.admin(t)
	login := api.Login{Name: d.first.Operator, Password: d.first.Password}
	for _, c := range []struct {
		listen  string
		version byte
		source  string
	}{{d.listen, 1, "192.0.2.1"}, {d.listen, 2, "192.0.2.2"}, {d.siteListen, 1, "192.0.2.3"}, {d.siteListen, 2, "192.0.2.4"}} {
		_, err := via("127.0.0.2", c.listen, c.version, c.source).Login(t.Context(), login)
		check(t, err)
		page, err := admin.Audit(t.Context(), api.AuditFilter{Kind: "operator.login", NewestFirst: true})
		check(t, err)
		if detail := string(page.Items[0].Detail); !strings.Contains(detail, `"source":"`+c.source+`"`) {
			t.Errorf("%+v: the audit entry has %s", c, detail)
		}
	}

	guess := func(source string) error {
		_, err := via("127.0.0.2", d.listen, 2, source).WithToken("wrong").CurrentOperator(t.Context())
		return err
	}
	testbed.WaitFor(t, "the guesser is throttled", func() bool { return api.IsCode(guess("192.0.2.66"), api.CodeTooMany) })
	if err := guess("192.0.2.67"); !api.IsCode(err, api.CodeUnauthenticated) {
		t.Errorf("another client of the load balancer: %v", err)
	}

	if _, err := via("127.0.0.3", d.listen, 2, "192.0.2.1").Login(t.Context(), login); err == nil {
		t.Error("a header from another network was accepted")
	}
	if _, err := via("127.0.0.2", d.listen, 0, "").Login(t.Context(), login); err == nil {
		t.Error("the load balancer was served without a header")
	}
	d.waitForLog(t, "no valid PROXY protocol header")
}
