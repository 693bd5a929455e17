package booter

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/sys/ctxtime"
)

const (
	networkRetryInterval = 5 * time.Second        // how often failed binds are retried and the interfaces are read again
	networkSettleTime    = 100 * time.Millisecond // minimum time between two readings of the interfaces
	// refusalTTL is how long a network is reported as unreachable after the booter has refused one of
	// its machines for lack of an address that the machine could reach.
	refusalTTL         = 10 * time.Minute
	maxNetworkProblems = 16
)

// A service is a protocol that the booter listens for, named as in error messages.
type service string

const (
	serviceDHCP service = "DHCP"
	servicePXE  service = "PXE boot server requests"
	serviceTFTP service = "TFTP"
	serviceHTTP service = "HTTP"
	serviceBus  service = "the boot bus"
)

// of returns the field of p that holds the port of service s.
func (p *Ports) of(s service) *int {
	switch s {
	case serviceDHCP:
		return &p.DHCP
	case servicePXE:
		return &p.PXE
	case serviceTFTP:
		return &p.TFTP
	case serviceHTTP:
		return &p.HTTP
	}
	return &p.Bus
}

// An endpoint identifies a listening socket. The kernel binds a socket to an interface's
// index, so an interface that is created again has new endpoints.
type endpoint struct {
	service service
	addr    netip.Addr
	index   int
}

// A socket is a listening socket, with the function that serves on it.
type socket struct {
	io.Closer
	port   int
	serve  func(context.Context) error
	cancel context.CancelFunc // nil until serve is started
}

func (s *socket) close() {
	if s.cancel != nil {
		s.cancel()
	}
	s.Close()
}

// endpoints returns the sockets that the booter needs to serve at the addresses in n. DHCP must receive
// broadcasts, so it listens on all addresses, except on loopback, where requests arrive through a
// relay. Services with a negative port are left out.
func (b *Booter) endpoints(n *hostNetwork) (all []endpoint) {
	if b.cfg.Interface != "" && n.index == 0 {
		return nil // the configured interface does not exist
	}
	dhcpAddr := netip.IPv4Unspecified()
	if b.cfg.Address.IsLoopback() {
		dhcpAddr = b.cfg.Address
	}
	all = []endpoint{{serviceDHCP, dhcpAddr, n.index}, {servicePXE, dhcpAddr, n.index}}
	for _, a := range n.addresses {
		all = append(all, endpoint{serviceTFTP, a.addr, n.index}, endpoint{serviceHTTP, a.addr, n.index}, endpoint{serviceBus, a.addr, n.index})
	}
	return slices.DeleteFunc(all, func(e endpoint) bool { return *b.ports.of(e.service) < 0 })
}

// bind opens the socket of an endpoint.
func (b *Booter) bind(e endpoint) (*socket, error) {
	at := netip.AddrPortFrom(e.addr, uint16(*b.ports.of(e.service)))
	if e.service == serviceHTTP || e.service == serviceBus {
		l, err := listenTCP(at, e.index)
		if err != nil {
			return nil, err
		}
		into := b.httpConns
		if e.service == serviceBus {
			into = b.busConns
		}
		return &socket{Closer: l, port: l.Addr().(*net.TCPAddr).Port, serve: func(ctx context.Context) error { return into.acceptFrom(ctx, l) }}, nil
	}
	c, err := listenUDP(at, e.index)
	if err != nil {
		return nil, err
	}
	return &socket{Closer: c, port: c.LocalAddr().(*net.UDPAddr).Port, serve: func(ctx context.Context) error {
		if e.service == serviceTFTP {
			return b.serveTFTP(ctx, c)
		}
		return b.serveDHCP(ctx, c, e.service == servicePXE)
	}}, nil
}

