package bmc

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"
)

const (
	maxResponseSize = 1 << 20
	maxRedirects    = 3
	probeTimeout    = 15 * time.Second
)

// A Certificate describes the certificate of a Redfish service.
type Certificate struct {
	Fingerprint string // hex SHA-256
	Subject     string
	NotAfter    time.Time
}

// Probe returns the certificate at a Redfish address, for an operator to confirm. It
// sends no request and no credential.
func Probe(ctx context.Context, address string) (Certificate, error) {
	host, port, err := splitAddress(address, "443")
	if err != nil {
		return Certificate{}, fmt.Errorf("cannot read the BMC's certificate: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	conn, err := (&tls.Dialer{Config: tlsConfig()}).DialContext(ctx, "tcp", net.JoinHostPort(host, port))
	if err != nil {
		return Certificate{}, fmt.Errorf("BMC %s: cannot read the certificate: %w", address, unreachable(err))
	}
	defer conn.Close()
	c := conn.(*tls.Conn).ConnectionState().PeerCertificates[0]
	return Certificate{fingerprint(c), cleanText(c.Subject.String()), c.NotAfter}, nil
}

func fingerprint(c *x509.Certificate) string {
	sum := sha256.Sum256(c.Raw)
	return hex.EncodeToString(sum[:])
}

// tlsConfig verifies no chain, name or date: BMCs sign their own certificates, and the pin
// replaces those checks. Older BMCs offer only RSA key exchange.
func tlsConfig() *tls.Config {
	suites := []uint16{tls.TLS_RSA_WITH_AES_128_GCM_SHA256, tls.TLS_RSA_WITH_AES_256_GCM_SHA384}
	for _, s := range tls.CipherSuites() {
		suites = append(suites, s.ID)
	}
	return &tls.Config{InsecureSkipVerify: true, MinVersion: tls.VersionTLS12, CipherSuites: suites}
}

// unreachable describes a network failure without the text of err, which can quote what
// the other side sent.
func unreachable(err error) error {
	cause := "the connection failed"
	var errno syscall.Errno
	var dns *net.DNSError
	var timeout net.Error
	switch {
	case errors.Is(err, context.Canceled):
		return context.Canceled
	case errors.As(err, &dns):
		cause = "its name does not resolve"
	case errors.As(err, &errno):
		cause = errno.Error()
	case errors.As(err, &timeout) && timeout.Timeout():
		cause = "timed out"
	}
	return fmt.Errorf("%w (%s); check its address and the route from musterd", ErrUnreachable, cause)
}

// A pinnedTransport sends requests to one address with one certificate, never through a
// proxy. It bounds each response in size and time, and turns error statuses into errors.
type pinnedTransport struct {
	host, port string
	timeout    time.Duration
	next       *http.Transport
	// ctx belongs to the current call, because gofish keeps one context per client.
	ctx context.Context
}

func newPinnedTransport(e Endpoint) (*pinnedTransport, error) {
	host, port, err := splitAddress(e.Address, "443")
	if err != nil {
		return nil, err
	}
	pin := strings.ToLower(strings.ReplaceAll(e.Fingerprint, ":", ""))
	if pin == "" {
		return nil, fmt.Errorf("%w: none is pinned; confirm the BMC first", ErrCertificate)
	}
	config := tlsConfig()
	config.VerifyConnection = func(s tls.ConnectionState) error {
		if got := fingerprint(s.PeerCertificates[0]); got != pin {
			return fmt.Errorf("%w: its SHA-256 fingerprint is %s; if the certificate was replaced on purpose, confirm the BMC again", ErrCertificate, got)
		}
		return nil
	}
	return &pinnedTransport{host: host, port: port, timeout: e.RequestTimeout, next: &http.Transport{
		DialContext:            (&net.Dialer{Timeout: e.RequestTimeout}).DialContext,
		TLSClientConfig:        config,
		TLSHandshakeTimeout:    e.RequestTimeout,
		MaxResponseHeaderBytes: 64 << 10,
	}}, nil
}

// RoundTrip follows redirects itself. They keep the method and the body, and cannot leave
// the BMC.
func (t *pinnedTransport) RoundTrip(original *http.Request) (*http.Response, error) {
	ctx, cancel := context.WithTimeout(t.ctx, t.timeout)
	defer cancel()
	target := original.URL
	for range maxRedirects + 1 {
		samePort := target.Port() == t.port || target.Port() == "" && t.port == "443"
		if target.Scheme != "https" || target.User != nil || !strings.EqualFold(target.Hostname(), t.host) || !samePort {
			return nil, errors.New("the BMC refers to another address, which muster does not follow; use the BMC's own address")
		}
		req := original.Clone(ctx)
		req.URL, req.Close = target, false // a handshake takes a BMC up to a second
		if original.GetBody != nil {
			req.Body, _ = original.GetBody()
		}
		resp, body, err := t.exchange(req)
		if err != nil {
			return nil, err
		}
		if resp.StatusCode >= 400 {
			return nil, newStatusError(resp, body)
		}
		if resp.StatusCode < 300 {
			resp.Body = io.NopCloser(bytes.NewReader(body))
			return resp, nil
		}
		if target, err = resp.Location(); err != nil {
			return nil, newStatusError(resp, body)
		}
	}
	return nil, errors.New("the BMC redirects too often; reset it")
}

func (t *pinnedTransport) exchange(req *http.Request) (*http.Response, []byte, error) {
	resp, err := t.next.RoundTrip(req)
	if errors.Is(err, ErrCertificate) {
		return nil, nil, err
	} else if err != nil {
		return nil, nil, unreachable(err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseSize+1))
	if err != nil {
		return nil, nil, unreachable(err)
	}
	if len(body) > maxResponseSize {
		return nil, nil, errors.New("the BMC's response is larger than 1 MiB; check that the address is a BMC's")
	}
	return resp, body, nil
}

// A statusError is an HTTP error status. Of the body it keeps only the message ID.
type statusError struct {
	code        int
	messageID   string
	offersBasic bool
}

// messageID matches Redfish message IDs such as Base.1.8.PropertyNotWritable.
var messageID = regexp.MustCompile(`^\w{1,32}(\.\d{1,4}){1,3}\.\w{1,64}$`)

func newStatusError(resp *http.Response, body []byte) *statusError {
	e := &statusError{code: resp.StatusCode}
	e.offersBasic = strings.Contains(strings.ToLower(strings.Join(resp.Header.Values("WWW-Authenticate"), " ")), "basic")
	var doc struct {
		Error struct {
			Code    string
			Details []struct{ MessageID string } `json:"@Message.ExtendedInfo"`
		}
	}
	json.Unmarshal(body, &doc) // the status is enough
	id := doc.Error.Code
	if len(doc.Error.Details) > 0 {
		id = doc.Error.Details[0].MessageID
	}
	if messageID.MatchString(id) {
		e.messageID = id
	}
	return e
}

func (e *statusError) Error() string {
	status := fmt.Sprintf("HTTP %d", e.code)
	if e.messageID != "" {
		status += fmt.Sprintf(" %q", e.messageID)
	}
	switch e.code {
	case http.StatusUnauthorized:
		return fmt.Sprintf("%v (%s); check them, and confirm the BMC again", ErrCredentials, status)
	case http.StatusForbidden:
		return fmt.Sprintf("the BMC's account lacks a privilege (%s); give it the Operator role", status)
	}
	return fmt.Sprintf("the BMC answered %s; see its event log", status)
}

func (e *statusError) Is(target error) bool {
	return target == ErrCredentials && e.code == http.StatusUnauthorized ||
		target == errBusy && hasStatus(e, http.StatusConflict, http.StatusTooManyRequests, http.StatusServiceUnavailable)
}

func hasStatus(err error, codes ...int) bool {
	var status *statusError
	return errors.As(err, &status) && slices.Contains(codes, status.code)
}
