//go:build linux

package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"muster.internal/bench/measure"
	"muster.internal/internal/sys/udp"
)

// benchDHCP compares the booter with other DHCP servers on relayed DISCOVER, OFFER, REQUEST, ACK
// exchanges. It then checks whether the booter's CPU time depends on the number of boot records.
func (b *bench) benchDHCP(ctx context.Context) ([]comparison, error) {
	booter, _, err := b.prepareBooter("muster", b.records, []byte("a loader"), []byte("an initrd"))
	if err != nil {
		return nil, err
	}
	peers, err := b.dhcpPeers()
	if err != nil {
		return nil, err
	}
	const window = 32
	ready := func(server) bool {
		l, err := b.newDHCPLoad(1)
		if err != nil {
			return false
		}
		defer l.conn.Close()
		_, failed, err := l.run(1, 1, 300*time.Millisecond)
		return err == nil && failed == 0
	}
	exchanges := func(machines, count int) workload {
		return func(t *serverRun, r *result) (done, failed int, took time.Duration, err error) {
			l, err := b.newDHCPLoad(machines)
			if err != nil {
				return 0, 0, 0, err
			}
			defer l.conn.Close()
			began := time.Now()
			done, failed, err = l.run(count, window, 2*time.Second)
			took = time.Since(began)
			return done, failed, took, err
		}
	}
	work := fmt.Sprintf("four-message exchange, relayed, %d reservations, %d concurrent", b.records, window)
	concurrent := newComparison("DHCP", work, "CPU us")
	if err := b.compare(ctx, concurrent, append([]server{booter}, peers...), ready, exchanges(b.records, 20_000), 1e6); err != nil {
		return nil, err
	}
	concurrent.addCPUGoal(0.3, "muster", "kea")
	concurrent.addCPUGoal(0.5, "muster", "coredhcp")
	concurrent.addRateGoal(3, "muster", "kea")

	sequential := newComparison("DHCP", "DISCOVER to OFFER, one machine at a time", "CPU us")
	single := func(t *serverRun, r *result) (done, failed int, took time.Duration, err error) {
		l, err := b.newDHCPLoad(b.records)
		if err != nil {
			return 0, 0, 0, err
		}
		defer l.conn.Close()
		began := time.Now()
		done, failed, err = l.run(1000, 1, 2*time.Second)
		took = time.Since(began)
		r.P50 = append(r.P50, measure.Median(l.offers))
		return done, failed, took, err
	}
	if err := b.compare(ctx, sequential, append([]server{booter}, peers...), ready, single, 1e6); err != nil {
		return nil, err
	}

	same, all, err := b.benchScaling(ctx, ready, exchanges)
	if err != nil {
		return []comparison{*concurrent, *sequential}, err
	}
	return []comparison{*concurrent, *sequential, *same, *all}, nil
}

// benchScaling checks whether the booter's CPU time per DHCP exchange depends on the number of boot
// records. First the same few machines send all requests, so that only the cost of looking up a
// record can vary. Then all machines take turns, which adds misses in the CPU's caches. It returns
// one comparison for each of these two cases.
func (b *bench) benchScaling(
	ctx context.Context, ready func(server) bool, exchanges func(machines, count int) workload,
) (same, all *comparison, err error) {
	const few, count = 10, 20_000
	var servers []server
	records := map[string]int{}
	for _, n := range []int{few, b.records, b.many} {
		s, _, err := b.prepareBooter(fmt.Sprintf("muster-%d", n), n, []byte("a loader"), []byte("an initrd"))
		if err != nil {
			return nil, nil, err
		}
		servers = append(servers, s)
		records[s.name] = n
	}
	same = newComparison(fmt.Sprintf("DHCP, %d machines", few), "increasing record count", "CPU us")
	if err := b.compare(ctx, same, servers, ready, exchanges(few, count), 1e6); err != nil {
		return nil, nil, err
	}
	same.addCPUGoal(1.2, servers[2].name, servers[0].name)
	all = newComparison("DHCP, all machines", "increasing record count", "CPU us")
	everyMachine := func(t *serverRun, r *result) (int, int, time.Duration, error) {
		return exchanges(records[t.server.name], count)(t, r)
	}
	if err := b.compare(ctx, all, servers[1:], ready, everyMachine, 1e6); err != nil {
		return nil, nil, err
	}
	all.addCPUGoal(1.2, servers[2].name, servers[1].name)
	return same, all, nil
}

