package ratelimit

import (
	"container/list"
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"math"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"muster.internal/api"
)

// A ConnLimiter bounds the memory and the file descriptors that the connections of all listeners hold.
//
// Every connection has an estimated cost in bytes and an owner. Until a request on it has
// been authenticated, the owner is its source address, and all such connections share a
// budget. Afterwards the owner is the caller, who has a budget of its own, so any number of
// nodes can share an address. A new connection is never refused: when a budget is exceeded,
// the limiter closes the least recently used connection of the owner that holds the most.
type ConnLimiter struct {
	proxies []netip.Prefix
	log     *slog.Logger
	// handshakes limits how many TLS handshakes compute at once. Without it, when a whole
	// fleet reconnects, the handshakes share the CPUs and all finish after their clients
	// have timed out. A slot is held from the ClientHello until the response is written.
	// Agents use HTTP/1.1, so a separate queue for HTTP/2 keeps other clients from waiting behind them.
	handshakes, http2Handshakes *Queue
	handshakeTimeout            time.Duration
	fileLimit                   func() int

	mu sync.Mutex
	// Connections that wait for their handshake have their own pool, so that a burst of
	// new connections cannot evict the ones that are about to authenticate.
	connecting, anonymous, authenticated connPool
	clock                                int64       // logical clock that advances with each use of a connection
	proxyWarned                          ArrivalTime // limits the warnings about PROXY headers
	nodes                                int         // see SetFleetSize
}

// Estimated memory of a connection and its requests, in bytes.
const (
	acceptedCost = 8 << 10  // a goroutine and a socket
	http1Cost    = 48 << 10 // also TLS state and buffers
	http2Cost    = 80 << 10 // also more goroutines and header tables
	requestCost  = 16 << 10
	headerCost   = 100 // per header, besides its text

	// ordinaryCost is enough for a connection that logs in, or that enrolls a large machine. An owner
	// whose connections cost more is the first to lose one when a pool is over its budget.
	ordinaryCost = 352 << 10

	// The costs per byte that arrives while no request is being handled. Such bytes are either buffered
	// or parsed as HTTP/1 headers, and many short headers take sixteen times their size in memory.
	bufferedByteCost = 2
	headerByteCost   = 16
	maxReceivedCost  = 1 << 20
)

// NewConnLimiter returns a limiter. Connections from the networks in proxies must begin
// with a PROXY protocol header.
func NewConnLimiter(proxies []netip.Prefix, log *slog.Logger) *ConnLimiter {
	slots := 2 * runtime.GOMAXPROCS(0) // per CPU, one running handshake and one that is ready to run
	return &ConnLimiter{
		proxies: proxies, log: log, handshakeTimeout: HandshakeQueueTimeout, fileLimit: fileLimit,
		handshakes: NewQueue(slots, slots), http2Handshakes: NewQueue(slots, slots),
		connecting:    connPool{budget: ConnectingBudget, perAbsentNode: ConnectingReserve, owners: map[string]*connOwner{}},
		anonymous:     connPool{budget: AnonymousBudget, perAbsentNode: AnonymousReserve, owners: map[string]*connOwner{}},
		authenticated: connPool{budget: math.MaxInt64, maxCount: math.MaxInt, owners: map[string]*connOwner{}},
	}
}

// SetFleetSize sets the number of nodes that may connect. The budgets for unauthenticated connections
// grow with each node that is not connected. Otherwise, when a whole fleet reconnects at once, its
// connections would evict each other. The increase is less than the memory that the node's connection
// will use anyway.
func (lim *ConnLimiter) SetFleetSize(nodes int) {
	lim.mu.Lock()
	defer lim.mu.Unlock()
	lim.nodes = nodes
}

// fileLimit returns the process's limit on open files.
func fileLimit() int {
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil {
		return math.MaxInt32
	}
	return int(min(limit.Cur, math.MaxInt32))
}

// A connPool holds the connections in one state: connecting, anonymous or authenticated.
// ConnLimiter.mu guards it.
type connPool struct {
	budget, cost    int64
	perAbsentNode   int64 // added to budget for each node that is not connected; see ConnLimiter.SetFleetSize
	maxCount, count int
	owners          map[string]*connOwner
	evicted         int64
}

// A connOwner holds the connections of one source address or one authenticated caller.
type connOwner struct {
	name        string
	pool        *connPool
	share, cost int64     // the owner's budget, and the cost of its connections, in bytes
	conns       list.List // of *conn, least recently used first
}

func (o *connOwner) oldest() *conn { return o.conns.Front().Value.(*conn) }

