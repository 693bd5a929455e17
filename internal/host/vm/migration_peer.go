package vm

import (
	"bufio"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"muster.internal/api/resource"
	"muster.internal/internal/sys/quiet"
)

const (
	// protocol is the ALPN name (RFC 7301) of the protocol by which two agents migrate a virtual machine.
	protocol = "muster-migration/1"
	// Each end sends something every pingInterval, and gives up after silenceTimeout. That also
	// limits how long a network failure can keep a guest paused at its source.
	pingInterval    = 2 * time.Second
	silenceTimeout  = 15 * time.Second
	maxMessageBytes = 8 << 20
	socketRoot      = "/run/muster-vm"
)

// The purposes of a connection. The agent on the migration's source node opens every connection, and
// sends one of these in the first line.
const (
	streamControl = "control"
	streamRelease = "release" // hands the guest over to the destination again, if the control connection broke during the handover
	streamMemory  = "memory"
	streamDisks   = "disks"
)

// The messages of a control connection, in their order. Either end may also send kindPing and kindFailed.
const (
	kindOffer    = "offer"
	kindReady    = "ready"
	kindSent     = "sent"
	kindArrived  = "arrived"
	kindReleased = "released"
	kindAccepted = "accepted"
	kindPing     = "ping"
	kindFailed   = "failed"
)

// A message is one line of JSON.
type message struct {
	Kind   string `json:"kind"`
	Error  string `json:"error,omitempty"`
	Cookie []byte `json:"cookie,omitempty"` // opaque migration data that the two libvirtd processes exchange

	// These fields describe the running guest. They are set in a message of kindOffer.
	Definition resource.State       `json:"definition,omitempty"`
	Hypervisor *resource.Hypervisor `json:"hypervisor,omitempty"`
	Seed       []byte               `json:"seed,omitempty"`
}

// tlsConfig returns a configuration for mutual TLS that accepts a node's certificate if the given function
// returns true for the node's ID.
// Node certificates are client certificates without a host name, so both ends verify them in the same way.
func (s *server) tlsConfig(allowed func(node string) bool) (*tls.Config, error) {
	certificate, authorities, err := s.Identity()
	if err != nil {
		return nil, fmt.Errorf("cannot load this node's certificate: %w", err)
	}
	return &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{protocol}, SessionTicketsDisabled: true, ClientAuth: tls.RequireAnyClientCert,
		Certificates:       []tls.Certificate{*certificate},
		InsecureSkipVerify: true, // VerifyConnection replaces the check of the chain
		VerifyConnection: func(state tls.ConnectionState) error {
			c := state.PeerCertificates[0]
			if _, err := c.Verify(x509.VerifyOptions{Roots: authorities, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}); err != nil {
				return err
			}
			if !allowed(c.Subject.CommonName) {
				return fmt.Errorf("node %.64q takes no part in this migration", c.Subject.CommonName)
			}
			return nil
		},
	}, nil
}

// dial connects to the agent on the destination of migration m. It sends the guest's name, the ID
// of the attempt and the connection's purpose, such as streamControl.
func (s *server) dial(ctx context.Context, name string, m resource.Migration, stream string) (*tls.Conn, error) {
	config, err := s.tlsConfig(func(node string) bool { return node == m.Peer })
	if err != nil {
		return nil, err
	}
	dialer := tls.Dialer{NetDialer: &net.Dialer{Timeout: silenceTimeout}, Config: config}
	c, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(m.Address, strconv.Itoa(resource.MigrationPort)))
	if err != nil {
		return nil, fmt.Errorf("cannot connect to the destination: %w; check that its firewall allows TCP port %d", err, resource.MigrationPort)
	}
	if _, err := fmt.Fprintln(c, name, m.Attempt, stream); err != nil {
		c.Close()
		return nil, err
	}
	return c.(*tls.Conn), nil
}

// A peer is the control connection to the other agent.
type peer struct {
	conn     *tls.Conn
	sending  sync.Mutex
	messages chan message
	// ctx is canceled when the connection ends or the other agent sends kindFailed. Its cause says why.
	ctx   context.Context
	close context.CancelCauseFunc
}

// A peerFailure is the other end's reason for failing the attempt.
type peerFailure string

func (f peerFailure) Error() string { return string(f) }

