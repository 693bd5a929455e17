package bmc

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	ipmibmc "github.com/bougou/go-ipmi/pkg/bmc"
	"github.com/bougou/go-ipmi/pkg/hal/mock"
	"github.com/bougou/go-ipmi/pkg/server"
	"github.com/bougou/go-ipmi/pkg/transport/udp"
	"github.com/bougou/go-ipmi/pkg/types"
	"github.com/google/uuid"

	"muster.internal/api"
	"muster.internal/internal/sim/ipmisim"
	"muster.internal/internal/sim/redfish"
	"muster.internal/internal/testbed"
)

func startIPMISim(t *testing.T) (*ipmisim.BMC, *redfish.Switch, Endpoint) {
	t.Parallel()
	power := &redfish.Switch{}
	sim := ipmisim.Start(t, ipmisim.Config{UUID: machine.UUID, Serial: machine.Serial, Username: "admin", Password: password, Machine: power})
	return sim, power, Endpoint{Protocol: api.BMCIPMI, Address: sim.Address, Username: "admin", Password: password,
		AllowCipherSuite3: true, speedup: 50}
}

func TestIPMIActions(t *testing.T) {
	sim, power, e := startIPMISim(t)
	c, ctx := connect(t, e), t.Context()
	if got := c.Info(); got != (Info{machine, "muster", "simulated server", Dialect{CipherSuite: 3}}) {
		t.Errorf("Info: %+v", got)
	}
	for _, want := range []api.PowerState{api.PowerOn, api.PowerOff, api.PowerOn} {
		check(t, c.SetPower(ctx, want))
		if got, err := c.Power(ctx); got != want || err != nil || power.PoweredOn() != (want == api.PowerOn) {
			t.Fatalf("after power %s: %s, %v", want, got, err)
		}
	}
	check(t, cycle(ctx, c))
	for _, want := range []struct {
		device api.BootDevice
		name   string
		light  bool
	}{{api.BootDeviceDisk, "default", true}, {api.BootDeviceSetup, "bios", false}, {api.BootDeviceNetwork, "pxe", true}} {
		check(t, c.SetNextBoot(ctx, want.device))
		check(t, c.SetIdentify(ctx, want.light))
		if name, light := sim.State(); name != want.name || light != want.light {
			t.Errorf("got %s and %v, want %v", name, light, want)
		}
	}
	sim.IgnoreActions(2)
	check(t, cycle(ctx, c))
	sim.IgnoreActions(1 << 30)
	wantNoEffect(t, func(ctx context.Context) error { return cycle(ctx, c) })
	wantNoEffect(t, func(ctx context.Context) error { return c.SetNextBoot(ctx, api.BootDeviceDisk) })
	check(t, c.Close())
}

func TestIPMIRefusals(t *testing.T) {
	_, _, e := startIPMISim(t)
	strict, wrongPassword, wrongUser := e, e, e
	strict.AllowCipherSuite3, strict.CipherSuite = false, 3
	wrongPassword.Password, wrongUser.Username = "wrong", "nobody"
	for want, e := range map[error]Endpoint{ErrUnsupported: strict, ErrCredentials: wrongUser} {
		_, err := Connect(t.Context(), e, machine)
		wantError(t, err, want)
	}
	// ipmi_sim has 63 sessions, so a leak would end these with another error.
	wrongPassword.CipherSuite, e.CipherSuite = 3, 3
	for range 70 {
		_, err := Connect(t.Context(), wrongPassword, machine)
		wantError(t, err, ErrCredentials)
		_, err = Connect(t.Context(), e, Identity{otherUUID, machine.Serial})
		wantError(t, err, ErrWrongMachine)
		check(t, connect(t, e).Close())
	}
}

func TestIPMIConsole(t *testing.T) {
	_, _, e := startIPMISim(t)
	for range 2 {
		c := connect(t, e)
		console, err := c.Console(t.Context())
		check(t, err)
		_, err = connect(t, e).Console(t.Context())
		wantError(t, err, ErrConsoleInUse)
		// The escape sequences of ipmitool and of telnet are ordinary data.
		keys := strings.Repeat("root\r~.\xff\x00\x1b[A", 4)
		go io.WriteString(console, keys)
		got := make([]byte, len(keys))
		_, err = io.ReadFull(console, got)
		check(t, err)
		if want := strings.ReplaceAll(keys, "root", "ROOT"); string(got) != want {
			t.Errorf("got %q, want %q", got, want)
		}
		check(t, c.Close())
	}
}

