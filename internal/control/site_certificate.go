package control

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"

	"muster.internal/internal/control/pki"
	"muster.internal/internal/sys/safego"
)

// SiteConfig configures how browsers reach the control plane.
//
// The site certificate is one that the operator supplies, from a CA that browsers trust. It has its own
// listener, because on a shared port the server could not tell browsers from the clients that trust only
// muster's CA. Both may send the same server name, and installed agents and tools such as curl offer no
// distinctive ALPN protocol.
type SiteConfig struct {
	CertFile, KeyFile string // PEM; without them there is no second listener
	Listen            string // host:port; default port 443 on the host of Config.Listen
	// URL is the https://host[:port] that browsers use. The default is derived from the
	// certificate's names. Without a certificate, it is the URL that musterd advertises to machines.
	URL string
}

// openSite validates c.Site, fills in its defaults and loads the site certificate, which is the one
// that browsers are shown. It returns nil if no site certificate is configured.
func (c *Config) openSite(advertisedURL string) (cert *pki.SiteCertificate, err error) {
	site := &c.Site
	var host string
	if site.URL != "" {
		u, ok := parseOrigin(site.URL)
		if !ok {
			return nil, errors.New("--console-url must have the form https://HOST or https://HOST:PORT")
		}
		site.URL, host = "https://"+u.Host, u.Hostname()
	}
	switch {
	case site.CertFile+site.KeyFile+site.Listen == "":
		return nil, nil
	case site.CertFile == "" || site.KeyFile == "":
		return nil, errors.New("serving the site certificate requires both --tls-cert and --tls-key")
	case site.Listen == "":
		listenHost, _, _ := net.SplitHostPort(c.Listen)
		site.Listen = net.JoinHostPort(listenHost, "443")
	}
	_, port, _ := net.SplitHostPort(site.Listen) // port is "" if the address is malformed
	if !validPort(port) {
		return nil, fmt.Errorf("--tls-listen %q is not HOST:PORT with a port from 1 to 65535", site.Listen)
	}
	if site.Listen == c.Listen {
		return nil, fmt.Errorf("--listen and --tls-listen are both %s; "+
			"give --tls-listen another port, because machines must keep receiving muster's own certificate", site.Listen)
	}
	if cert, err = pki.OpenSiteCertificate(site.CertFile, site.KeyFile); err != nil {
		return nil, fmt.Errorf("cannot load the site certificate: %w", err)
	}
	leaf := cert.Leaf()
	if host == "" {
		advertised, _ := url.Parse(advertisedURL)
		host = certificateHost(leaf, advertised.Hostname())
		if host == "" {
			return nil, fmt.Errorf("cannot derive the console's address: %s has only wildcard names; set --console-url", site.CertFile)
		}
		site.URL = "https://" + strings.TrimSuffix(net.JoinHostPort(host, port), ":443")
	}
	if err := leaf.VerifyHostname(host); err != nil {
		return nil, fmt.Errorf("%s does not match --console-url: %w", site.CertFile, err)
	}
	cert.Host = host
	return cert, nil
}

// certificateHost returns the preferred host if the certificate is valid for it. Otherwise it returns
// the certificate's first DNS name that is not a wildcard, or else its first IP address, or "".
func certificateHost(leaf *x509.Certificate, preferred string) string {
	if leaf.VerifyHostname(preferred) == nil {
		return preferred
	}
	for _, name := range leaf.DNSNames {
		if !strings.Contains(name, "*") {
			return name
		}
	}
	if len(leaf.IPAddresses) > 0 {
		return leaf.IPAddresses[0].String()
	}
	return ""
}

// listenForSite opens the listener for the site certificate, or returns nil if there is
// no such certificate.
func (c *Control) listenForSite() (net.Listener, error) {
	if c.Core.SiteCert == nil {
		return nil, nil
	}
	l, err := net.Listen("tcp", c.cfg.Site.Listen)
	if err != nil {
		return nil, fmt.Errorf("cannot serve the site certificate: %w; choose another address with --tls-listen", err)
	}
	return l, nil
}

// serveSite serves the same content as the main listener, with the site certificate.
func (c *Control) serveSite(s *server, l net.Listener) {
	s.site = c.conns.NewServer(s.console, c.Core.SiteCert.Config())
	safego.Go(&s.done, func() {
		if err := s.site.ServeTLS(c.conns.Wrap(l), "", ""); !errors.Is(err, http.ErrServerClosed) {
			s.failed <- err
		}
	})
	c.cfg.Log.Info("serving the site certificate", "listen", l.Addr().String(), "console", c.Core.BrowserURL(), "expires", c.Core.SiteCert.Leaf().NotAfter)
}

// reloadSiteCertificate loads the site certificate's files if they have changed. It also returns an error
// while the certificate in use is outside its validity period.
func (c *Control) reloadSiteCertificate(context.Context) error {
	cert := c.Core.SiteCert
	now := c.Core.Now()
	changed, err := cert.Reload(now)
	if err != nil {
		return err
	}
	if changed {
		c.cfg.Log.Info("reloaded the site certificate", "expires", cert.Leaf().NotAfter)
	}
	return cert.CheckValidity(now)
}
