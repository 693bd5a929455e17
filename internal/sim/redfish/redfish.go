// Package redfish simulates a BMC's Redfish service, with the differences between vendors
// and the faults that package bmc must handle.
package redfish

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"io"
	"log"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"time"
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
	IPMIPort           int // the port that it names for IPMI, if any
	// Now, if set, is the clock by which it forgets wrong passwords after 15 minutes.
	Now func() time.Time
	// IsHot, if set, says whether the processor is too hot.
	IsHot func() bool
	// DriveFails, if set, says whether the second of the two drives behind a RAID controller predicts its failure.
	DriveFails func() bool
	// ReportsBoard, if set, says whether it reports only the serial number of its board.
	ReportsBoard func() bool
	// Recording, if set, is served in place of the simulator's own resources and identity. Machine is
	// then the system at the path System.
	Recording Recording
	System    string
}

// Traits are the ways in which working BMCs differ. The zero value is a plain, recent one.
type Traits struct {
	ResetTypes     []string // nil for On, ForceOff, GracefulShutdown and PowerCycle
	ActionInfo     bool     // reset types are listed in a separate resource
	GPUBoard       bool     // another system comes first
	SerialInSKU    bool     // SerialNumber is the board's
	SwappedUUID    bool     // the UUID has the other byte order
	BootTargets    []string // nil for Pxe, Hdd and BiosSetup
	Settings       bool     // the system has a resource for pending settings
	BootInSettings bool     // only that resource takes a boot override, and no targets are listed
	ETags          bool     // PATCH requires If-Match
	StrongETags    bool     // If-Match must lack the W/ that the server sends
	IndicatorLED   string   // the older property replaces LocationIndicatorActive, with this value for on
	Dell           bool     // the manufacturer is Dell, whose IndicatorLED is Lit when idle
	ChassisLight   bool     // the light belongs to the chassis
	SessionsOnly   bool     // no Basic authentication
	LoginRefusal   int      // the status for a wrong password when opening a session; 0 for 401
	SessionByName  bool     // a session's Location has the BMC's host name
	HiddenBasic    bool     // Basic authentication works, but a refusal does not offer it
	RefusesIfMatch bool     // it sends an ETag, and refuses every PATCH with If-Match
	BootMode       string   // BootSourceOverrideMode at first; empty if there is no such property
	FixedBootMode  bool     // a PATCH must not name the mode
	NeedsBootMode  bool     // a PATCH must name the mode
	SecondNode     bool     // another system that can be switched has the same serial number and no UUID
	LockAfter      int      // this many wrong passwords in a row lock the account for good; 0 for never
	Log            string   // where the event log is, such as manager/Sel; empty for system/SEL
	NewestFirst    bool     // the order of its entries
	// Transition is the number of readings that show PoweringOn or PoweringOff after a change.
	Transition int
}

// Vendors holds sets of traits that are modeled on vendors' BMCs. They are not exact copies.
var Vendors = map[string]Traits{
	"plain": {},
	"dell": {SerialInSKU: true, Dell: true, IndicatorLED: "Blinking", Transition: 2, BootMode: "UEFI", HiddenBasic: true,
		Log: "manager/Sel", NewestFirst: true},
	"hpe": {ResetTypes: []string{"On", "ForceOff", "PushPowerButton"}, IndicatorLED: "Lit", SessionsOnly: true,
		BootMode: "UEFI", FixedBootMode: true, Log: "system/IML", SessionByName: true},
	"lenovo": {ResetTypes: []string{"On", "ForceOn", "ForceOff"}, Settings: true, ETags: true, IndicatorLED: "Blinking",
		Log: "system/PlatformLog"},
	"supermicro": {ActionInfo: true, SwappedUUID: true, IndicatorLED: "Blinking", ChassisLight: true,
		BootMode: "Legacy", LockAfter: 3, Log: "system/Log1"},
	"asrock": {BootMode: "UEFI", NeedsBootMode: true, RefusesIfMatch: true},
	"dgx": {ResetTypes: []string{"ForceOn", "ForceOff"}, ActionInfo: true, GPUBoard: true, Settings: true,
		BootInSettings: true, ETags: true, StrongETags: true},
}

