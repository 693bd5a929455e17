package bmc

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"strings"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/internal/sys/safego"
)

const (
	maxResponseSize = 1 << 20
	maxRedirects    = 3
	// maxValues limits the number of JSON values in a response. Even a tiny value such as {} can be
	// decoded into a large struct of the type resource, so the size limit alone does not bound the memory.
	maxValues = maxResponseSize / 20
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
	c := newRetrier(Endpoint{})
	var found Certificate
	if err := c.retryOperation(ctx, func(ctx context.Context) error {
		conn, err := c.dialTLS(ctx, net.JoinHostPort(host, port), tlsConfig())
		if err != nil {
			return err
		}
		defer conn.Close()
		leaf := conn.ConnectionState().PeerCertificates[0]
		found = Certificate{fingerprint(leaf), cleanText(leaf.Subject.String()), leaf.NotAfter}
		return nil
	}); err != nil {
		return Certificate{}, fmt.Errorf("BMC %s: cannot read the certificate: %w", address, err)
	}
	return found, nil
}

func fingerprint(c *x509.Certificate) string {
	sum := sha256.Sum256(c.Raw)
	return hex.EncodeToString(sum[:])
}

// tlsConfig returns a configuration that verifies no chain, name or date. BMCs sign their own
// certificates, so the pinned fingerprint replaces those checks. The configuration also enables RSA key
// exchange, because older BMCs offer nothing else; Go still prefers the other suites.
func tlsConfig() *tls.Config {
	suites := []uint16{
		tls.TLS_RSA_WITH_AES_128_GCM_SHA256, tls.TLS_RSA_WITH_AES_256_GCM_SHA384,
		tls.TLS_RSA_WITH_AES_128_CBC_SHA, tls.TLS_RSA_WITH_AES_256_CBC_SHA,
	}
	for _, s := range tls.CipherSuites() {
		suites = append(suites, s.ID)
	}
	return &tls.Config{InsecureSkipVerify: true, MinVersion: tls.VersionTLS12, CipherSuites: suites}
}

func (c *retrier) dialTLS(ctx context.Context, address string, config *tls.Config) (*tls.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, c.RequestTimeout)
	defer cancel()
	tcp, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, c.notConnected(err)
	}
	conn := tls.Client(tcp, config)
	if err := conn.HandshakeContext(ctx); err != nil {
		tcp.Close()
		return nil, handshakeError(err)
	}
	return conn, nil
}

// handshakeError explains why a TLS handshake failed. It matches the text of err, because package tls
// has no types for most causes. Quoting that text is safe, because nothing secret has been sent yet.
func handshakeError(err error) error {
	var cause string
	switch text := err.Error(); {
	case errors.Is(err, ErrCertificate):
		return err
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return Temporary(unreachable(err))
	case isClosed(err), strings.Contains(text, "internal error"):
		return Temporary(fmt.Errorf("%w: the BMC broke it off, as one does that is restarting or lacks TLS 1.2; "+
			"try again, update its firmware, or use IPMI", ErrTLS))
	case errors.As(err, new(tls.RecordHeaderError)):
		cause = "the port does not speak TLS; give the BMC's HTTPS port"
	case strings.Contains(text, "protocol version"):
		cause = "the BMC has no TLS version above 1.1; enable TLS 1.2, update its firmware, or use IPMI"
	case strings.Contains(text, "x509: "):
		_, reason, _ := strings.Cut(text, "x509: ")
		cause = fmt.Sprintf("the BMC's certificate is invalid (%q); give the BMC a new one", cleanText(reason))
	case strings.Contains(text, "handshake failure"), strings.Contains(text, "insufficient security"),
		strings.Contains(text, "cipher suite"):
		cause = "the BMC accepts none of muster's cipher suites; enable one with ECDHE and AES, or use IPMI"
	default:
		cause = fmt.Sprintf("%q; check the BMC's TLS settings", cleanText(text))
	}
	return fmt.Errorf("%w: %s", ErrTLS, cause)
}

// isClosed reports whether err means that the peer closed the connection.
func isClosed(err error) bool {
	return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, syscall.ECONNRESET)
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
	case isClosed(err):
		return fmt.Errorf("%w (it closed the connection); reset it if this persists", ErrUnreachable)
	case errors.As(err, &dns):
		cause = "its name does not resolve"
	case errors.As(err, &errno):
		cause = errno.Error()
	case errors.As(err, &timeout) && timeout.Timeout():
		cause = "timed out"
	}
	return fmt.Errorf("%w (%s); check its address and the route from musterd", ErrUnreachable, cause)
}

// A pinnedTransport sends requests to one address, never through a proxy, and accepts only the pinned
// certificate. It limits the size and duration of each response, counts the response against the
// connection's limits on bytes read and memory used (its budget), and turns HTTP error statuses into errors.
type pinnedTransport struct {
	retrier    *retrier
	host, port string
	next       *http.Transport
	budget     *budget
}

