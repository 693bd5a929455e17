package statuscmd

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/cli/cmdutil"
)

// probeTimeout limits the check of one address.
const probeTimeout = 20 * time.Second

// An addressProbe is the result of calling one address of the control plane without credentials.
type addressProbe struct {
	address string
	absent  bool // no TCP connection could be opened
	check   api.DoctorCheck
	version *api.Version  // nil unless a control plane answered
	skew    time.Duration // how far this computer's clock is ahead of the control plane's
}

// probeAddresses checks each address of the control plane, whether configured or learned from its
// responses. Each gets its own client, because a client's failover would hide a broken address.
func probeAddresses(ctx context.Context, a *cmdutil.App, conn cmdutil.Connection) ([]addressProbe, error) {
	known, err := conn.Addresses()
	if err != nil {
		return nil, cmdutil.Usagef("%v", err)
	}
	addresses := known.All()
	probes := make([]addressProbe, len(addresses))
	var running sync.WaitGroup
	defer running.Wait() // probes is complete by the time the caller receives it
	for i, address := range addresses {
		f, err := a.Dial(cmdutil.Connection{URL: address, CA: conn.CA, CAFile: conn.CAFile, Fingerprint: conn.Fingerprint})
		if err != nil {
			return nil, err
		}
		running.Go(func() { probes[i] = probeAddress(ctx, a, f, address) })
	}
	return probes, nil
}

// probeAddress checks that a ready control plane answers at address, to which f is connected.
func probeAddress(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, address string) (p addressProbe) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	var connected atomic.Bool // a TCP connection was established
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		TLSHandshakeStart: func() { connected.Store(true) },
		GotConn:           func(httptrace.GotConnInfo) { connected.Store(true) },
	})
	p.address = address
	host := hostOf(address)
	fail := func(message, next string) addressProbe {
		p.check = api.DoctorCheck{Name: "connection", Status: api.CheckFailed, Message: host + ": " + message, Next: next}
		return p
	}
	failNotMuster := func() addressProbe {
		return fail("the server is not a muster control plane", "check the host and port in --url or MUSTER_URL")
	}

	v, err := f.Version(ctx)
	if u := new(client.Unreachable); errors.As(err, &u) {
		p.absent = !connected.Load()
		return fail(explainUnreachable(u.Err, connected.Load(), a.Now()))
	}
	if api.IsCode(err, api.CodeUnavailable) || api.IsCode(err, api.CodeTooMany) {
		return fail("the server is unavailable: "+describeFailure(err), "check musterd, and the load balancer if there is one")
	}
	if err != nil {
		return failNotMuster()
	}
	if v.Capability == 0 { // another kind of server answered with JSON
		return failNotMuster()
	}

	p.version = &v
	if v.Time != nil {
		p.skew = api.ClockSkew(a.Now(), *v.Time)
	}
	if err := f.Ready(ctx); err != nil {
		return fail("reachable, but not ready: "+describeFailure(err), "read the log on that host: journalctl -u musterd")
	}
	p.check = api.DoctorCheck{Name: "connection", Status: api.CheckOK, Message: host + ": reachable, trusted and ready"}
	return p
}

// downgradeStoppedReplicas turns the failed probe of an address into a warning if its replica was shut
// down cleanly, or is no longer advertised. If the replicas cannot be listed, it changes nothing.
func downgradeStoppedReplicas(ctx context.Context, f cmdutil.Fleet, conn cmdutil.Connection, probes []addressProbe) {
	if !slices.ContainsFunc(probes, func(p addressProbe) bool { return p.absent }) {
		return
	}
	replicas, err := f.Replicas(ctx)
	if err != nil {
		return
	}
	// Replicas behind a load balancer share an address, which counts as stopped only if all of them are.
	stopped := map[string]bool{}
	for _, r := range replicas {
		if soFar, seen := stopped[r.URL]; !seen || soFar {
			stopped[r.URL] = r.Status == api.ReplicaStopped
		}
	}
	// Read the saved addresses again, because the client has updated them from the control plane's responses.
	known, err := conn.Addresses()
	if err != nil {
		return
	}
	for i, p := range probes {
		warn := func(message, next string) {
			probes[i].check = api.DoctorCheck{Name: p.check.Name, Status: api.CheckWarning, Message: hostOf(p.address) + ": " + message, Next: next}
		}
		switch {
		case !p.absent:
			continue
		case stopped[p.address]:
			warn("the musterd replica was stopped",
				"start it again, or remove it from the configured addresses; muster forgets a learned one after a day")
		case !slices.Contains(known.All(), p.address):
			warn("no musterd replica has this address any more", "run muster doctor again; the address is now forgotten")
		}
	}
}