// heaviest returns the owner that must lose a connection when the pool is over its budget. That is the
// owner with the highest product of its cost and the idle time of its oldest connection. The idle time
// protects a new connection when an attacker uses many addresses. Owners whose cost exceeds ordinaryCost
// are chosen before all others.
func (p *connPool) heaviest(clock int64) (heaviest *connOwner) {
	const penalty = 1 << 40 // large enough to outweigh any idle time
	var most float64
	for _, o := range p.owners {
		idle := clock - o.oldest().used + 1
		weight := float64(o.cost) * float64(idle)
		if o.cost > ordinaryCost {
			weight *= penalty
		}
		if weight > most {
			heaviest, most = o, weight
		}
	}
	return heaviest
}

// A conn is a connection that a ConnLimiter tracks.
type conn struct {
	net.Conn
	limiter  *ConnLimiter
	proxy    *proxyHeader          // nil unless the peer is a load balancer
	slot     atomic.Pointer[Queue] // the handshake queue in which the connection holds a slot, or nil
	answered atomic.Bool           // something has been written
	http2    atomic.Bool
	requests atomic.Int32           // number of requests in progress
	peerLost atomic.Pointer[func()] // see WatchPeer

	// Guarded by limiter.mu.
	source          string
	owner           *connOwner // nil once closed
	element         *list.Element
	used            int64 // limiter.clock at the last use
	base            int64 // cost of the idle connection
	received        int64 // cost of the bytes that have arrived outside a request
	inRequests      int64 // cost of the requests in progress
	cost            int64 // the total that is currently counted in owner and pool
	cancelHandshake context.CancelFunc
}

// attach moves c to the owner with the given name in pool p, as its most recently used connection. If
// there is no such owner, it creates one with a budget of share bytes. The caller holds lim.mu, and must
// call recount for c afterwards.
func (lim *ConnLimiter) attach(c *conn, p *connPool, name string, share int64) {
	lim.detach(c)
	o := p.owners[name]
	if o == nil {
		o = &connOwner{name: name, pool: p, share: share}
		p.owners[name] = o
	}
	p.count++
	lim.clock++
	c.owner = o
	c.element = o.conns.PushBack(c)
	c.used = lim.clock
}

// detach removes c and its cost from its owner, if it has one. The caller holds lim.mu.
func (lim *ConnLimiter) detach(c *conn) {
	o := c.owner
	if o == nil {
		return
	}
	o.conns.Remove(c.element)
	o.cost -= c.cost
	o.pool.cost -= c.cost
	o.pool.count--
	if o.conns.Len() == 0 {
		delete(o.pool.owners, o.name)
	}
	c.owner, c.cost = nil, 0
}

// update calls the function change with the limiter's lock held, recomputes the cost of c, and closes
// connections until the budgets are met. It does nothing if c is closed.
func (c *conn) update(change func()) {
	for _, v := range c.findVictimsAfter(change) {
		v.Close()
	}
}

// findVictimsAfter is the part of update that holds the lock. It returns the connections to close.
func (c *conn) findVictimsAfter(change func()) []*conn {
	c.limiter.mu.Lock()
	defer c.limiter.mu.Unlock()
	if c.owner == nil {
		return nil
	}
	change()
	return c.limiter.recount(c)
}

// recount updates the cost of c. While its owner or its pool is then over budget, recount detaches
// connections. It returns those, for the caller to close.
func (lim *ConnLimiter) recount(c *conn) (victims []*conn) {
	o, p := c.owner, c.owner.pool
	delta := c.base + c.received + c.inRequests - c.cost
	if p != &lim.authenticated {
		// Count unauthenticated requests twice. No other budget covers the buffers of their bodies,
		// and those grow by doubling.
		delta += c.inRequests
	}
	c.cost += delta
	o.cost += delta
	p.cost += delta

	absentNodes := max(0, lim.nodes-len(lim.authenticated.owners))
	budget := p.budget + p.perAbsentNode*int64(absentNodes)
	for {
		var victim *conn
		switch {
		case o.cost > o.share:
			victim = o.oldest()
		case p.cost > budget || p.count > p.maxCount:
			victim = p.heaviest(lim.clock).oldest()
		default:
			return victims
		}
		lim.detach(victim)
		p.evicted++
		victims = append(victims, victim)
	}
}

// Wrap returns a listener whose connections the limiter tracks.
func (lim *ConnLimiter) Wrap(l net.Listener) net.Listener { return &listener{l, lim} }

type listener struct {
	net.Listener
	limiter *ConnLimiter
}

func (l *listener) Accept() (net.Conn, error) {
	raw, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	lim, peer := l.limiter, addressOf(raw.RemoteAddr())
	c := &conn{Conn: raw, limiter: lim, source: SourcePrefix(peer.String()), base: acceptedCost}
	if lim.isProxy(peer) {
		c.proxy = new(proxyHeader)
	}
	// Unauthenticated connections may use a fraction of the process's file descriptors, half of it in
	// each of their two pools. The limit is read every time, because prlimit can change it while
	// musterd runs.
	files := max(1, lim.fileLimit()/UnauthenticatedFileDivisor/2)
	lim.mu.Lock()
	lim.connecting.maxCount, lim.anonymous.maxCount = files, files
	lim.attach(c, &lim.connecting, c.source, math.MaxInt64)
	lim.mu.Unlock()
	c.update(func() {}) // count the connection's cost, and enforce the budgets
	return c, nil
}