// Faults are the ways in which a BMC fails.
type Faults struct {
	Hang       bool   // requests get no answer until the client gives up or the fault ends
	Ignore     bool   // actions are accepted and have no effect
	PowerState string // JSON that replaces the value of PowerState, such as `"Paused"` or `null`
	DateTime   string // replaces the time of its clock
	Busy       int    // this many actions are refused with 503
	NoSystems  int    // this many listings of the systems are empty, and until then no system exists
	// Intercept, if set, sees each request first. It returns nil, or what to answer without doing anything.
	// Calls never overlap.
	Intercept func(r *http.Request) *Answer
}

// An Answer is an HTTP status, which is usually an error.
type Answer struct {
	Status     int
	MessageID  string // such as Base.1.8.PropertyUnknown
	RetryAfter int    // in seconds
	// Hang leaves the request unanswered until its client gives up. Meanwhile the BMC answers no other.
	Hang bool
}

// State is what a test can observe of a Server, besides its Machine.
type State struct {
	NextBoot     string // a Redfish boot target, or empty
	BootMode     string
	Identify     bool
	Resets       []string // the reset types that were accepted, oldest first; the last 100
	Sessions     int      // open now
	FailedLogins int
	Locked       bool // the account
	Requests     int
	SensorReads  int
}

// A Server is a Redfish service for one machine.
type Server struct {
	mu         sync.Mutex
	config     Config
	faults     Faults
	hanging    chan struct{} // closed when the request of an Answer with Hang has ended
	newFaults  chan struct{} // closed by SetFaults
	state      State
	sessions   map[string]string // token by path
	transition int
	revision   int
	log        []object
	failures   int // of logins, in a row
	failedAt   time.Time
}

var plainResetTypes = []string{"On", "ForceOff", "GracefulShutdown", "PowerCycle"}

// New returns a Server without faults.
func New(c Config) *Server {
	if c.Traits.ResetTypes == nil {
		c.Traits.ResetTypes = plainResetTypes
	}
	if c.Traits.BootTargets == nil {
		c.Traits.BootTargets = []string{"Pxe", "Hdd", "BiosSetup"}
	}
	c.Recording = maps.Clone(c.Recording) // a change replaces a resource
	return &Server{
		config: c, state: State{BootMode: c.Traits.BootMode}, sessions: map[string]string{}, newFaults: make(chan struct{}),
	}
}

// State returns the server's current state.
func (s *Server) State() State {
	s.mu.Lock()
	defer s.mu.Unlock()
	state := s.state
	state.Resets, state.Sessions = slices.Clone(state.Resets), len(s.sessions)
	return state
}

// SetIdentity puts another machine behind the same address.
func (s *Server) SetIdentity(uuid, serial string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.config.UUID, s.config.Serial = uuid, serial
}

// SetPassword changes the account's password.
func (s *Server) SetPassword(password string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.config.Password = password
}

// SetFaults replaces the server's faults.
func (s *Server) SetFaults(f Faults) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.faults = f
	close(s.newFaults)
	s.newFaults = make(chan struct{})
}

// Listen serves s by HTTPS on a loopback port until stop is called. It returns HOST:PORT
// and the hex SHA-256 of the certificate.
func (s *Server) Listen() (address, fingerprint string, stop func()) {
	ts := httptest.NewUnstartedServer(s)
	fingerprint, stop = startTLS(ts)
	return ts.Listener.Addr().String(), fingerprint, stop
}

// Serve is like Listen, but uses l, which stop closes.
func (s *Server) Serve(l net.Listener) (fingerprint string, stop func()) {
	return startTLS(&httptest.Server{Listener: l, Config: &http.Server{Handler: s}})
}

func startTLS(ts *httptest.Server) (fingerprint string, stop func()) {
	certificate := newCertificate()
	ts.TLS = &tls.Config{Certificates: []tls.Certificate{certificate}}
	ts.Config.ErrorLog = log.New(io.Discard, "", 0) // a client with another pin ends the handshake
	ctx, endHangs := context.WithCancel(context.Background())
	ts.Config.BaseContext = func(net.Listener) context.Context { return ctx }
	ts.StartTLS()
	sum := sha256.Sum256(certificate.Certificate[0])
	return hex.EncodeToString(sum[:]), func() {
		endHangs()
		ts.Close()
	}
}

// newCertificate returns a new self-signed certificate that has expired, as many BMCs' have.
func newCertificate() tls.Certificate {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		panic(err)
	}
	template := &x509.Certificate{Subject: pkix.Name{CommonName: "simulated BMC"}, NotBefore: time.Unix(0, 0), NotAfter: time.Unix(1e9, 0)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		panic(err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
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