// syncSockets opens and closes sockets to match the host's interfaces (links) and the networks on which
// machines boot. It returns the resulting hostNetwork and the first error of a bind. The hostNetwork
// is valid even after an error, and lists every failed bind as a problem.
func (b *Booter) syncSockets(links []link, networks []api.AdminNetwork) (*hostNetwork, error) {
	// Give both recorders of requests the current name of each interface index.
	b.sightings.links.set(links)
	b.traces.links.set(links)
	n := planNetwork(&b.cfg, links, networks)
	wanted := b.endpoints(n)
	for e, s := range b.sockets {
		if !slices.Contains(wanted, e) {
			s.close()
			delete(b.sockets, e)
		}
	}
	var failed error
	for _, e := range wanted {
		err := b.ensureSocket(e)
		if err == nil {
			continue
		}
		failed = cmp.Or(failed, err)
		n.problems = slices.Insert(n.problems, 0, problem{causeBind, err.Error()})
		n.offline = n.offline || e.service == serviceDHCP || e.service == servicePXE
		// Stop directing machines to this address, because they would fail to reach the service there.
		n.addresses = slices.DeleteFunc(n.addresses, func(a localAddress) bool { return a.addr == e.addr })
	}
	if b.packetSocket != nil && (b.cfg.Interface == "" || n.index != 0) {
		if err := b.packetSocket.bind(n.index); err != nil {
			b.log.Debug("cannot watch for other DHCP servers; retrying", "error", err)
		}
	}
	n.finish(b.network.Load().main)
	return n, failed
}

// ensureSocket opens an endpoint's socket unless it is open.
func (b *Booter) ensureSocket(e endpoint) (err error) {
	if b.sockets[e] != nil {
		return nil
	}
	var s *socket
	b.cfg.Privileged(func() { s, err = b.bind(e) })
	switch {
	case err == nil:
		b.sockets[e] = s
		if port := b.ports.of(e.service); *port == 0 {
			// The kernel chose the port, and later sockets must use the same one. This happens only in Listen.
			*port = s.port
		}
	case e.service == servicePXE && !b.cfg.Proxy:
		// Firmware rarely needs the PXE port when the booter is also the DHCP server.
		b.warnPXE.Do(func() {
			b.log.Warn("cannot listen on the PXE boot server port; firmware that requires it will not boot", "error", err)
		})
	default:
		return fmt.Errorf("listening for %s: %w%s", e.service, err, bindAdvice(err))
	}
	return nil
}

// followNetwork serves on the sockets, and replaces them as interfaces, addresses and
// admin networks change, until ctx is canceled. spawn starts a background task. The function
// ready is called after each update of the sockets and before returning, so it must tolerate repeated
// calls.
func (b *Booter) followNetwork(ctx context.Context, spawn func(string, func(context.Context) error), ready func()) {
	defer b.closeSockets()
	changed := make(chan struct{}, 1)
	retry := time.NewTicker(networkRetryInterval)
	defer retry.Stop()
	if b.cfg.Address.IsLoopback() && b.cfg.Interface == "" {
		retry.Stop() // a booter on loopback depends on no interface, so there is nothing to watch
	} else {
		spawn("interfaces", func(ctx context.Context) error {
			if err := watchLinks(ctx, func() { trySignal(changed) }); err != nil {
				b.log.Warn("cannot subscribe to interface changes; polling instead", "interval", networkRetryInterval, "error", err)
			}
			return nil
		})
	}
	for ctx.Err() == nil {
		policy := b.dir.currentPolicy()
		if links, err := b.cfg.readLinks(); err != nil {
			b.log.Warn("cannot list the network interfaces; retrying", "error", err)
		} else {
			n, _ := b.syncSockets(links, policy.Networks) // failed binds are also in n.problems
			b.publishNetwork(n, policy.Networks)
		}
		for e, s := range b.sockets {
			if s.cancel != nil {
				continue // the socket is already being served
			}
			var socketCtx context.Context
			socketCtx, s.cancel = context.WithCancel(ctx)
			spawn(string(e.service), func(context.Context) error { return s.serve(socketCtx) })
		}
		ready()
		ctxtime.Sleep(ctx, networkSettleTime)
		b.awaitNetworkChange(ctx, policy, changed, retry.C)
	}
	ready()
}

// awaitNetworkChange returns when the boot policy is no longer the given one, when the
// channel changed or retry delivers, or when ctx ends.
func (b *Booter) awaitNetworkChange(ctx context.Context, policy *boot.Policy, changed <-chan struct{}, retry <-chan time.Time) {
	for {
		directoryChanged := b.dir.Changed()
		if b.dir.currentPolicy() != policy {
			return
		}
		select {
		case <-directoryChanged:
			continue
		case <-changed:
		case <-retry:
		case <-ctx.Done():
		}
		return
	}
}

