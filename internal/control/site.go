package control

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"

	"muster.internal/internal/control/pki"
)

// SiteConfig configures how browsers reach the control plane.
//
// The site's certificate has its own listener. On a shared one, nothing reliably tells a
// browser from a client that pins muster's CA: both may send the same server name, and
// installed agents and tools such as curl offer no ALPN protocol of their own.
type SiteConfig struct {
	CertFile, KeyFile string // PEM; without them there is no second listener
	Listen            string // host:port; default port 443 on the host of Config.Listen
	// URL is the https://host[:port] that browsers use. The default is derived from the
	// certificate, and is the advertised URL if there is none.
	URL string
}

// openSite validates the site's configuration, fills in its defaults and loads the
// certificate. It runs after resolveURL.
func (c *Control) openSite() (err error) {
	site := &c.cfg.Site
	var host string
	if site.URL != "" {
		u, ok := parseOrigin(site.URL)
		if !ok {
			return errors.New("--console-url must have the form https://HOST or https://HOST:PORT")
		}
		site.URL, host = "https://"+u.Host, u.Hostname()
	}
	switch {
	case site.CertFile+site.KeyFile+site.Listen == "":
		return nil
	case site.CertFile == "" || site.KeyFile == "":
		return errors.New("serving the site certificate requires both --tls-cert and --tls-key")
	case site.Listen == "":
		listenHost, _, _ := net.SplitHostPort(c.cfg.Listen)
		site.Listen = net.JoinHostPort(listenHost, "443")
	}
	_, port, err := net.SplitHostPort(site.Listen)
	if err != nil || port == "" || !validPort(port) {
		return fmt.Errorf("--tls-listen %q is not HOST:PORT with a port from 1 to 65535", site.Listen)
	}
	if site.Listen == c.cfg.Listen {
		return fmt.Errorf("--listen and --tls-listen are both %s; give --tls-listen another port, because machines must keep receiving muster's own certificate", site.Listen)
	}
	if c.siteCert, err = pki.OpenSiteCertificate(site.CertFile, site.KeyFile); err != nil {
		return fmt.Errorf("cannot load the site certificate: %w", err)
	}
	leaf := c.siteCert.Leaf()
	if host == "" {
		advertised, _ := url.Parse(c.url)
		if host = certificateHost(leaf, advertised.Hostname()); host == "" {
			return fmt.Errorf("cannot derive the console's address: %s has only wildcard names; set --console-url", site.CertFile)
		}
		site.URL = "https://" + strings.TrimSuffix(net.JoinHostPort(host, port), ":443")
	}
	if err := leaf.VerifyHostname(host); err != nil {
		return fmt.Errorf("%s does not match --console-url: %w", site.CertFile, err)
	}
	c.siteCert.Host = host
	return nil
}

// certificateHost returns preferred if the certificate covers it, and otherwise the
// certificate's first name that is not a wildcard, or "".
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

// browserURL returns the URL at which browsers reach the control plane.
func (c *Control) browserURL() string { return cmp.Or(c.cfg.Site.URL, c.url) }

// listenForSite opens the listener for the site certificate, or returns nil if there is
// no such certificate.
func (c *Control) listenForSite() (net.Listener, error) {
	if c.siteCert == nil {
		return nil, nil
	}
	l, err := net.Listen("tcp", c.cfg.Site.Listen)
	if err != nil {
		return nil, fmt.Errorf("cannot serve the site certificate: %w; choose another address with --tls-listen", err)
	}
	return l, nil
}

// serveSite serves the same content as the main listener, with the site certificate.
func (c *Control) serveSite(ctx context.Context, s *server, l net.Listener) {
	s.site = c.conns.NewServer(s.console, c.siteCert.Config())
	s.done.Go(func() {
		if err := s.site.ServeTLS(c.conns.Wrap(l), "", ""); !errors.Is(err, http.ErrServerClosed) {
			s.failed <- err
		}
	})
	s.done.Go(func() { c.watchSiteCertificate(ctx) })
	c.log.Info("serving the site certificate", "listen", l.Addr().String(), "console", c.browserURL(), "expires", c.siteCert.Leaf().NotAfter)
}

// watchSiteCertificate reloads the site certificate until ctx ends. It logs a problem
// once, not at every attempt.
func (c *Control) watchSiteCertificate(ctx context.Context) {
	var logged string
	c.runEveryTick(ctx, func(context.Context) error {
		changed, err := c.siteCert.Reload(c.now())
		if changed {
			c.log.Info("reloaded the site certificate", "expires", c.siteCert.Leaf().NotAfter)
		}
		if err = cmp.Or(err, c.siteCert.CheckValidity(c.now())); err == nil {
			logged = ""
		} else if err.Error() != logged {
			logged = err.Error()
			return err
		}
		return nil
	}, "the site certificate's files are not usable; still serving the certificate that was last loaded")
}
