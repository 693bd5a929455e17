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

// A Machine is the computer whose power a Server controls. Its methods are never called concurrently.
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
	IPMIPort           int // the port that the BMC advertises for IPMI; 0 for none
	// Now, if set, is the BMC's clock. The count of wrong passwords then starts again after 15
	// minutes without one.
	Now func() time.Time
	// IsHot, if set, reports whether the processor is too hot.
	IsHot func() bool
	// DriveFails, if set, reports whether the second of the two drives behind a RAID controller
	// predicts its failure.
	DriveFails func() bool
	// ReportsBoard, if set, reports whether the BMC shows the board's serial number and no UUID, in
	// place of the machine's own serial number and UUID.
	ReportsBoard func() bool
	// Recording, if set, is served in place of the simulator's own resources and identity. System is then
	// the path of the recorded ComputerSystem resource that stands for Machine.
	Recording Recording
	System    string
}

// Traits are the ways in which working BMCs differ. The zero value is a recent BMC without quirks.
type Traits struct {
	ResetTypes     []string // nil for On, ForceOff, GracefulShutdown and PowerCycle
	ActionInfo     bool     // reset types are listed in a separate resource
	GPUBoard       bool     // the list of ComputerSystems starts with a GPU baseboard
	SerialInSKU    bool     // the machine's serial number is in SKU, and SerialNumber is the board's
	SwappedUUID    bool     // the UUID's first three fields are in reversed byte order
	BootTargets    []string // nil for Pxe, Hdd and BiosSetup
	Settings       bool     // the ComputerSystem has a separate resource for pending settings
	BootInSettings bool     // only the pending settings take a boot override, and no boot targets are listed
	ETags          bool     // PATCH requires If-Match
	StrongETags    bool     // If-Match must lack the W/ that the server sends
	IndicatorLED   string   // if set, the identify light uses the older property IndicatorLED, and this value means on
	Dell           bool     // the manufacturer is Dell, whose IndicatorLED is Lit when idle
	ChassisLight   bool     // the identify light is a property of the Chassis, not of the ComputerSystem
	SessionsOnly   bool     // no Basic authentication
	LoginRefusal   int      // the status for a wrong password when opening a session; 0 for 401
	SessionByName  bool     // a session's Location has the BMC's host name
	HiddenBasic    bool     // Basic authentication works, but a refusal does not offer it
	RefusesIfMatch bool     // the BMC sends an ETag, but refuses every PATCH with If-Match
	BootMode       string   // the initial BootSourceOverrideMode; empty if there is no such property
	FixedBootMode  bool     // a PATCH of the boot override must not include the boot mode
	NeedsBootMode  bool     // a PATCH of the boot override must include the boot mode
	SecondNode     bool     // a second ComputerSystem with power control has the same serial number and no UUID
	LockAfter      int      // this many wrong passwords in a row lock the account for good; 0 for never
	Log            string   // where the event log is, such as manager/Sel; empty for system/SEL
	NewestFirst    bool     // the event log lists its newest entry first
	// Transition is how many reads of PowerState show PoweringOn or PoweringOff after the power changes.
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
	DateTime   string // if set, the BMC reports this as its current time
	Busy       int    // this many actions are refused with 503
	NoSystems  int    // the list of ComputerSystems is empty for this many requests, and until then none exists
	// Intercept, if set, is called before each request is handled. If it returns an Answer, the
	// server sends that and does not handle the request. Calls never overlap.
	Intercept func(r *http.Request) *Answer
}

// An Answer is a response, usually an error, that Faults.Intercept makes the BMC send to a request.
type Answer struct {
	Status     int
	MessageID  string // such as Base.1.8.PropertyUnknown
	RetryAfter int    // in seconds
	// Hang leaves the request unanswered until its client gives up. Meanwhile, all other requests
	// hang too.
	Hang bool
}

// State is what a test can observe of a Server, besides its Machine.
type State struct {
	NextBoot     string // a Redfish boot target, or empty
	BootMode     string
	Identify     bool
	Resets       []string // the reset types that were accepted, oldest first; the last 100
	Sessions     int      // the number of open sessions
	FailedLogins int
	Locked       bool // the account is locked after too many wrong passwords
	Requests     int
	SensorReads  int
}

// A Server is a Redfish service for one machine.
type Server struct {
	mu         sync.Mutex
	config     Config
	faults     Faults
	hanging    chan struct{} // non-nil while an Answer with Hang blocks the BMC; closed when its request ends
	newFaults  chan struct{} // closed by SetFaults
	state      State
	sessions   map[string]string // token by path
	transition int               // the number of upcoming readings that show PoweringOn or PoweringOff
	revision   int               // counts changes, for the ETags
	failures   int               // the number of consecutive failed logins
	failedAt   time.Time

	// The log has its own lock, because the machine may write to it while a request waits for the machine to stop.
	logMu sync.Mutex
	log   []object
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
	c.Recording = maps.Clone(c.Recording) // a PATCH replaces entries, and the caller's map must stay unchanged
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

// SetIdentity changes the UUID and serial number that the BMC reports, as if its address now belonged to
// another machine.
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

// startTLS starts ts with a new certificate, and returns the certificate's hex SHA-256. stop also
// ends the requests that hang.
func startTLS(ts *httptest.Server) (fingerprint string, stop func()) {
	certificate := newCertificate()
	ts.TLS = &tls.Config{Certificates: []tls.Certificate{certificate}}
	// A client that has pinned another certificate aborts the handshake, which is not worth logging.
	ts.Config.ErrorLog = log.New(io.Discard, "", 0)
	ctx, endHangs := context.WithCancel(context.Background())
	ts.Config.BaseContext = func(net.Listener) context.Context { return ctx }
	ts.StartTLS()
	sum := sha256.Sum256(certificate.Certificate[0])
	return hex.EncodeToString(sum[:]), func() {
		endHangs()
		ts.Close()
	}
}

// newCertificate returns a new self-signed certificate that has expired, like those of many real BMCs.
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
