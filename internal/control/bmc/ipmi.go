package bmc

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	ipmi "github.com/bougou/go-ipmi/pkg/client"
	"github.com/bougou/go-ipmi/pkg/command/chassis"
	"github.com/bougou/go-ipmi/pkg/command/transport"
	"github.com/bougou/go-ipmi/pkg/types"
	"github.com/google/uuid"

	"muster.internal/api"
	"muster.internal/internal/sys/ctxtime"
)

// IPMI runs over UDP, so a request is repeated until RequestTimeout has passed.
const ipmiRetryInterval = 2 * time.Second

const ipmiKeepalive = 10 * time.Second

// IPMI completion codes.
const (
	codePayloadActive = 0x80
	codeNodeBusy      = 0xc0
	codeInvalid       = 0xc1
	codeTimeout       = 0xc3
	codeWrongState    = 0xd5
)

// ipmiPort is a variable for tests.
var ipmiPort = "623"

var errCipherSuite = errors.New("the BMC refused the cipher suite")

type ipmiDriver struct {
	endpoint Endpoint
	expected Identity
	conn     *sessionConn
	client   *ipmi.Client
	found    Info
	sol      *solConsole
}

func connectIPMI(ctx context.Context, e Endpoint, expected Identity) (driver, error) {
	if len(e.Username) > 16 || len(e.Password) > 20 {
		return nil, fmt.Errorf("a user name above 16 bytes or a password above 20 is %w by IPMI; shorten it in the BMC, and confirm the BMC again", ErrUnsupported)
	}
	suites := []int{17}
	if e.AllowCipherSuite3 && e.CipherSuite == 3 {
		suites = []int{3, 17}
	} else if e.AllowCipherSuite3 {
		suites = []int{17, 3}
	}
	d := &ipmiDriver{endpoint: e, expected: expected}
	var err error
	for _, suite := range suites {
		if err = d.logIn(ctx, suite); !errors.Is(err, errCipherSuite) {
			break
		}
	}
	switch {
	case errors.Is(err, errCipherSuite) && !e.AllowCipherSuite3:
		return nil, fmt.Errorf("cipher suite 17 is %w by this BMC; update its firmware, use Redfish, or allow the weaker cipher suite 3", ErrUnsupported)
	case errors.Is(err, errCipherSuite):
		return nil, fmt.Errorf("cipher suites 17 and 3 are %w by this BMC; enable one of them, or use Redfish", ErrUnsupported)
	case err != nil:
		return nil, err
	}
	if _, err = d.client.SetSessionPrivilegeLevel(ctx, types.PrivilegeLevelAdministrator); err != nil {
		err = fmt.Errorf("the account needs the Administrator privilege: %w", ipmiError(err))
	} else {
		err = d.verify(ctx)
	}
	if err != nil {
		logOut(d)
		return nil, err
	}
	return d, nil
}

