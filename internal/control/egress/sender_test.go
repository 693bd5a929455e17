package egress

import (
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
)

func TestCheckHost(t *testing.T) {
	for host, want := range map[string]string{
		"127.0.0.1": "loopback", "127.9.9.9": "loopback", "::1": "loopback", "::ffff:127.0.0.1": "loopback", "::1%lo": "loopback",
		"localhost": "loopback", "App.Localhost.": "loopback",
		"0.0.0.0": "unspecified", "0.1.2.3": "unspecified", "::": "unspecified", "::127.0.0.1": "unspecified",
		"169.254.169.254": "link-local", "::ffff:a9fe:a9fe": "link-local", "64:ff9b::a9fe:a9fe": "link-local", "fe80::1%eth0": "link-local",
		"100.100.100.200": "metadata", "fd00:ec2::254": "metadata", "168.63.129.16": "metadata",
		"224.0.0.1": "multicast", "255.255.255.255": "broadcast",
		"2130706433": "standard notation", "0x7f.1": "standard notation", "127.1": "standard notation", "0177.0.0.1": "standard notation",
		"10.0.0.1": "", "192.168.1.1": "", "203.0.113.7": "", "2001:db8::1": "", "fd12::1": "", "64:ff9b::cb00:7107": "",
	} {
		err := NewSender(nil, "--webhook-allow").CheckHost(t.Context(), host)
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", host, err, want)
		}
	}
	s := NewSender(prefixes("127.0.0.1/32"), "--webhook-allow")
	for host, allowed := range map[string]bool{"127.0.0.1": true, "::ffff:127.0.0.1": true, "127.0.0.2": false, "169.254.169.254": false} {
		if err := s.CheckHost(t.Context(), host); (err == nil) != allowed {
			t.Errorf("%s with 127.0.0.1 allowed: %v", host, err)
		}
	}
}

// countingServer starts a server and counts its requests.
func countingServer(t *testing.T, h http.HandlerFunc) (*httptest.Server, *atomic.Int32) {
	n := new(atomic.Int32)
	srv := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { n.Add(1); h(w, r) }))
	t.Cleanup(srv.Close)
	return srv, n
}

func accept(http.ResponseWriter, *http.Request) {}

// Without a proxy, Post does not look names up in advance, so only the check at dial time
// can refuse these.
func TestResolvedAddressIsCheckedAtDial(t *testing.T) {
	srv, requests := countingServer(t, accept)
	s := NewSender(nil, "--webhook-allow")
	s.proxy = http.ProxyURL(nil)
	for _, host := range []string{"127.0.0.1", "localhost", "[::ffff:127.0.0.1]", "0.0.0.0"} {
		_, err := s.Post(t.Context(), strings.Replace(srv.URL, "127.0.0.1", host, 1), nil, nil)
		if !errors.As(err, new(*RefusedError)) || requests.Load() != 0 {
			t.Errorf("%s: %v after %d requests", host, err, requests.Load())
		}
	}
}

func TestRedirectIsNotFollowed(t *testing.T) {
	target, requests := countingServer(t, accept)
	srv, _ := countingServer(t, http.RedirectHandler(target.URL, http.StatusTemporaryRedirect).ServeHTTP)
	status, err := NewSender(Loopback, "--webhook-allow").Post(t.Context(), srv.URL, nil, nil)
	if status != http.StatusTemporaryRedirect || err == nil || requests.Load() != 0 {
		t.Errorf("status %d, error %v, %d requests to the target", status, err, requests.Load())
	}
}

func TestProxyCannotReachRefusedTargets(t *testing.T) {
	proxy, requests := countingServer(t, accept)
	s := NewSender(nil, "--webhook-allow")
	s.proxy = func(*http.Request) (*url.URL, error) { return url.Parse(proxy.URL) }
	for _, target := range []string{"http://169.254.169.254/", "http://localhost/", "http://2852039166/"} {
		if _, err := s.Post(t.Context(), target, nil, nil); !errors.As(err, new(*RefusedError)) {
			t.Errorf("%s: %v", target, err)
		}
	}
	if _, err := s.Post(t.Context(), "http://203.0.113.7/", nil, nil); err != nil || requests.Load() != 1 {
		t.Errorf("through a proxy on loopback: %v after %d requests, want 1", err, requests.Load())
	}
}

func TestErrorsContainNoCredentials(t *testing.T) {
	echo := func(format string) string {
		srv, _ := countingServer(t, func(w http.ResponseWriter, r *http.Request) {
			if user, password, _ := r.BasicAuth(); user != "planted" || password != "planted2" {
				t.Errorf("basic authentication: %q, %q", user, password)
			}
			conn, _, _ := http.NewResponseController(w).Hijack()
			defer conn.Close()
			fmt.Fprintf(conn, format, r.URL)
		})
		return srv.URL
	}
	untrusted := httptest.NewUnstartedServer(nil)
	untrusted.Config.ErrorLog = log.New(io.Discard, "", 0)
	untrusted.StartTLS()
	defer untrusted.Close()
	for target, want := range map[string]string{
		echo("HTTP/1.1 404 no %s\r\n\r\n"): "returned 404 Not Found",
		echo("%s\r\n\r\n"):                 "without a valid HTTP response",
		untrusted.URL:                      "TLS certificate",
		"http://127.0.0.1:1":               "connection refused",
		"http://127.0.0.1:99999":           "must have the form",
		"ftp://127.0.0.1":                  "must have the form",
	} {
		_, err := NewSender(Loopback, "--webhook-allow").Post(t.Context(), strings.Replace(target, "//", "//planted:planted2@", 1)+"/planted?planted", nil, nil)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "planted") {
			t.Errorf("%s: %v, want %q", target, err, want)
		}
	}
}
