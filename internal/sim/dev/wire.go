package dev

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"path"
	"slices"
	"strings"
	"time"

	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/proto/tftp"
	"muster.internal/internal/sim"
	"muster.internal/internal/sys/ctxtime"
)

// A wire connects one simulated firmware to a real booter over loopback. It acts as a
// DHCP relay agent with its own source port (RFC 8357), because port 67 requires root.
// TFTP and HTTP go directly to the booter.
type wire struct {
	relay   netip.Addr     // giaddr, a loopback address
	dhcp    netip.AddrPort // the booter's DHCP address
	tftp    netip.AddrPort
	circuit string // circuit ID for option 82
	speed   float64
	http    *http.Client
	print   func(string)
	onReply func() // if set, called for each DHCP reply
}

// newWire returns a wire to the booter of an admin network that is laid out as in Config.Net.
func newWire(network netip.Prefix, dhcpPort, tftpPort int, circuit string, speed float64) *wire {
	server := BooterAddr(network)
	return &wire{
		relay: relayAddr(network), circuit: circuit, speed: speed, print: func(string) {},
		dhcp: netip.AddrPortFrom(server, uint16(dhcpPort)),
		tftp: netip.AddrPortFrom(server, uint16(tftpPort)),
		// Each wire has its own HTTP transport, because real machines do not share connections.
		http: &http.Client{Timeout: time.Minute, Transport: &http.Transport{}},
	}
}

const maxBootFile = 256 << 20

// DHCP implements sim.Wire.
func (w *wire) DHCP(ctx context.Context, message []byte, timeout time.Duration) ([]byte, error) {
	var p dhcp.Packet
	if err := p.Parse(message); err != nil {
		return nil, err
	}
	p.GIAddr = w.relay
	p.Hops++
	// Add option 82 with the circuit ID, and the suboption that asks for a reply to the source port.
	info := append([]byte{dhcp.RelayCircuitID, byte(len(w.circuit))}, w.circuit...)
	p.Set(dhcp.OptRelayInfo, append(info, dhcp.RelaySourcePort, 0))
	c, err := net.DialUDP("udp4", net.UDPAddrFromAddrPort(netip.AddrPortFrom(w.relay, 0)), net.UDPAddrFromAddrPort(w.dhcp))
	if err != nil {
		return nil, err
	}
	defer c.Close()
	stop := context.AfterFunc(ctx, func() { c.SetDeadline(time.Unix(1, 0)) }) // a past deadline interrupts the read
	defer stop()
	c.SetDeadline(time.Now().Add(w.scaleDelay(timeout)))
	if _, err := c.Write(p.Append(nil)); err != nil {
		return nil, w.mapError(ctx, err)
	}
	answer := make([]byte, dhcp.MaxSize)
	n, err := c.Read(answer)
	if err != nil {
		return nil, w.mapError(ctx, err)
	}
	if w.onReply != nil {
		w.onReply()
	}
	return w.stripRelayInfo(answer[:n])
}

// stripRelayInfo removes option 82 from a reply, as a relay does.
func (w *wire) stripRelayInfo(answer []byte) ([]byte, error) {
	var p dhcp.Packet
	if err := p.Parse(answer); err != nil {
		return nil, err
	}
	if p.GIAddr != w.relay {
		return nil, fmt.Errorf("reply for relay %s arrived at %s", p.GIAddr, w.relay)
	}
	info := p.Get(dhcp.OptRelayInfo)
	option := append([]byte{dhcp.OptRelayInfo, byte(len(info))}, info...)
	// Cut the option out of the raw bytes, because encoding the packet again would lose its padding.
	if i := bytes.LastIndex(answer, option); i >= 0 {
		answer = slices.Delete(answer, i, i+len(option))
	}
	return answer, nil
}

// mapError converts timeouts and refused connections to sim.ErrNoResponse.
func (w *wire) mapError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	var op *net.OpError
	if errors.As(err, &op) {
		return sim.ErrNoResponse
	}
	return err
}

// TFTP implements sim.Wire. It uses the booter's port instead of port 69.
func (w *wire) TFTP(ctx context.Context, _ netip.Addr, name string) ([]byte, error) {
	c, err := net.ListenUDP("udp4", net.UDPAddrFromAddrPort(netip.AddrPortFrom(w.relay, 0)))
	if err != nil {
		return nil, err
	}
	defer c.Close()
	stop := context.AfterFunc(ctx, func() { c.SetDeadline(time.Unix(1, 0)) }) // a past deadline interrupts the read
	defer stop()
	req := tftp.Request{Name: name, Mode: "octet", BlkSize: 1468, Window: 4, TSize: true}
	receiver := tftp.NewReceiver(req, maxBootFile)
	out := tftp.AppendRequest(nil, req) // the next packet to send, if any
	server := w.tftp                    // changes to the transfer's own port with the first reply
	buf := make([]byte, 64<<10)
	timeouts := 0
	for {
		if len(out) > 0 {
			if _, err := c.WriteToUDPAddrPort(out, server); err != nil {
				return nil, err
			}
		}
		if receiver.Done {
			return receiver.Data, nil
		}
		c.SetReadDeadline(time.Now().Add(tftp.DefaultTimeout))
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		n, from, err := c.ReadFromUDPAddrPort(buf)
		switch {
		case err != nil && ctx.Err() != nil:
			return nil, ctx.Err()
		case err != nil:
			timeouts++
			if timeouts > tftp.MaxTries {
				return nil, sim.ErrNoResponse
			}
			if server == w.tftp { // the request itself has had no reply
				out = tftp.AppendRequest(out[:0], req)
			} else {
				out = receiver.Timeout(out[:0])
			}
			continue
		case server == w.tftp:
			server = from
		case from != server:
			continue // the packet does not belong to this transfer
		}
		p, err := tftp.Parse(buf[:n])
		if err != nil {
			return nil, err
		}
		if out, err = receiver.Receive(out[:0], p); err != nil {
			return nil, err
		}
	}
}

// HTTP implements sim.Wire. Unlike iPXE, it verifies files that are named by their
// digest.
func (w *wire) HTTP(ctx context.Context, url string) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	resp, err := w.http.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(io.LimitReader(resp.Body, maxBootFile))
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", resp.Status, strings.TrimSpace(string(b[:min(len(b), 200)])))
	}
	if dir, name := path.Split(req.URL.Path); strings.HasSuffix(dir, "/file/") {
		if sum := sha256.Sum256(b); hex.EncodeToString(sum[:]) != name {
			return nil, fmt.Errorf("%s does not match the digest in its name", url)
		}
	}
	return b, nil
}

// Sleep implements sim.Wire.
func (w *wire) Sleep(ctx context.Context, d time.Duration) error {
	return ctxtime.Sleep(ctx, w.scaleDelay(d))
}

// Print implements sim.Wire.
func (w *wire) Print(line string) { w.print(line) }

// scaleDelay shortens a firmware delay by the speed factor.
func (w *wire) scaleDelay(d time.Duration) time.Duration {
	if w.speed > 1 {
		return time.Duration(float64(d) / w.speed)
	}
	return d
}