// hostOf returns the host and port of a URL, without any password.
func hostOf(address string) string {
	u, err := url.Parse(address)
	if err != nil {
		return "(invalid address)"
	}
	return u.Host
}

// explainUnreachable names the step at which a connection failed, and the remedy. connected says
// whether a TCP connection was established.
func explainUnreachable(err error, connected bool, now time.Time) (message, next string) {
	var dns *net.DNSError
	var certificate *tls.CertificateVerificationError
	var timeout net.Error
	switch {
	case errors.As(err, &dns):
		return fmt.Sprintf("cannot resolve %s: %s", dns.Name, dns.Err), "check the name in --url or MUSTER_URL, and this computer's DNS servers"
	case errors.As(err, &certificate) && len(certificate.UnverifiedCertificates) > 0:
		return explainCertificate(certificate, now)
	case errors.Is(err, errConnectionRefused):
		return "the connection was refused", "check that musterd is running, and that its --listen address is not loopback unless you are on its host"
	case !connected:
		return "cannot open a TCP connection: " + err.Error(), "check routes, firewalls and HTTPS_PROXY"
	case errors.Is(err, http.ErrSchemeMismatch), errors.As(err, new(tls.RecordHeaderError)):
		return "the server does not speak TLS", "check the port, and that a load balancer passes TCP through"
	case errors.As(err, &timeout) && timeout.Timeout():
		return "the server accepts connections, but does not answer", "check whether musterd is frozen or overloaded, and the path's MTU"
	}
	return "the connection was established, but failed: " + err.Error(),
		"check the musterd log; behind a load balancer, check its backends and its PROXY protocol setting"
}

// explainCertificate describes why the server's certificate was rejected, and the remedy.
func explainCertificate(e *tls.CertificateVerificationError, now time.Time) (message, next string) {
	chain := e.UnverifiedCertificates
	var invalid x509.CertificateInvalidError
	switch {
	case errors.As(e.Err, new(x509.HostnameError)):
		names := chain[0].DNSNames
		for _, ip := range chain[0].IPAddresses {
			names = append(names, ip.String())
		}
		return "the server's certificate is only for " + strings.Join(names, ", "), "use one of these names, or start musterd with --name"
	case errors.As(e.Err, &invalid) && invalid.Reason == x509.Expired:
		message = fmt.Sprintf("the server's certificate is valid from %s to %s, but this computer's clock reads %s (UTC)",
			invalid.Cert.NotBefore.UTC().Format(time.DateTime),
			invalid.Cert.NotAfter.UTC().Format(time.DateTime),
			now.UTC().Format(time.DateTime))
		return message, "synchronize this computer and the control plane's host with NTP"
	case errors.As(e.Err, new(x509.UnknownAuthorityError)):
		return fmt.Sprintf("the server's CA is not the trusted one; its chain ends in sha256:%x", sha256.Sum256(chain[len(chain)-1].Raw)),
			`run "musterd ca" on the control plane's host, and pass the fingerprint that it prints to muster auth login --fingerprint; ` +
				"if it differs from this one, another server answers here"
	}
	return "the server's certificate is invalid: " + e.Err.Error(), "check that the address leads to musterd, and not to a proxy that terminates TLS"
}

var urlUserInfo = regexp.MustCompile(`://[^/\s]*@`)

// describeFailure returns the text of an error, without a password in the control plane's URL.
func describeFailure(err error) string { return urlUserInfo.ReplaceAllString(err.Error(), "://") }
