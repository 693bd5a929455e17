package booter

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/image"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/proto/tftp"
)

// Ports are the ports that the booter listens on. In a Config, 0 selects any free port
// and a negative value disables the protocol.
//
// PXE is the PXE boot server port. It is served only together with DHCP, and 0 means
// the standard 4011 when DHCP uses its standard port.
type Ports struct{ DHCP, TFTP, HTTP, Bus, PXE int }

// Config configures a Booter.
type Config struct {
	// Name is this booter's name in the control plane.
	Name string
	// Control authenticates with the API key of scope booter. Enroll uses the key of
	// scope ur_enroll, which relays machines' announcements from the boot bus.
	Control, Enroll api.BooterService
	// SavedCA returns the value of api.BooterStatus.CA. It may be nil.
	SavedCA func() string
	// Dir holds the cache, staged images and the install journal.
	Dir string
	// IPXE is the directory of boot loaders, laid out as in Debian's ipxe package.
	IPXE string
	// Interface is the network interface that machines boot on. Empty means any
	// interface that has Address.
	Interface string
	// Address is the booter's address as machines see it. It defaults to the first IPv4
	// address of Interface.
	Address netip.Addr
	Ports   Ports
	// MetricsListen is the HOST:PORT at which Prometheus metrics are served, without
	// authentication. Empty disables them.
	MetricsListen string
	// Proxy enables ProxyDHCP: the site's DHCP server assigns addresses, and the booter
	// supplies only the boot file.
	Proxy bool
	// TFTPMaxBlkSize limits the TFTP block size, in bytes, for a network with a small MTU.
	// Zero means tftp.MaxBlkSize.
	TFTPMaxBlkSize int
	// BusUser and BusPassword are the boot bus credentials that all machines share.
	// They are passed in the boot script.
	BusUser, BusPassword string
	Log                  *slog.Logger
	// Now returns the current time. It defaults to time.Now.
	Now func() time.Time
}

// A Booter is a boot server whose sockets are bound.
type Booter struct {
	checkpoint *credential.Checkpoint // nil until Run

	cfg           Config
	log           *slog.Logger
	now           func() time.Time
	site          boot.Site
	dir           *Directory
	stage         *imageStager
	loaders       *loaders
	sightings     *sightings
	secrets       secretNonces
	denials       *denialLog
	faults        *denialLog // for invalid requests and other hosts, so that they cannot crowd out denials
	sharedAddress bool       // on loopback, machines have no addresses of their own
	traces        *traces
	counters      *counters
	watch         *watch
	otherServers  *otherDHCPServers
	env           boot.Env
	statusChanged chan struct{} // signaled when the status has changed
	bus           *Bus
	install       *installer                // nil until open
	feedAnswered  atomic.Pointer[time.Time] // when the change feed last answered; at first, the time of startup

	dhcp         *net.UDPConn // nil if DHCP is disabled
	pxe          *net.UDPConn
	packetSocket *packetSocket // nil if not needed or not permitted
	tftp         *net.UDPConn
	http         net.Listener
	amqp         net.Listener
	metrics      net.Listener
}

// Listen binds the sockets, which may need privileges that Run does not. It touches no
// files, so the process can switch user before calling Run.
func Listen(cfg Config) (*Booter, error) {
	b := &Booter{cfg: cfg, log: cfg.Log, now: cfg.Now, dir: newDirectory(), counters: &counters{}, statusChanged: make(chan struct{}, 1)}
	if b.log == nil {
		b.log = slog.New(slog.DiscardHandler)
	}
	if b.now == nil {
		b.now = time.Now
	}
	if err := b.validateConfig(); err != nil {
		return nil, err
	}
	b.stage = newImageStager(filepath.Join(cfg.Dir, "images"), cfg.Control, b.dir, b.log, func() { trySignal(b.statusChanged) })
	b.loaders = &loaders{dir: cfg.IPXE, log: b.log, extra: b.dir.quirkLoaders}
	b.sightings = newSightings(cfg.Name, cfg.Control, b.dir, b.log, b.counters)
	b.denials, b.faults = newDenialLog(b.log, b.counters), newDenialLog(b.log, b.counters)
	b.sharedAddress = b.cfg.Address.IsLoopback()
	b.traces = newTraces(cfg.Name, cfg.Control, b.log, b.counters)
	b.watch, b.otherServers = newWatch(), newOtherDHCPServers(b.log, b.counters, cfg.Proxy)
	b.env = boot.Env{Server: b.cfg.Address, Proxy: cfg.Proxy, Staged: b.stage.lookup, HasLoader: b.loaders.has, Loop: b.watch.Loop}
	b.dir.proxy = cfg.Proxy
	b.feedAnswered.Store(new(b.now()))
	b.bus = newBus(busOptions{Booter: cfg.Name, User: cfg.BusUser, Password: cfg.BusPassword, Machines: b.dir, Control: cfg.Enroll, Log: b.log})
	if err := b.bindSockets(); err != nil {
		b.Close()
		return nil, err
	}
	return b, nil
}