// newPeer starts reading messages from c and sending pings on it. Closing the peer closes c.
func (s *server) newPeer(c *tls.Conn) *peer {
	p := &peer{conn: c, messages: make(chan message)}
	p.ctx, p.close = context.WithCancelCause(s.ctx)
	s.running.Go(func() { p.close(p.read()) })
	s.running.Go(func() {
		defer c.NetConn().Close()
		for {
			select {
			case <-time.After(pingInterval):
				_ = p.send(message{Kind: kindPing}) // read notices a broken connection
			case <-p.ctx.Done():
				return
			}
		}
	})
	return p
}

// read passes the other agent's messages, except pings, to p.messages. It returns why the connection
// has ended, which is a peerFailure if the other agent has failed the attempt.
func (p *peer) read() error {
	lines := bufio.NewScanner(p.conn)
	lines.Buffer(nil, maxMessageBytes)
	for p.conn.SetReadDeadline(time.Now().Add(silenceTimeout)) == nil && lines.Scan() {
		var m message
		if err := json.Unmarshal(lines.Bytes(), &m); err != nil {
			return errors.New("the other agent sent an invalid message")
		}
		switch {
		case m.Kind == kindFailed:
			return peerFailure(cleanText(m.Error))
		case m.Kind != kindPing:
			select {
			case p.messages <- m:
			case <-p.ctx.Done():
			}
		}
	}
	switch err := lines.Err(); {
	case err == nil:
		return errors.New("the other agent closed the connection")
	case errors.Is(err, os.ErrDeadlineExceeded):
		return fmt.Errorf("the other agent has not answered for %v", silenceTimeout)
	default:
		return fmt.Errorf("the connection between the agents failed: %w", err)
	}
}

func (p *peer) send(m message) error {
	p.sending.Lock()
	defer p.sending.Unlock()
	p.conn.SetWriteDeadline(time.Now().Add(silenceTimeout))
	return json.NewEncoder(p.conn).Encode(m)
}

// await returns the next message, which must be of the given kind.
func (p *peer) await(ctx context.Context, kind string) (message, error) {
	select {
	case m := <-p.messages:
		if m.Kind != kind {
			return m, fmt.Errorf("the other agent sent %.20q instead of %q", m.Kind, kind)
		}
		return m, nil
	case <-p.ctx.Done():
		return message{}, context.Cause(p.ctx)
	case <-ctx.Done():
		return message{}, context.Cause(ctx)
	}
}

// ask sends m and waits for the next message, which must be of the kind given as the last argument.
func (p *peer) ask(ctx context.Context, m message, answer string) (message, error) {
	if err := p.send(m); err != nil {
		return message{}, fmt.Errorf("the connection between the agents failed: %w", err)
	}
	return p.await(ctx, answer)
}

// tunnel copies between QEMU and the other agent, until both have finished or ctx ends.
func tunnel(ctx context.Context, local *net.UnixConn, remote *tls.Conn) {
	defer quiet.Suspend()()
	closeBoth := func() { local.Close(); remote.NetConn().Close() }
	defer closeBoth()
	defer context.AfterFunc(ctx, closeBoth)()
	var both sync.WaitGroup
	forward := func(to interface {
		io.Writer
		CloseWrite() error
	}, from io.Reader) {
		// The wrappers hide ReadFrom and WriteTo, which would ignore the larger buffer.
		if _, err := io.CopyBuffer(struct{ io.Writer }{to}, struct{ io.Reader }{from}, make([]byte, 256<<10)); err != nil {
			closeBoth()
			return
		}
		if err := to.CloseWrite(); err != nil {
			closeBoth()
		}
	}
	both.Go(func() { forward(local, remote) })
	both.Go(func() { forward(remote, local) })
	both.Wait()
}

// socketDirectory returns the directory for a guest's migration sockets. It uses a short hash of the
// guest's name, because the path of a socket is limited to 108 bytes.
func socketDirectory(name string) string {
	return filepath.Join(socketRoot, fmt.Sprintf("%.8x", sha256.Sum256([]byte(name))))
}

// makeSocketDirectory creates an empty directory for QEMU's streams, which only QEMU's account can
// enter. It returns that account's IDs.
func (c *conn) makeSocketDirectory(name string) (uid, gid int, err error) {
	if uid, gid, err = c.qemuAccount(); err != nil {
		return 0, 0, err
	}
	dir := socketDirectory(name)
	return uid, gid, errors.Join(makeDirectory(socketRoot, 0o711), os.RemoveAll(dir), os.Mkdir(dir, 0o700), os.Chown(dir, uid, gid))
}