func addressOf(a net.Addr) netip.Addr {
	tcp, _ := a.(*net.TCPAddr)
	return tcp.AddrPort().Addr().Unmap().WithZone("")
}

// AwaitHandshake waits for the connection's turn to compute its TLS handshake. Use it as
// tls.Config.GetConfigForClient, on a listener returned by Wrap.
func (lim *ConnLimiter) AwaitHandshake(hello *tls.ClientHelloInfo) (*tls.Config, error) {
	c := hello.Conn.(*conn)
	ctx, cancel := context.WithCancel(hello.Context())
	defer cancel()
	c.http2.Store(slices.Contains(hello.SupportedProtos, "h2")) // the server chooses HTTP/2 if it is offered
	open := false
	c.update(func() {
		open = true
		c.cancelHandshake = cancel
	})
	if !open {
		return nil, net.ErrClosed
	}
	queue := lim.handshakes
	if c.http2.Load() {
		queue = lim.http2Handshakes
	}
	if err := queue.Acquire(ctx, c.source, lim.handshakeTimeout); err != nil {
		return nil, fmt.Errorf("too many pending TLS handshakes: %w", err)
	}
	c.slot.Store(queue)
	// Leave the connecting pool now, not after the handshake. That pool evicts its oldest connections,
	// which are exactly the ones whose turn has come, so under overload no handshake would finish.
	c.update(func() {
		c.base = http1Cost
		c.received = 0
		c.cancelHandshake = nil
		lim.attach(c, &lim.anonymous, c.source, math.MaxInt64)
	})
	return nil, nil
}

func (c *conn) releaseSlot() {
	if queue := c.slot.Swap(nil); queue != nil {
		queue.Release(c.source)
	}
}

// LongestWait is Queue.LongestWait for the handshakes of agents.
func (lim *ConnLimiter) LongestWait() time.Duration { return lim.handshakes.LongestWait() }

// Read reads from the connection. Bytes that arrive while no request is being handled are added to the
// connection's estimated memory cost.
func (c *conn) Read(b []byte) (n int, err error) {
	if c.proxy != nil {
		n, err = c.readAfterHeader(b)
	} else {
		n, err = c.Conn.Read(b)
	}
	c.noticeLostPeer(err) // net/http always has a read pending, so this also covers idle connections
	if n > 0 && c.requests.Load() == 0 {
		perByte := int64(bufferedByteCost)
		if c.answered.Load() && !c.http2.Load() {
			perByte = headerByteCost
		}
		c.update(func() { c.received = min(c.received+perByte*int64(n), maxReceivedCost) })
	}
	return n, err
}

func (c *conn) Write(b []byte) (int, error) {
	if c.answered.CompareAndSwap(false, true) {
		// The first write is the server's part of the TLS handshake, so the costly computation is over.
		c.releaseSlot()
	}
	return c.Conn.Write(b)
}

func (c *conn) Close() error {
	c.limiter.mu.Lock()
	c.limiter.detach(c)
	cancel := c.cancelHandshake
	c.limiter.mu.Unlock()
	if cancel != nil {
		cancel()
	}
	c.releaseSlot()
	return c.Conn.Close()
}

// Identify moves the connection of a request from the budget of its source address to that of its
// authenticated caller. ctx is the request's context.
func Identify(ctx context.Context, caller api.Caller) {
	c, ok := ctx.Value(connKey{}).(*conn)
	if !ok {
		return
	}
	name, share := caller.KeyID, int64(OperatorShare)
	switch {
	case caller.Operator != "":
		name = "operator " + caller.Operator
	case caller.NodeID != "" || caller.Scope == api.ScopeAgent:
		share = NodeShare
	case caller.IsMachine():
		share = BooterShare
	}
	c.update(func() {
		// A connection that several callers use changes its owner only to a caller with a larger budget.
		if c.owner.pool != &c.limiter.authenticated || share > c.owner.share {
			c.limiter.attach(c, &c.limiter.authenticated, name, share)
		}
	})
}

// ConnStats describes the connections in one state.
type ConnStats struct {
	State   string // connecting, anonymous or authenticated
	Open    int
	Evicted int64 // since the limiter was created
}

// Stats returns the number of connections in each state.
func (lim *ConnLimiter) Stats() []ConnStats {
	lim.mu.Lock()
	defer lim.mu.Unlock()
	return []ConnStats{
		{"connecting", lim.connecting.count, lim.connecting.evicted},
		{"anonymous", lim.anonymous.count, lim.anonymous.evicted},
		{"authenticated", lim.authenticated.count, lim.authenticated.evicted},
	}
}