func (b *Booter) validateConfig() error {
	c := &b.cfg
	if c.Name == "" || c.Dir == "" || c.Control == nil || c.Enroll == nil {
		return errors.New("booter configuration needs a name, a directory, and control plane clients for the API keys of scope booter and ur_enroll")
	}
	if !c.Address.IsValid() {
		a, err := firstAddress(c.Interface)
		if err != nil {
			return err
		}
		c.Address = a
	}
	if !c.Address.Is4() {
		return fmt.Errorf("booter address %s is not an IPv4 address", c.Address)
	}
	if n := c.TFTPMaxBlkSize; n != 0 && (n < tftp.DefaultBlkSize || n > tftp.MaxBlkSize) {
		return fmt.Errorf("TFTP block size limit %d is not from %d to %d bytes; use the network's MTU minus 32", n, tftp.DefaultBlkSize, tftp.MaxBlkSize)
	}
	b.site = boot.Site{BusUser: c.BusUser, BusPassword: c.BusPassword}
	return b.site.Check()
}

// loadState loads the boot loaders and the state that the previous run left in Dir.
func (b *Booter) loadState() (err error) {
	if err := os.MkdirAll(b.cfg.Dir, 0o700); err != nil {
		return fmt.Errorf("opening the booter's directory: %w", err)
	}
	if b.stage.blobs, err = image.OpenBlobs(filepath.Join(b.cfg.Dir, "blobs")); err != nil {
		return fmt.Errorf("opening the booter's image store: %w", err)
	}
	if err := loadCache(b.cacheFile(), b.dir); err != nil {
		b.log.Warn("cannot read the cache; no machines are served until the control plane responds", "file", b.cacheFile(), "error", err)
	}
	b.loaders.refresh()
	b.install, err = newInstaller(installerOptions{Journal: filepath.Join(b.cfg.Dir, "installs"), Machines: b.dir, Bus: b.bus, Control: b.cfg.Control,
		Log: b.log, Seen: b.seenMACs, Now: b.now})
	return err
}

// bindSockets opens the socket of every enabled protocol. DHCP must receive broadcasts, so it
// listens on all addresses of the interface, except on loopback, where requests arrive
// through a relay.
func (b *Booter) bindSockets() (err error) {
	c := &b.cfg
	any := netip.IPv4Unspecified()
	if c.Address.IsLoopback() {
		any = c.Address
	}
	if c.Ports.DHCP >= 0 {
		if b.dhcp, err = listenUDP(netip.AddrPortFrom(any, uint16(c.Ports.DHCP)), c.Interface); err != nil {
			return fmt.Errorf("listening for DHCP: %w", err)
		}
	}
	if c.Ports.TFTP >= 0 {
		if b.tftp, err = listenUDP(netip.AddrPortFrom(c.Address, uint16(c.Ports.TFTP)), c.Interface); err != nil {
			return fmt.Errorf("listening for TFTP: %w", err)
		}
	}
	if c.Ports.HTTP >= 0 {
		if b.http, err = listenTCP(netip.AddrPortFrom(c.Address, uint16(c.Ports.HTTP)), c.Interface); err != nil {
			return fmt.Errorf("listening for HTTP: %w", err)
		}
	}
	if c.Ports.Bus >= 0 {
		if b.amqp, err = listenTCP(netip.AddrPortFrom(c.Address, uint16(c.Ports.Bus)), c.Interface); err != nil {
			return fmt.Errorf("listening for the boot bus: %w", err)
		}
	}
	if c.MetricsListen != "" {
		if b.metrics, err = net.Listen("tcp", c.MetricsListen); err != nil {
			return fmt.Errorf("listening for metrics: %w", err)
		}
	}
	if err := b.bindPXE(any); err != nil {
		return err
	}
	p := b.Ports()
	b.site.HTTP = netip.AddrPortFrom(c.Address, uint16(max(0, p.HTTP)))
	b.site.Bus = netip.AddrPortFrom(c.Address, uint16(max(0, p.Bus)))
	return nil
}