func newPinnedTransport(e *retrier) (*pinnedTransport, error) {
	host, port, err := splitAddress(e.Address, "443")
	if err != nil {
		return nil, err
	}
	pin, err := api.ParseFingerprint(e.Fingerprint)
	if err != nil {
		return nil, fmt.Errorf("%w: none is pinned; confirm the BMC first", ErrCertificate)
	}
	config := tlsConfig()
	config.VerifyConnection = func(s tls.ConnectionState) error {
		if got := fingerprint(s.PeerCertificates[0]); got != pin {
			return fmt.Errorf("%w: its SHA-256 fingerprint is %s; "+
				"if the certificate was replaced on purpose, confirm the BMC again", ErrCertificate, got)
		}
		return nil
	}
	// http.Transport dials in a goroutine that can outlast its request. That goroutine gets a retrier of
	// its own, because a retrier is not safe for concurrent use.
	dialer := newRetrier(e.Endpoint)
	return &pinnedTransport{retrier: e, host: host, port: port, budget: sharedPool.newBudget(), next: &http.Transport{
		DialTLSContext: func(ctx context.Context, _, address string) (net.Conn, error) {
			conn, err := dialer.dialTLS(ctx, address, config)
			if err != nil {
				return nil, dialError{err}
			}
			return conn, nil
		},
		MaxResponseHeaderBytes: 64 << 10,
	}}, nil
}

// A dialError carries an error of dialTLS through package http.
type dialError struct{ error }

// A request is an HTTP request to the BMC. Its body is sent as JSON unless it is nil.
type request struct {
	method, path string
	body         any
	header       http.Header
}

type response struct {
	header http.Header
	body   []byte
}

var errOtherAddress = errors.New(
	"the BMC refers to another address, which muster does not follow; use the BMC's own address")

// send makes one attempt at a request. It follows redirects with the same method and body, but never
// to another address than the BMC's.
func (t *pinnedTransport) send(ctx context.Context, r request) (response, error) {
	ctx, cancel := context.WithTimeout(ctx, t.retrier.RequestTimeout)
	defer cancel()
	if err := t.budget.err(); err != nil {
		return response{}, err
	}
	// Abort the request if the connection exceeds its limits on bytes and memory in the meantime.
	defer safego.OnDone(t.budget.ended, cancel)()
	var body []byte
	if r.body != nil {
		body, _ = json.Marshal(r.body) // cannot fail, because a body has only maps, strings and booleans
	}
	address := r.path
	if !strings.Contains(address, "://") {
		address = "https://" + strings.TrimSuffix(net.JoinHostPort(t.host, t.port), ":443") + r.path
	}
	for range maxRedirects + 1 {
		req, err := http.NewRequestWithContext(ctx, r.method, address, bytes.NewReader(body))
		if err != nil {
			return response{}, errNotRedfish
		}
		u := req.URL
		isSameAddress := strings.EqualFold(u.Hostname(), t.host) && cmp.Or(u.Port(), "443") == t.port
		if u.Scheme != "https" || u.User != nil || !isSameAddress {
			return response{}, errOtherAddress
		}
		maps.Copy(req.Header, r.header)
		req.Header.Set("Accept", "application/json")
		if body != nil {
			req.Header.Set("Content-Type", "application/json")
		}
		resp, data, err := t.exchange(req)
		if err != nil {
			return response{}, cmp.Or(t.budget.err(), err)
		}
		if resp.StatusCode < 300 {
			return response{resp.Header, data}, nil
		}
		if resp.StatusCode >= 400 {
			return response{}, newStatusError(resp, data)
		}
		location, err := resp.Location()
		if err != nil {
			return response{}, newStatusError(resp, data)
		}
		address = location.String()
	}
	return response{}, errors.New("the BMC redirects too often; reset it")
}

var errTooLarge = errors.New(
	"the BMC's response is larger than 1 MiB, or has too many values; check that the address is a BMC's")

// exchange makes one HTTP round trip, and returns the response and its whole body.
func (t *pinnedTransport) exchange(req *http.Request) (*http.Response, []byte, error) {
	resp, err := t.next.RoundTrip(req)
	if dial, ok := errors.AsType[dialError](err); ok {
		// The address is right if the BMC has answered before, so the failure may be temporary.
		if t.retrier.answered && errors.Is(dial.error, ErrUnreachable) {
			return nil, nil, Temporary(dial.error)
		}
		return nil, nil, dial.error
	}
	if err != nil {
		return nil, nil, Temporary(unreachable(err))
	}
	defer resp.Body.Close()
	t.retrier.answered = true
	body, err := t.budget.readBody(io.LimitReader(resp.Body, maxResponseSize+1))
	if err != nil {
		return nil, nil, Temporary(unreachable(err))
	}
	// Counting commas estimates the number of JSON values without parsing the body.
	if len(body) > maxResponseSize || bytes.Count(body, []byte(",")) > maxValues {
		return nil, nil, errTooLarge
	}
	return resp, body, nil
}
