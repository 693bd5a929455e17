//go:build linux

package main

import (
	"bufio"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"sync/atomic"
	"time"

	"muster.internal/bench/measure"
)

const (
	// floorEnv is the environment variable that makes this program run as a bareServer. Its value is
	// the PEM certificate of the CA that signed the clients' certificates.
	floorEnv = "MUSTER_BENCH_FLOOR"

	floorRounds     = 5
	floorAnswerSize = 500 // bytes; about the size of musterd's response to a poll after a small change
)

// floors holds lower bounds for musterd's costs. They are measured on a bare server, which only
// accepts the hosts' TLS connections and answers their requests.
type floors struct {
	// TLS is the CPU time to verify each host's certificate and keep one request open.
	TLS time.Duration
	// PeakMemory is the server's peak memory with one open request from each host, in bytes.
	PeakMemory int64
	// Answer is the CPU time to answer every open request and accept the next request on the same connection.
	Answer time.Duration
}

// A bareServer is a subprocess that only accepts TLS connections and answers requests (see
// runFloor). Its costs are lower bounds for those of musterd.
type bareServer struct {
	pid  int
	to   io.Writer
	from *bufio.Reader
}

// measure calls the function do, and then waits until the server has an unanswered request from every
// host. It returns the CPU time that the server used during both steps, and the server's peak memory.
func (s bareServer) measure(do func() error) (usage, error) {
	before, err := readProcessUsage(s.pid)
	if err != nil {
		return usage{}, err
	}
	if err := do(); err != nil {
		return usage{}, err
	}
	// The server prints an empty line once every host has sent a request.
	if _, err := s.from.ReadString('\n'); err != nil {
		return usage{}, fmt.Errorf("cannot read from the bare server: %w", err)
	}
	after, err := readProcessUsage(s.pid)
	after.cpu -= before.cpu
	return after, err
}

// A bareClient is one host's connection to the bare server.
type bareClient struct {
	conn    net.Conn
	from    *bufio.Reader
	pending *http.Response // the unread response to the first request; the server sends its header at once
}

// connect opens the connection with the host's certificate, and sends the first request.
func (c *bareClient) connect(address string, pair *tls.Certificate) error {
	conn, err := tls.Dial("tcp", address, &tls.Config{Certificates: []tls.Certificate{*pair}, InsecureSkipVerify: true})
	if err != nil {
		return err
	}
	c.conn, c.from = conn, bufio.NewReader(conn)
	if _, err := fmt.Fprint(conn, "GET /first HTTP/1.1\r\nHost: floor\r\n\r\n"); err != nil {
		return err
	}
	c.pending, err = http.ReadResponse(c.from, nil)
	return err
}

// renew reads the response to the open request, and sends the next request.
func (c *bareClient) renew() (err error) {
	resp := c.pending
	c.pending = nil
	if resp == nil {
		if resp, err = http.ReadResponse(c.from, nil); err != nil {
			return err
		}
	}
	if _, err := io.Copy(io.Discard, resp.Body); err != nil {
		return err
	}
	_, err = fmt.Fprint(c.conn, "GET / HTTP/1.1\r\nHost: floor\r\n\r\n")
	return err
}

// measureFloors returns lower bounds for musterd's costs. It starts a bareServer, and measures that
// server under one connection for each host. The hosts must be powered off.
func (f *fleet) measureFloors() (all floors, err error) {
	cmd, err := subprocess(floorEnv + "=" + string(f.musterd.CA))
	if err != nil {
		return all, err
	}
	in, err := cmd.StdinPipe()
	if err != nil {
		return all, err
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return all, err
	}
	if err := cmd.Start(); err != nil {
		return all, err
	}
	defer stopSubprocess(cmd)
	s := bareServer{cmd.Process.Pid, in, bufio.NewReader(out)}
	fmt.Fprintln(s.to, len(f.hosts))
	var address string
	if _, err := fmt.Fscanln(s.from, &address); err != nil {
		return all, fmt.Errorf("cannot start the bare server: %w", err)
	}

	clients := make([]bareClient, len(f.hosts))
	defer func() {
		for _, c := range clients {
			if c.conn != nil {
				c.conn.Close()
			}
		}
	}()
	connected, err := s.measure(func() error {
		return f.forEach(f.hosts, func(h *simulatedHost) error {
			return clients[h.index].connect(address, h.store.Credentials.Identity.TLS())
		})
	})
	if err != nil {
		return all, err
	}

	var rounds []float64
	for range floorRounds {
		u, err := s.measure(func() error {
			fmt.Fprintln(s.to) // tells the server to answer the open requests
			return f.forEach(f.hosts, func(h *simulatedHost) error { return clients[h.index].renew() })
		})
		if err != nil {
			return all, err
		}
		rounds = append(rounds, float64(u.cpu))
	}
	return floors{TLS: connected.cpu, PeakMemory: connected.peak, Answer: time.Duration(measure.Median(rounds))}, nil
}

// runFloor is the main function of the bare server. It reads the number of hosts from standard input
// and prints its address. Then it prints an empty line whenever it holds one request for each host.
// Each further line of input makes it answer the open requests.
func runFloor() error {
	in, hosts := bufio.NewReader(os.Stdin), int64(0)
	if _, err := fmt.Fscanln(in, &hosts); err != nil {
		return err
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	cert, err := x509.CreateCertificate(rand.Reader, new(x509.Certificate), new(x509.Certificate), key.Public(), key)
	if err != nil {
		return err
	}
	config := &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{cert}, PrivateKey: key}},
		ClientAuth:   tls.RequireAndVerifyClientCert, ClientCAs: x509.NewCertPool(),
	}
	config.ClientCAs.AppendCertsFromPEM([]byte(os.Getenv(floorEnv)))
	l, err := tls.Listen("tcp", "127.0.0.1:0", config)
	if err != nil {
		return err
	}
	fmt.Println(l.Addr())

	var requests atomic.Int64
	// Open requests wait on the current round's channel. A line of input closes and replaces it.
	var round atomic.Pointer[chan struct{}]
	round.Store(new(make(chan struct{})))
	go func() {
		for lines := bufio.NewScanner(in); lines.Scan(); {
			close(*round.Swap(new(make(chan struct{}))))
		}
	}()
	answer := make([]byte, floorAnswerSize)
	return http.Serve(l, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		due := *round.Load()
		if r.URL.Path == "/first" {
			w.(http.Flusher).Flush() // send the header now, because bareClient.connect waits for it
		}
		if requests.Add(1)%hosts == 0 {
			fmt.Println()
		}
		select {
		case <-due:
			w.Write(answer)
		case <-r.Context().Done():
		}
	}))
}