// logIn opens a session. It does not use go-ipmi's Connect, which hides the cause of a
// failure and cannot be told to refuse weaker algorithms than it asked for.
func (d *ipmiDriver) logIn(ctx context.Context, suite int) (err error) {
	e := d.endpoint
	host, port, err := splitAddress(e.Address, ipmiPort)
	if err != nil {
		return err
	}
	udp, err := (&net.Dialer{Timeout: e.RequestTimeout}).DialContext(ctx, "udp", net.JoinHostPort(host, port))
	if err != nil {
		return unreachable(err)
	}
	defer func() {
		if err != nil {
			udp.Close()
		}
	}()
	interval := min(ipmiRetryInterval, e.RequestTimeout)
	attempts := int(e.RequestTimeout / interval)
	if err := checkReachable(ctx, udp, interval, attempts); err != nil {
		return unreachable(err)
	}
	d.conn = newSessionConn(udp, types.CipherSuiteID(suite), e.Username, e.Password)
	if d.client, err = ipmi.NewClient(host, 0, e.Username, e.Password); err != nil {
		return err
	}
	d.client.WithUDPProxy(d.conn).WithTimeout(interval).WithRetry(min(attempts-1, 2)).
		WithCipherSuiteID(types.CipherSuiteID(suite)).WithMaxPrivilegeLevel(types.PrivilegeLevelAdministrator)
	// A BMC refuses a suite with one of several codes, by silence, or by naming another.
	opened, err := d.client.OpenSession(ctx)
	var status *types.RmcpStatusError
	switch {
	case ctx.Err() != nil:
		return unreachable(ctx.Err())
	case errors.As(err, &status) && status.StatusCode() == types.RmcpStatusCodeNoResToCreateSess:
		return errors.New("the BMC has no free session; wait a minute, or reset it")
	case err != nil || !d.conn.agreesWith(opened):
		return errCipherSuite
	}
	d.client.WithRetry(attempts - 1)
	if _, err = d.client.RAKPMessage1(ctx); err == nil {
		_, err = d.client.RAKPMessage3(ctx)
	}
	if errors.Is(err, ipmi.ErrRAKPAuthentication) || errors.As(err, &status) {
		d.conn.abortHandshake()
		return fmt.Errorf("%w; check them and that the account is an Administrator, and confirm the BMC again", ErrCredentials)
	}
	d.found.CipherSuite = suite
	return ipmiError(err)
}

// ipmiError classifies an error of go-ipmi.
func ipmiError(err error) error {
	code, answered := completionCode(err)
	switch {
	case err == nil:
		return nil
	case !answered:
		return unreachable(err)
	case code == codeNodeBusy || code == codeTimeout || code == codeWrongState:
		return fmt.Errorf("%w (completion code %#02x); try again", errBusy, code)
	case code == codeInvalid:
		return fmt.Errorf("the command is %w by this BMC", ErrUnsupported)
	case code == 0:
		return errors.New("the BMC's answer is malformed; update its firmware, or use Redfish")
	}
	return fmt.Errorf("the BMC answered with completion code %#02x; see its event log", code)
}

func completionCode(err error) (code uint8, answered bool) {
	var response *types.ResponseError
	if !errors.As(err, &response) {
		return 0, false
	}
	return uint8(response.CompletionCode()), true
}

// verify checks the system GUID and the product's serial number. A BMC may lack either,
// but one that fails to answer could be hiding a difference.
func (d *ipmiDriver) verify(ctx context.Context) error {
	isTransient := func(err error) bool {
		return errors.Is(err, ErrUnreachable) || errors.Is(err, errBusy) || errors.Is(err, context.Canceled)
	}
	found := Info{CipherSuite: d.found.CipherSuite}
	guid, err := d.client.GetSystemGUID(ctx)
	if err = ipmiError(err); isTransient(err) {
		return err
	} else if err == nil {
		found.UUID = formatGUID(guid.GUID, d.expected)
	}
	if err := d.readProduct(ctx, &found); isTransient(err) {
		return err
	}
	if !found.matches(d.expected) {
		return wrongMachine(d.expected, found.Identity)
	}
	d.found = found
	return nil
}

// formatGUID returns a system GUID as a UUID. Most BMCs use the byte order of SMBIOS; the
// IPMI specification reverses all 16 bytes.
func formatGUID(guid [16]byte, expected Identity) string {
	smbios := api.SwapUUID(uuid.UUID(guid).String())
	slices.Reverse(guid[:])
	if reversed := uuid.UUID(guid).String(); api.SameUUID(reversed, expected.usable().UUID) {
		return reversed
	}
	return smbios
}