// publishNetwork makes n the booter's current hostNetwork. If the addresses or problems have changed,
// it logs them and signals that the booter's status has changed.
func (b *Booter) publishNetwork(n *hostNetwork, networks []api.AdminNetwork) {
	old := b.network.Swap(n)
	moved := n.index != old.index || !slices.Equal(n.addresses, old.addresses)
	if moved || !reflect.DeepEqual(networks, b.refusals.networks) {
		b.refusals.reset(networks)
		trySignal(b.statusChanged)
	}
	for _, p := range n.problems {
		if !slices.Contains(b.loggedProblems, p) {
			b.log.Warn("cannot serve", "cause", p.cause, "why", p.text)
		}
	}
	if !moved && slices.Equal(n.problems, b.loggedProblems) {
		return
	}
	b.loggedProblems = n.problems
	if !n.offline {
		main, others := n.reported()
		b.log.Info("network changed; serving", "interface", cmp.Or(b.cfg.Interface, "any"), "addresses", append([]string{main}, others...))
	}
	trySignal(b.statusChanged)
}

func (b *Booter) closeSockets() {
	for _, s := range b.sockets {
		s.close()
	}
}

// refusals records the networks whose machines the booter has refused because it has no address that
// they could reach.
type refusals struct {
	networks []api.AdminNetwork // the admin networks at the last reset; used only by followNetwork

	mu   sync.Mutex
	last map[netip.Prefix]time.Time // the time of each network's latest refusal
}

// reset forgets all refusals, after a change of the booter's addresses or of the admin networks.
func (r *refusals) reset(networks []api.AdminNetwork) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.networks, r.last = networks, nil
}

// record notes that a machine of the network was refused, and reports whether that added the
// network to the list. The list holds at most maxNetworkProblems networks.
func (r *refusals) record(network netip.Prefix, now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, listed := r.last[network]
	if !listed && len(r.last) >= maxNetworkProblems {
		return false
	}
	if r.last == nil {
		r.last = map[netip.Prefix]time.Time{}
	}
	r.last[network] = now
	return !listed
}

// networkProblems returns the reasons why the booter cannot serve some or all machines: the problems in
// n, and one for each network from which a machine was recently refused.
func (b *Booter) networkProblems(n *hostNetwork) []problem {
	r, now := &b.refusals, b.now()
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.last, func(_ netip.Prefix, at time.Time) bool { return now.Sub(at) > refusalTTL })
	all := hostNetwork{problems: slices.Clone(n.problems)}
	for _, network := range slices.SortedFunc(maps.Keys(r.last), netip.Prefix.Compare) {
		all.addProblem(unreachableFrom(network))
	}
	return all.problems[:min(len(all.problems), maxNetworkProblems)]
}

// A mergedListener yields the connections of a changing set of listeners, so that a
// server keeps its connections and limits when an address comes or goes.
type mergedListener struct {
	accepted chan accepted
	closed   chan struct{}
	once     sync.Once
}

type accepted struct {
	conn net.Conn
	err  error
}

func newMergedListener() *mergedListener {
	return &mergedListener{accepted: make(chan accepted), closed: make(chan struct{})}
}

// acceptFrom passes on l's connections and errors until l is closed.
func (m *mergedListener) acceptFrom(ctx context.Context, l net.Listener) error {
	for {
		c, err := l.Accept()
		if errors.Is(err, net.ErrClosed) {
			return nil
		}
		select {
		case m.accepted <- accepted{c, err}:
		case <-ctx.Done():
			if c != nil {
				c.Close()
			}
			return nil
		}
	}
}

func (m *mergedListener) Accept() (net.Conn, error) {
	select {
	case a := <-m.accepted:
		return a.conn, a.err
	case <-m.closed:
		return nil, net.ErrClosed
	}
}

func (m *mergedListener) Close() error {
	m.once.Do(func() { close(m.closed) })
	return nil
}

func (m *mergedListener) Addr() net.Addr { return &net.TCPAddr{} }