// bindPXE opens the PXE boot server port and the packet socket. A segment without
// another DHCP server needs neither, so a failure is only logged, unless proxy mode
// requires the port.
func (b *Booter) bindPXE(any netip.Addr) (err error) {
	c := &b.cfg
	if b.dhcp == nil || c.Ports.PXE < 0 && !c.Proxy {
		return nil
	}
	port := max(0, c.Ports.PXE)
	if port == 0 && c.Ports.DHCP == dhcp.ServerPort {
		port = dhcp.PXEPort
	}
	if b.pxe, err = listenUDP(netip.AddrPortFrom(any, uint16(port)), c.Interface); err != nil {
		if c.Proxy {
			return fmt.Errorf("listening for PXE boot server requests: %w", err)
		}
		b.log.Warn("cannot listen on the PXE boot server port; firmware that requires it will not boot", "error", err)
	}
	if c.Address.IsLoopback() {
		return nil
	}
	if b.packetSocket, err = openPacketSocket(c.Interface); err != nil {
		b.packetSocket = nil
		b.log.Info("no packet socket; replies to machines without an address are broadcast, and other DHCP servers are detected only from client requests", "error", err)
	}
	return nil
}

// Ports returns the bound ports. A disabled protocol has a negative port.
func (b *Booter) Ports() Ports {
	p := Ports{-1, -1, -1, -1, -1}
	if b.pxe != nil {
		p.PXE = b.pxe.LocalAddr().(*net.UDPAddr).Port
	}
	if b.dhcp != nil {
		p.DHCP = b.dhcp.LocalAddr().(*net.UDPAddr).Port
	}
	if b.tftp != nil {
		p.TFTP = b.tftp.LocalAddr().(*net.UDPAddr).Port
	}
	if b.http != nil {
		p.HTTP = b.http.Addr().(*net.TCPAddr).Port
	}
	if b.amqp != nil {
		p.Bus = b.amqp.Addr().(*net.TCPAddr).Port
	}
	return p
}

// Directory returns the booter's copy of the boot records and policy.
func (b *Booter) Directory() *Directory { return b.dir }

// Counters returns the event counts since startup, by name.
func (b *Booter) Counters() map[string]int64 {
	all := b.counters.snapshot()
	maps.Copy(all, b.bus.Counters())
	return all
}

// Close closes the sockets. Call it only if Run is not called.
func (b *Booter) Close() {
	for _, c := range []interface{ Close() error }{b.dhcp, b.pxe, b.tftp, b.http, b.amqp, b.metrics} {
		switch c := c.(type) {
		case *net.UDPConn:
			if c != nil {
				c.Close()
			}
		case nil:
		default:
			c.Close()
		}
	}
	if b.packetSocket != nil {
		b.packetSocket.close()
	}
}