// readProduct fills info from the product area of the BMC's FRU inventory.
func (d *ipmiDriver) readProduct(ctx context.Context, info *Info) error {
	header, err := d.readFRU(ctx, 0, 8)
	if err != nil || header[0] != 1 || header[4] == 0 {
		return err
	}
	offset := int(header[4]) * 8
	start, err := d.readFRU(ctx, offset, 2)
	if err != nil || start[1] == 0 {
		return err
	}
	area, err := d.readFRU(ctx, offset, int(start[1])*8)
	if err != nil {
		return err
	}
	// After three bytes come the manufacturer, name, part number, version and serial
	// number. Each starts with its encoding in two bits and its length in six.
	var fields [5]string
	for i, rest := 0, area[3:]; i < len(fields) && len(rest) > 0 && rest[0] != 0xc1; i++ {
		end := 1 + int(rest[0]&0x3f)
		if end > len(rest) {
			break
		}
		if isText := rest[0]>>6 == 3; isText {
			fields[i] = cleanText(string(bytes.TrimRight(rest[1:end], "\xff")))
		}
		rest = rest[end:]
	}
	info.Manufacturer, info.Model, info.Serial = fields[0], fields[1], fields[4]
	return nil
}

// readFRU reads in pieces that are small enough for every BMC.
func (d *ipmiDriver) readFRU(ctx context.Context, offset, length int) (data []byte, _ error) {
	for len(data) < length {
		piece, err := d.client.ReadFRUData(ctx, 0, uint16(offset+len(data)), uint8(min(length-len(data), 16)))
		if err != nil {
			return nil, ipmiError(err)
		}
		if len(piece.Data) == 0 {
			return nil, io.ErrUnexpectedEOF
		}
		data = append(data, piece.Data...)
	}
	return data, nil
}

func (d *ipmiDriver) info() Info { return d.found }

// power needs no identity check: the session's keys tie it to the BMC that was verified.
func (d *ipmiDriver) power(ctx context.Context) (api.PowerState, error) {
	status, err := d.client.GetChassisStatus(ctx)
	switch {
	case err != nil:
		return api.PowerUnknown, ipmiError(err)
	case status.PowerIsOn:
		return api.PowerOn, nil
	}
	return api.PowerOff, nil
}

func (d *ipmiDriver) requestPower(ctx context.Context, r powerRequest) error {
	if err := d.verify(ctx); err != nil {
		return err
	}
	_, err := d.client.ChassisControl(ctx, ipmiControls[r])
	return ipmiError(err)
}

var ipmiControls = map[powerRequest]chassis.ChassisControl{
	powerOn:  chassis.ChassisControlPowerUp,
	powerOff: chassis.ChassisControlPowerDown,
	shutDown: chassis.ChassisControlSoftShutdown,
}

// clock returns zero, because IPMI's time has no reliable zone.
func (d *ipmiDriver) clock(context.Context) time.Time { return time.Time{} }

var ipmiBootDevices = map[api.BootDevice]types.BootDeviceSelector{
	api.BootDeviceNetwork: types.BootDeviceSelectorForcePXE,
	api.BootDeviceDisk:    types.BootDeviceSelectorForceHardDrive,
	api.BootDeviceSetup:   types.BootDeviceSelectorForceBIOSSetup,
}

func (d *ipmiDriver) requestNextBoot(ctx context.Context, device api.BootDevice) (readBack, error) {
	if err := d.verify(ctx); err != nil {
		return nil, err
	}
	// By default a BMC forgets the device after 60 seconds. Not all let that be changed.
	d.client.SetSystemBootOptionsParamFor(ctx, &types.BootOptionParam_BMCBootFlagValidBitClear{DontClearOnCommandReceivedTimeout: true})
	want := ipmiBootDevices[device]
	err := d.client.SetBootDevice(ctx, want, types.BIOSBootType(!d.endpoint.LegacyBoot), false)
	return func(ctx context.Context) error {
		var flags types.BootOptionParam_BootFlags
		if err := d.client.GetSystemBootOptionsParamFor(ctx, &flags); err != nil {
			return ipmiError(err)
		}
		if flags.BootDeviceSelector != want {
			return fmt.Errorf("the boot device is still %v", flags.BootDeviceSelector)
		}
		return nil
	}, ipmiError(err)
}

