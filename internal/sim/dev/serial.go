package dev

import (
	"bytes"
	"context"
	"net"
	"slices"
	"sync"

	ipmibmc "github.com/bougou/go-ipmi/pkg/bmc"
	"github.com/bougou/go-ipmi/pkg/hal"
	"github.com/bougou/go-ipmi/pkg/hal/mock"
	"github.com/bougou/go-ipmi/pkg/server"
	"github.com/bougou/go-ipmi/pkg/transport/udp"
)

// maxIPMIPassword is the length of the longest password that IPMI allows.
const maxIPMIPassword = 20

// serveSerialConsole serves m's serial port by IPMI on a new loopback port, until m.closeBMC is called.
// Only Serial over LAN works on that port; the power is controlled by Redfish.
func (m *machine) serveSerialConsole(password string) (port int, err error) {
	hardware := mock.New()
	hardware.SetConsole(&m.serial)
	if err := hardware.Storage().FRU().Write(context.Background(), 0, productFRU(m.hw.Serial)); err != nil {
		return 0, err
	}
	b := ipmibmc.New(ipmibmc.DeviceInfo{IPMIVersion: 0x20}, [16]byte{}, hardware)
	user, err := b.Users.Add(2, BMCUser)
	if err != nil {
		return 0, err
	}
	user.SetPassword([]byte(password[:min(len(password), maxIPMIPassword)]))
	user.Enabled = true
	user.ChannelAccess[1] = ipmibmc.UserChannelAccess{MaxPrivilege: ipmibmc.PrivilegeLevelAdministrator, Enabled: true}
	conn, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	var serving sync.WaitGroup
	serving.Go(func() { server.NewServer(b, udp.Wrap(conn)).Serve(ctx) })
	m.stopIPMI = func() {
		cancel()
		conn.Close()
		serving.Wait()
	}
	return conn.LocalAddr().(*net.UDPAddr).Port, nil
}

// productFRU returns an IPMI FRU inventory whose product area has only a serial number. muster uses that
// number to check which machine a BMC belongs to.
func productFRU(serial string) []byte {
	const (
		header      = "\x01\x00\x00\x00\x01\x00\x00\xfe" // the product area follows immediately
		emptyFields = "\xc0\xc0\xc0\xc0"                 // manufacturer, product name, part number and version
		textType    = 0xc0
		endOfFields = 0xc1
	)
	area := make([]byte, 80)
	areaHeader := []byte{1, byte(len(area) / 8), 0} // format version, length in units of 8 bytes, language
	serialField := append([]byte{textType | byte(len(serial))}, serial...)
	copy(area, slices.Concat(areaHeader, []byte(emptyFields), serialField, []byte{endOfFields}))
	return append([]byte(header), area...)
}

// A serialPort shows a simulated machine's progress while its console is open, and echoes keys.
type serialPort struct {
	mu     sync.Mutex
	open   bool
	last   string // the latest line
	output bytes.Buffer
}

func (p *serialPort) printLine(line string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.last = line
	if p.open {
		p.output.WriteString(line + "\r\n")
	}
}

func (p *serialPort) setOpen(open bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.open = open
	p.output.Reset()
}

func (p *serialPort) Open(context.Context) (hal.ConsoleConn, error) { p.setOpen(true); return p, nil }
func (p *serialPort) Close() error                                  { p.setOpen(false); return nil }
func (p *serialPort) SendBreak(context.Context) error               { return nil }

func (p *serialPort) ReadAvailable(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return copy(b, p.output.Next(len(b))), nil
}

func (p *serialPort) Write(keys []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, key := range keys {
		if key == '\r' || key == '\n' {
			p.output.WriteString("\r\nA simulated machine has no shell. Its last message was: " + p.last + "\r\n")
		} else {
			p.output.WriteByte(key)
		}
	}
	return len(keys), nil
}