// Run serves until ctx is canceled, and returns after all its goroutines have stopped.
func (b *Booter) Run(ctx context.Context) error {
	if err := b.loadState(); err != nil {
		b.Close()
		return err
	}
	b.checkpoint = credential.LoadCheckpoint(b.cfg.Dir)
	ctx, stop := context.WithCancelCause(api.WithCheckpoint(ctx, b.checkpoint.Get))
	defer stop(nil)
	var work sync.WaitGroup
	spawn := func(name string, run func(context.Context) error) {
		work.Go(func() {
			if err := run(ctx); err != nil && ctx.Err() == nil {
				stop(fmt.Errorf("%s: %w", name, err))
			}
		})
	}
	// Wait briefly for the change feed, so that changes made while the booter was down
	// override the cache. The sockets are already bound and queue requests meanwhile.
	polled := make(chan struct{})
	spawn("change feed", func(ctx context.Context) error { return b.followFeed(ctx, sync.OnceFunc(func() { close(polled) })) })
	late := time.NewTimer(catchUpTimeout)
	select {
	case <-polled:
	case <-late.C:
		b.log.Warn("control plane is slow to respond; serving known machines from the cache")
	case <-ctx.Done():
	}
	late.Stop()
	spawn("cache", b.saveCacheLoop)
	spawn("staging", b.stage.run)
	spawn("loaders", b.loaders.run)
	spawn("sightings", b.sightings.run)
	spawn("traces", b.traces.run)
	spawn("status", b.reportStatus)
	if b.dhcp != nil {
		spawn("DHCP", func(ctx context.Context) error { return b.serveDHCP(ctx, b.dhcp, false) })
	}
	if b.pxe != nil {
		spawn("PXE boot server", func(ctx context.Context) error { return b.serveDHCP(ctx, b.pxe, true) })
	}
	if b.packetSocket != nil {
		spawn("other DHCP servers", b.watchOtherServers)
	}
	if b.tftp != nil {
		spawn("TFTP", b.serveTFTP)
	}
	if b.http != nil {
		spawn("HTTP", b.serveHTTP)
	}
	if b.amqp != nil {
		spawn("boot bus", func(ctx context.Context) error { return b.bus.Serve(ctx, b.amqp) })
		spawn("installs", b.install.Run)
	}
	metricsAddr := "off"
	if b.metrics != nil {
		metricsAddr = b.metrics.Addr().String()
		spawn("metrics", b.serveMetrics)
	}
	p := b.Ports()
	b.log.Info("serving", "booter", b.cfg.Name, "address", b.cfg.Address, "interface", cmp.Or(b.cfg.Interface, "any"),
		"proxy", b.cfg.Proxy, "dhcp", p.DHCP, "pxe", p.PXE, "tftp", p.TFTP, "http", p.HTTP, "bus", p.Bus, "metrics", metricsAddr)
	<-ctx.Done()
	b.Close()
	work.Wait()
	b.reportShutdown()
	b.log.Info("ended", "booter", b.cfg.Name, "counters", b.Counters())
	if err := context.Cause(ctx); err != nil && !errors.Is(err, context.Canceled) {
		return err
	}
	return nil
}

// decideFor makes the boot decision for a request of machine m, which is nil if it is
// unknown. Every protocol goes through it.
func (b *Booter) decideFor(q boot.Request, m *boot.Machine, pol *boot.Policy, now time.Time) (boot.Decision, *api.BootRecord) {
	env := b.env
	env.Now = now
	if m == nil {
		return boot.Decide(q, nil, pol, env), nil
	}
	if m.State == api.Enrolling && b.install != nil && b.install.finishedMAC(m.MAC) {
		// The setup has finished, but the control plane has not recorded it yet.
		own := *m
		own.State = api.Enrolled
		if own.AssignedImage == nil {
			own.AssignedImage = pol.EnrollmentImage
		}
		m = &own
	}
	return boot.Decide(q, m, pol, env), &m.BootRecord
}

func firstAddress(name string) (netip.Addr, error) {
	if name == "" {
		return netip.Addr{}, errors.New("booter configuration needs an address or an interface")
	}
	i, err := net.InterfaceByName(name)
	if err != nil {
		return netip.Addr{}, fmt.Errorf("interface %s: %w", name, err)
	}
	as, err := i.Addrs()
	if err != nil {
		return netip.Addr{}, fmt.Errorf("interface %s: %w", name, err)
	}
	for _, a := range as {
		if p, err := netip.ParsePrefix(a.String()); err == nil && p.Addr().Is4() {
			return p.Addr(), nil
		}
	}
	return netip.Addr{}, fmt.Errorf("interface %s has no IPv4 address; assign one or specify the booter's address", name)
}