func (d *ipmiDriver) requestIdentify(ctx context.Context, on bool) (readBack, error) {
	if err := d.verify(ctx); err != nil {
		return nil, err
	}
	_, err := d.client.ChassisIdentify(ctx, 0, on)
	return func(ctx context.Context) error {
		status, err := d.client.GetChassisStatus(ctx)
		// Reporting the light is optional in IPMI.
		if err == nil && status.ChassisIdentifySupported && (status.ChassisIdentifyState != chassis.ChassisIdentifyStateOff) != on {
			return errLightUnchanged
		}
		return ipmiError(err)
	}, ipmiError(err)
}

func (d *ipmiDriver) console(ctx context.Context) (io.ReadWriteCloser, error) {
	if err := d.verify(ctx); err != nil {
		return nil, err
	}
	_, err := d.client.ActivatePayload(ctx, &transport.ActivatePayloadRequest{
		PayloadType: types.PayloadTypeSOL, PayloadInstance: 1, EnableEncryption: true, EnableAuthentication: true,
	})
	if code, _ := completionCode(err); code == codePayloadActive {
		return nil, fmt.Errorf("%w; close it, or wait a minute for an abandoned one to expire", ErrConsoleInUse)
	} else if err != nil {
		return nil, fmt.Errorf("%w; check that serial-over-LAN is enabled for the account", ipmiError(err))
	}
	d.sol = d.streamConsole(ctx)
	return d.sol, nil
}

// streamConsole relays the active serial-over-LAN payload until the console is closed or ctx
// ends, and then deactivates it.
func (d *ipmiDriver) streamConsole(ctx context.Context) *solConsole {
	ctx, cancel := context.WithCancel(ctx)
	keysIn, keysOut := io.Pipe()
	screenIn, screenOut := io.Pipe()
	c := &solConsole{Reader: screenIn, Writer: keysOut}
	done := make(chan struct{})
	c.close = sync.OnceFunc(func() {
		cancel()
		<-done
	})
	// A write to a pipe that nobody reads does not watch ctx.
	context.AfterFunc(ctx, func() { screenOut.Close() })
	go func() {
		defer close(done)
		var keepalive sync.WaitGroup
		keepalive.Go(func() { d.keepAlive(ctx) })
		err := d.client.SOLStream(ctx, keysIn, screenOut, nil)
		if ctx.Err() != nil {
			err = nil
		} else if err != nil {
			err = fmt.Errorf("BMC %s: the serial console ended: %v", d.endpoint.Address, err)
		}
		keysIn.CloseWithError(cmp.Or(err, io.ErrClosedPipe))
		screenOut.CloseWithError(err)
		cancel()
		keepalive.Wait()
		ctx, cancel := context.WithTimeout(context.Background(), logoutTimeout)
		defer cancel()
		// If this fails, closing the session deactivates the payload.
		d.client.DeactivatePayload(ctx, &transport.DeactivatePayloadRequest{PayloadType: types.PayloadTypeSOL, PayloadInstance: 1})
	}()
	return c
}

// keepAlive sends a command now and then, because some BMCs let a session expire that carries
// only the console. The BMC repeats any output that arrives meanwhile.
func (d *ipmiDriver) keepAlive(ctx context.Context) {
	for ctxtime.Sleep(ctx, ipmiKeepalive) == nil {
		d.client.GetDeviceID(ctx) // the console reports a failure
	}
}

// A solConsole is an active serial-over-LAN payload.
type solConsole struct {
	io.Reader
	io.Writer
	close func()
}

func (c *solConsole) Close() error {
	c.close()
	return nil
}

func (d *ipmiDriver) close(ctx context.Context) error {
	if d.sol != nil {
		d.sol.Close()
	}
	return ipmiError(d.client.Close(ctx))
}