// dhcpPeers configures the other DHCP servers with the same address reservations as the booter
// and, where supported, a boot file per architecture.
func (b *bench) dhcpPeers() ([]server, error) {
	dir := filepath.Join(b.dir, "dhcp-peers")
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return nil, err
	}
	type kv = map[string]any
	var reservations []kv
	var leases strings.Builder
	for n := range b.records {
		reservations = append(reservations, kv{"hw-address": macText(n), "ip-address": addressText(n)})
		fmt.Fprintf(&leases, "%s %s\n", macText(n), addressText(n))
	}
	kea, err := json.Marshal(kv{"Dhcp4": kv{
		"interfaces-config": kv{"interfaces": []string{"s0"}, "dhcp-socket-type": "udp"},
		// Not persisting leases is Kea's fastest mode and the closest to the booter's
		// behavior.
		"lease-database": kv{"type": "memfile", "persist": false},
		"valid-lifetime": 3600, "match-client-id": false,
		"reservations-global": false, "reservations-in-subnet": true, "reservations-out-of-pool": true,
		"host-reservation-identifiers": []string{"hw-address"},
		"multi-threading":              kv{"enable-multi-threading": false},
		"client-classes": []kv{
			{"name": "uefi", "test": "option[93].hex == 0x0007", "boot-file-name": "snponly.efi", "next-server": serverIP},
		},
		"subnet4": []kv{{"id": 1, "subnet": "10.0.0.0/8", "pools": []kv{}, "reservations": reservations,
			"option-data": []kv{{"name": "routers", "data": serverIP}, {"name": "domain-name-servers", "data": serverIP}}}},
		"loggers": []kv{{"name": "kea-dhcp4", "severity": "WARN", "output_options": []kv{{"output": "stdout"}}}},
	}})
	if err != nil {
		return nil, err
	}
	for name, text := range map[string]string{
		"kea.json":   string(kea),
		"leases.txt": leases.String(),
		"coredhcp.yml": "server4:\n  listen: \"%s0\"\n  plugins:\n    - lease_time: 3600s\n    - server_id: " + serverIP +
			"\n    - dns: " + serverIP + "\n    - router: " + serverIP +
			"\n    - netmask: 255.0.0.0\n    - file: " + filepath.Join(dir, "leases.txt") + "\n",
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			return nil, err
		}
	}
	return installedPeers([]server{
		{
			name: "kea",
			args: []string{"kea-dhcp4", "-c", filepath.Join(dir, "kea.json")},
			env:  []string{"KEA_PIDFILE_DIR=" + dir, "KEA_LOCKFILE_DIR=" + dir},
		},
		{name: "coredhcp", args: []string{b.coredhcp, "-c", filepath.Join(dir, "coredhcp.yml"), "-L", "error", "-N"}},
	}), nil
}

// A dhcpLoad acts as a relay for many machines on one socket. It uses batched I/O, like
// the booter, so that the load generator is not the bottleneck.
type dhcpLoad struct {
	conn     *net.UDPConn
	batch    *udp.Messages
	in, out  []udp.Datagram
	machines int
	next     int                  // modulo machines, the number of the next machine
	xid      uint32               // the latest transaction ID
	pending  map[uint32]*exchange // by transaction ID
	offers   []float64            // microseconds from DISCOVER to OFFER
}

// An exchange is one machine's DHCP exchange in progress.
type exchange struct {
	machine     int
	sentRequest bool
	began       time.Time
}

// These are the DHCP option codes and message types that the load generator uses (RFC 2132).
const (
	optionPad              = 0
	optionRequestedAddress = 50
	optionMessageType      = 53
	optionServerID         = 54
	optionEnd              = 255

	typeDiscover = 1
	typeOffer    = 2
	typeRequest  = 3
	typeAck      = 5
)

// dhcpHeaderSize is the length of the fixed fields and the magic cookie, after which the options begin.
const dhcpHeaderSize = 240

func (b *bench) newDHCPLoad(machines int) (*dhcpLoad, error) {
	l := &dhcpLoad{machines: machines, pending: map[uint32]*exchange{}}
	for range udp.BatchSize {
		l.in = append(l.in, udp.Datagram{Payload: make([]byte, 2048)})
	}
	return l, b.inLoadNamespace(func() (err error) {
		local := &net.UDPAddr{IP: net.ParseIP(loadIP), Port: 67}
		remote := &net.UDPAddr{IP: net.ParseIP(serverIP), Port: 67}
		if l.conn, err = net.DialUDP("udp4", local, remote); err != nil {
			return err
		}
		l.batch, err = udp.NewMessages(l.conn)
		return err
	})
}

// run performs the given count of DHCP exchanges. The argument window limits how many are in
// progress at once. If no reply arrives within the timeout, all exchanges in progress count as failed.
func (l *dhcpLoad) run(count, window int, timeout time.Duration) (done, failed int, err error) {
	for done+failed < count {
		for len(l.pending) < min(window, count-done-failed) {
			l.beginExchange()
		}
		if _, err := l.batch.Write(l.out); err != nil {
			return done, failed, err
		}
		l.out = l.out[:0]
		l.conn.SetReadDeadline(time.Now().Add(timeout))
		n, err := l.batch.Read(l.in)
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded): // all pending exchanges timed out
			failed += len(l.pending)
			clear(l.pending)
		case err != nil && done == 0 && timeout < time.Second:
			// Only the readiness check uses so short a timeout. The server is not listening yet.
			return 0, count, nil
		case err != nil:
			return done, failed, err
		}
		for _, d := range l.in[:n] {
			over, err := l.handleReply(d.Payload)
			if err != nil {
				return done, failed, err
			}
			if over {
				done++
			}
		}
	}
	return done, failed, nil
}

