// Package redfish simulates a BMC's Redfish service, with the differences between vendors
// and the faults that package bmc must handle.
package redfish

import (
	"crypto/sha256"
	"encoding/hex"
	"net/http"
	"net/http/httptest"
	"sync"
)

// A Machine is what a Server switches. Its methods are never called concurrently.
type Machine interface {
	PoweredOn() bool
	// PowerOn starts the machine. bootTarget is the Redfish name of the device for this
	// boot ("Pxe", "Hdd", "BiosSetup"), or empty for the usual order.
	PowerOn(bootTarget string) error
	PowerOff() error
}

// Config describes a simulated BMC.
type Config struct {
	UUID, Serial       string
	Username, Password string
	Machine            Machine
	Traits             Traits
}

// Traits are the ways in which working BMCs differ. The zero value is a plain, recent one.
type Traits struct{}

// Faults are the ways in which a BMC fails.
type Faults struct {
	Hang       bool   // requests get no answer until the client gives up
	Ignore     bool   // actions are accepted and have no effect
	PowerState string // JSON that replaces the value of PowerState, such as `"Paused"` or `null`
}

// A Server is a Redfish service for one machine.
type Server struct {
	mu     sync.Mutex
	config Config
	faults Faults
}

// New returns a Server without faults.
func New(c Config) *Server { return &Server{config: c} }

// SetFaults replaces the server's faults.
func (s *Server) SetFaults(f Faults) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.faults = f
}

func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) { http.NotFound(w, r) }

// Listen serves s by HTTPS on a loopback port until stop is called. It returns HOST:PORT
// and the hex SHA-256 of the certificate.
func (s *Server) Listen() (address, fingerprint string, stop func()) {
	ts := httptest.NewTLSServer(s)
	sum := sha256.Sum256(ts.Certificate().Raw)
	return ts.Listener.Addr().String(), hex.EncodeToString(sum[:]), ts.Close
}

// A Switch is a Machine that only remembers its state. It is safe for concurrent use.
type Switch struct {
	mu sync.Mutex
	on bool
}

func (m *Switch) PoweredOn() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.on
}

func (m *Switch) PowerOn(string) error { return m.set(true) }
func (m *Switch) PowerOff() error      { return m.set(false) }

func (m *Switch) set(on bool) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.on = on
	return nil
}