func TestIPMIIdleConsole(t *testing.T) {
	testbed.Part(t, "servers")
	_, _, e := startIPMISim(t)
	console, err := connect(t, e).Console(t.Context())
	check(t, err)
	defer time.AfterFunc(65*time.Second, func() { io.WriteString(console, "a") }).Stop()
	_, err = io.ReadFull(console, make([]byte, 1))
	check(t, err)
}

func TestIPMIConsoleWithSlowReader(t *testing.T) {
	testbed.Part(t, "servers")
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	defer l.Close()
	sim := ipmisim.Start(t, ipmisim.Config{UUID: machine.UUID, Serial: machine.Serial, Username: "admin", Password: password, Machine: &redfish.Switch{}, SerialPort: l.Addr().String()})
	console, err := connect(t, Endpoint{
		Protocol: api.BMCIPMI, Address: sim.Address, Username: "admin", Password: password, AllowCipherSuite3: true,
	}).Console(t.Context())
	check(t, err)
	port, err := l.Accept()
	check(t, err)
	defer port.Close()
	got := make([]byte, 4)
	io.WriteString(port, "ab")
	_, err = io.ReadFull(console, got[:1]) // the packet stays unacknowledged
	check(t, err)
	io.WriteString(port, "c")
	time.Sleep(1500 * time.Millisecond) // ipmi_sim repeats it after a second, with the new byte
	_, err = io.ReadFull(console, got[1:3])
	check(t, err)
	io.WriteString(port, "d")
	if _, err = io.ReadFull(console, got[3:]); err != nil || string(got) != "abcd" {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestIPMIShutdown(t *testing.T) {
	_, power, e := startIPMISim(t)
	check(t, power.PowerOn(""))
	check(t, connect(t, e).Shutdown(t.Context()))
	if power.PoweredOn() {
		t.Error("the machine is on")
	}
}

func TestRedfishConsoleUsesIPMI(t *testing.T) {
	server, power := newServer(redfish.Traits{})
	sim := ipmisim.Start(t, ipmisim.Config{UUID: machine.UUID, Serial: machine.Serial, Username: "admin", Password: password, Machine: power})
	defer func(port string) { ipmiPort = port }(ipmiPort)
	_, ipmiPort, _ = net.SplitHostPort(sim.Address)
	e := listen(t, server)
	_, err := connect(t, e).Console(t.Context())
	wantError(t, err, ErrUnsupported) // cipher suite 3 is not allowed
	e.AllowCipherSuite3 = true
	for range 2 { // the second time shows that Close released the console
		c := connect(t, e)
		_, err = c.Console(t.Context())
		check(t, err)
		check(t, c.Close())
	}
}

func TestIPMIWithUnrelatedGUID(t *testing.T) {
	t.Parallel()
	sim := ipmisim.Start(t, ipmisim.Config{
		UUID: otherUUID, Serial: machine.Serial, Username: "admin", Password: password, Machine: &redfish.Switch{},
	})
	e := Endpoint{Protocol: api.BMCIPMI, Address: sim.Address, Username: "admin", Password: password, AllowCipherSuite3: true}
	e.AcceptedIdentity = offeredIdentities(t, errorOf(Connect(t.Context(), e, machine)))[0]
	if want := "ipmi/" + otherUUID + "/" + machine.Serial; e.AcceptedIdentity != want {
		t.Fatalf("the refusal offers %s, want %s", e.AcceptedIdentity, want)
	}
	c := connect(t, e)
	check(t, cycle(t.Context(), c))
	check(t, errorOf(c.Console(t.Context())))
	check(t, c.Close())

	// After Redfish has verified the machine, the GUID matters only if it must tell two systems apart.
	port := int(netip.MustParseAddrPort(sim.Address).Port())
	for _, c := range []struct {
		serial, accepted string
		secondNode       bool
		want             error
	}{
		{machine.Serial, "", false, nil},
		{"", "", false, ErrWrongMachine},
		{"", "1/" + machine.UUID, false, nil},
		{machine.Serial, "1/" + machine.UUID + "/" + machine.Serial, true, ErrWrongMachine},
	} {
		e := listen(t, redfish.New(redfish.Config{
			UUID: machine.UUID, Serial: c.serial, Username: "admin", Password: password, Machine: &redfish.Switch{},
			IPMIPort: port, Traits: redfish.Traits{SecondNode: c.secondNode},
		}))
		e.AllowCipherSuite3, e.AcceptedIdentity = true, c.accepted
		controller, err := Connect(t.Context(), e, Identity{UUID: machine.UUID})
		check(t, err)
		if _, err := controller.Console(t.Context()); !errors.Is(err, c.want) {
			t.Errorf("%+v: got %v", c, err)
		}
		check(t, controller.Close())
	}
}

// A BMC that has restarted ignores the packets of its old sessions.
func TestIPMIReplacesLostSession(t *testing.T) {
	_, power, e := startIPMISim(t)
	var last, lost atomic.Uint32
	e.RequestTimeout, e.CipherSuite, e.Logins, e.Confirmed = 500*time.Millisecond, 3, &memoryLogins{}, true
	e.speedup = 1 // a shortened silenceLimit would give up on a simulator that starts a second late
	e.Address = relay(t, e.Address, func(reply []byte) [][]byte {
		switch {
		case types.PayloadType(reply[payloadTypeIndex]) == types.PayloadTypeRmcpOpenSessionResponse:
			last.Add(1)
		case reply[payloadTypeIndex]&protectedPayload != 0 && last.Load() == lost.Load():
			return nil
		}
		return [][]byte{reply}
	})
	c := connect(t, e)
	lost.Store(last.Load())
	check(t, c.SetPower(t.Context(), api.PowerOn))
	if !power.PoweredOn() || last.Load() == lost.Load() {
		t.Errorf("the machine is on: %v, in session %d", power.PoweredOn(), last.Load())
	}
}

func TestIPMIWaitsForFreeSession(t *testing.T) {
	_, _, e := startIPMISim(t)
	var refusals atomic.Int32
	e.CipherSuite = 3
	e.Address = relay(t, e.Address, func(reply []byte) [][]byte {
		if types.PayloadType(reply[payloadTypeIndex]) == types.PayloadTypeRmcpOpenSessionResponse && refusals.Add(1) <= 3 {
			reply[payloadIndex+1] = byte(types.RmcpStatusCodeNoResToCreateSess)
		}
		return [][]byte{reply}
	})
	connect(t, e)
}

func TestIPMIPrivilegeLimitIsNotBlamedOnPassword(t *testing.T) {
	_, _, e := startIPMISim(t)
	e.CipherSuite = 3
	e.Address = relay(t, e.Address, func(reply []byte) [][]byte {
		if types.PayloadType(reply[payloadTypeIndex]) == types.PayloadTypeRAKPMessage2 {
			reply[payloadIndex+1] = byte(types.RmcpStatusCodeUnauthorizedRoleOfPriLevel)
		}
		return [][]byte{reply}
	})
	_, err := Connect(t.Context(), e, machine)
	if got := fmt.Sprint(err); !strings.Contains(got, "needs the Administrator privilege") || strings.Contains(got, "password") {
		t.Errorf("got %s", got)
	}
}

func TestIPMIWrongPasswordIsTriedTwice(t *testing.T) {
	_, _, e := startIPMISim(t)
	logins := &memoryLogins{}
	e.Password, e.CipherSuite, e.Logins, e.Confirmed = "wrong", 3, logins, true
	for range 3 {
		wantError(t, errorOf(Connect(t.Context(), e, machine)), ErrCredentials)
	}
	if logins.refusals != 2 {
		t.Errorf("%d logins were refused", logins.refusals)
	}
}

// relay forwards the datagrams of one client to a BMC, and answers with what tamper makes
// of each reply.
func relay(t *testing.T, address string, tamper func(reply []byte) [][]byte) string {
	front, err := net.ListenPacket("udp", "127.0.0.1:0")
	check(t, err)
	back, err := net.Dial("udp", address)
	check(t, err)
	t.Cleanup(func() { front.Close(); back.Close() })
	go func() {
		for buf := make([]byte, 1500); ; {
			n, client, err := front.ReadFrom(buf)
			if err != nil {
				return
			}
			back.Write(buf[:n])
			if n, err = back.Read(buf); err != nil {
				return
			}
			for _, packet := range tamper(bytes.Clone(buf[:n])) {
				front.WriteTo(packet, client)
			}
		}
	}()
	return front.LocalAddr().String()
}

func TestIPMIIgnoresForgedPackets(t *testing.T) {
	_, power, e := startIPMISim(t)
	power.PowerOn("")
	var attack atomic.Bool
	e.Address = relay(t, e.Address, func(reply []byte) (packets [][]byte) {
		if !attack.Load() {
			return [][]byte{reply}
		}
		// The power bit is in the eighth byte of the message, which the IV covers.
		flipped := bytes.Clone(reply)
		flipped[payloadIndex+7] ^= 1
		short := append(bytes.Clone(reply[:lengthIndex]), 1, 0, 0, 0, 0, 7)
		for sequence := range byte(64) {
			off := []byte{0x81, 0x04, 0x7b, 0x20, sequence << 2, 0x01, 0, 0, 0, 0, -(0x21 + sequence<<2)}
			packets = append(packets, append([]byte{6, 0, 0xff, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, byte(len(off))}, off...))
		}
		return append(packets, flipped, short, reply)
	})
	c := connect(t, e)
	attack.Store(true)
	if got, err := c.Power(t.Context()); got != api.PowerOn {
		t.Errorf("got %s, %v", got, err)
	}
}

func TestIPMIRefusesDowngrade(t *testing.T) {
	_, _, e := startIPMISim(t)
	e.Address = relay(t, e.Address, func(reply []byte) [][]byte {
		if types.PayloadType(reply[payloadTypeIndex]) == types.PayloadTypeRmcpOpenSessionResponse && len(reply) >= payloadIndex+36 {
			reply[payloadIndex+32] = byte(types.CryptAlg_None)
		}
		return [][]byte{reply}
	})
	_, err := Connect(t.Context(), e, machine)
	wantError(t, err, ErrUnsupported)
}

func TestIPMISilence(t *testing.T) {
	t.Parallel()
	silent, err := net.ListenPacket("udp", "127.0.0.1:0")
	check(t, err)
	defer silent.Close()
	_, err = Connect(t.Context(), Endpoint{Protocol: api.BMCIPMI, Address: silent.LocalAddr().String(), RequestTimeout: 50 * time.Millisecond}, machine)
	wantError(t, err, ErrUnreachable)
}

// ipmi_sim lacks suite 17, so this uses go-ipmi's own server.
func TestIPMICipherSuite17(t *testing.T) {
	t.Parallel()
	hal := mock.New()
	product := "\x01\x02\x00\xc0\xc0\xc0\xc0\xc7" + machine.Serial + "\xc1"
	check(t, hal.Storage().FRU().Write(t.Context(), 0, []byte("\x01\x00\x00\x00\x01\x00\x00\xfe"+product)))
	b := ipmibmc.New(ipmibmc.DeviceInfo{IPMIVersion: 0x20}, [16]byte{}, hal)
	user, err := b.Users.Add(2, "admin")
	check(t, err)
	user.SetPassword([]byte(password))
	user.Enabled = true
	user.ChannelAccess[1] = ipmibmc.UserChannelAccess{MaxPrivilege: ipmibmc.PrivilegeLevelAdministrator, Enabled: true}
	conn, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	check(t, err)
	ctx, stop := context.WithCancel(context.Background())
	t.Cleanup(func() { stop(); conn.Close() })
	go server.NewServer(b, udp.Wrap(conn)).Serve(ctx)

	e := Endpoint{Protocol: api.BMCIPMI, Address: conn.LocalAddr().String(), Username: "admin", Password: password, AllowCipherSuite3: true}
	for remembered, want := range map[int]int{0: 17, 3: 3} {
		e.CipherSuite = remembered
		c := connect(t, e)
		check(t, cycle(ctx, c))
		if got := c.Info().CipherSuite; got != want {
			t.Errorf("with suite %d remembered: got %d, want %d", remembered, got, want)
		}
	}
}

func TestGUIDOrders(t *testing.T) {
	for _, guid := range []string{"d7419e3bc4126f4a8e550cc47a000001", "3b9e41d712c44a6f8e550cc47a000001", "0100007ac40c558e6f4ac412d7419e3b"} {
		smbios, reversed := guidOrders(uuid.MustParse(guid))
		got, err := expectation{machine: machine}.checkIPMI(t.Context(),
			system{Identity: Identity{UUID: smbios}}, system{Identity: Identity{UUID: reversed}})
		if err != nil || !api.SameUUID(got.UUID, machine.UUID) {
			t.Errorf("%s: got %s, %v", guid, got, err)
		}
	}
}