// beginExchange starts an exchange for the next machine.
func (l *dhcpLoad) beginExchange() {
	l.xid++
	a := &exchange{machine: l.next % l.machines, began: time.Now()}
	l.next += 7919 // a prime stride, so consecutive requests use distant records
	l.pending[l.xid] = a
	l.queueMessage(l.xid, a, nil)
}

// queueMessage queues a DISCOVER if the argument server is nil. Otherwise it queues a REQUEST, and
// server is the server identifier from the OFFER.
func (l *dhcpLoad) queueMessage(xid uint32, a *exchange, server []byte) {
	n := len(l.out)
	l.out = slices.Grow(l.out, 1)[:n+1] // reuse the slot's buffer
	l.out[n].Payload = appendMessage(l.out[n].Payload[:0], xid, a, server)
}

// handleReply processes one reply and reports whether it completes an exchange.
func (l *dhcpLoad) handleReply(in []byte) (over bool, err error) {
	if len(in) < dhcpHeaderSize {
		return false, nil
	}
	id := binary.BigEndian.Uint32(in[4:])
	a := l.pending[id]
	if a == nil {
		return false, nil
	}
	assigned := in[16:20] // the field yiaddr
	if [4]byte(assigned) != machineAddr(a.machine) {
		return false, fmt.Errorf("%s was given %v", macText(a.machine), net.IP(assigned))
	}
	kind := findOption(in, optionMessageType)
	if len(kind) != 1 {
		return false, nil
	}
	switch {
	case kind[0] == typeOffer && !a.sentRequest:
		l.offers = append(l.offers, float64(time.Since(a.began).Nanoseconds())/1e3)
		a.sentRequest = true
		l.queueMessage(id, a, findOption(in, optionServerID))
	case kind[0] == typeAck && a.sentRequest:
		delete(l.pending, id)
		return true, nil
	}
	return false, nil
}

// appendMessage appends a relayed message from x64 UEFI firmware: a DISCOVER, or a
// REQUEST if the argument server holds the server identifier from an OFFER.
func appendMessage(p []byte, xid uint32, a *exchange, server []byte) []byte {
	p = append(p, make([]byte, dhcpHeaderSize)...)
	p[0], p[1], p[2], p[3] = 1, 1, 6, 1 // BOOTREQUEST, Ethernet, a MAC of 6 bytes, one hop
	binary.BigEndian.PutUint32(p[4:], xid)
	copy(p[24:], net.ParseIP(loadIP).To4()) // giaddr, the relay's address
	mac := machineMAC(a.machine)
	copy(p[28:], mac[:])                          // chaddr
	copy(p[236:], []byte{0x63, 0x82, 0x53, 0x63}) // the magic cookie

	// Each option is a code, a length and a value.
	kind := byte(typeDiscover)
	if server != nil {
		kind = typeRequest
	}
	p = append(p, optionMessageType, 1, kind)
	p = append(p, 57, 2, 0x05, 0xc0) // maximum message size: 1472
	if server != nil {
		address := machineAddr(a.machine)
		p = append(append(p, optionServerID, 4), server...)
		p = append(append(p, optionRequestedAddress, 4), address[:]...)
	}
	p = append(p, 55, 9, 1, 3, 6, 43, 54, 60, 66, 67, 97) // parameter request list
	p = append(p, 97, 17, 0)                              // machine identifier: a UUID of ten zeros and the MAC
	p = append(p, make([]byte, 10)...)
	p = append(p, mac[:]...)
	p = append(p, 94, 3, 1, 3, 0) // network interface: UNDI 3.0
	p = append(p, 93, 2, 0, 7)    // architecture: x64 UEFI
	class := "PXEClient:Arch:00007:UNDI:003000"
	p = append(append(p, 60, byte(len(class))), class...) // vendor class
	return append(p, optionEnd)
}

// findOption returns the value of a DHCP option in p, or nil if it is absent.
func findOption(p []byte, code byte) []byte {
	for p = p[dhcpHeaderSize:]; len(p) > 1 && p[0] != optionEnd; {
		if p[0] == optionPad {
			p = p[1:]
			continue
		}
		n := int(p[1])
		if len(p) < 2+n {
			return nil
		}
		if p[0] == code {
			return p[2 : 2+n]
		}
		p = p[2+n:]
	}
	return nil
}
