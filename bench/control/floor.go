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
	"net"
	"net/http"
	"os"
	"sync"
	"time"
)

// floorEnv makes this program run as the bare server. Its value is the CA of the clients.
const floorEnv = "MUSTER_BENCH_FLOOR"

// measureFloor prints the cost of the hosts to a server that does nothing but verify each
// certificate and keep one request open. It returns that server's CPU time.
func (f *fleet) measureFloor() (time.Duration, error) {
	cmd, err := subprocess(floorEnv + "=" + string(f.m.CA))
	if err != nil {
		return 0, err
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		return 0, err
	}
	if err := cmd.Start(); err != nil {
		return 0, err
	}
	defer stopSubprocess(cmd)
	var address string
	if _, err := fmt.Fscanln(out, &address); err != nil {
		return 0, fmt.Errorf("cannot start the bare server: %w", err)
	}
	before, err := readProcessUsage(cmd.Process.Pid)
	if err != nil {
		return 0, err
	}
	var open sync.Map
	defer open.Range(func(c, _ any) bool { c.(net.Conn).Close(); return true })
	if err := f.forEach(f.hosts, func(h *simulatedHost) error {
		c, err := tls.Dial("tcp", address, &tls.Config{Certificates: []tls.Certificate{*h.identity.TLS()}, InsecureSkipVerify: true})
		if err != nil {
			return err
		}
		open.Store(c, nil)
		fmt.Fprint(c, "GET / HTTP/1.1\r\nHost: floor\r\n\r\n")
		_, err = http.ReadResponse(bufio.NewReader(c), nil)
		return err
	}); err != nil {
		return 0, err
	}
	after, err := readProcessUsage(cmd.Process.Pid)
	cpu := after.cpu - before.cpu
	fmt.Printf("floor: bare mutual TLS connections with one open request each take %.2f s of CPU time and %.0f MB\n", cpu.Seconds(), float64(after.peak)/1e6)
	return cpu, err
}

// runFloor is the main function of the bare server.
func runFloor() error {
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
	return http.Serve(l, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.(http.Flusher).Flush()
		<-r.Context().Done()
	}))
}
