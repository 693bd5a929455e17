package bmc

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/stmcginnis/gofish"
	"github.com/stmcginnis/gofish/redfish"

	"muster.internal/api"
)

const (
	systemsPath = "/redfish/v1/Systems"
	maxSystems  = 64
)

type link struct {
	Path string `json:"@odata.id"`
}

// A resource holds the properties that muster reads from a ComputerSystem, its pending
// settings, a Chassis, a Manager, its protocols, an ActionInfo or a collection. gofish's own
// types hide ActionInfo and @Redfish.Settings, and cannot tell a missing property from false.
type resource struct {
	path string
	ETag string `json:"@odata.etag"`

	UUID, SerialNumber, SKU, Manufacturer, Model string
	PowerState                                   string
	LocationIndicatorActive                      *bool
	IndicatorLED                                 string
	Boot                                         struct {
		Target  json.RawMessage `json:"BootSourceOverrideTarget"`
		Enabled string          `json:"BootSourceOverrideEnabled"`
		Allowed []string        `json:"BootSourceOverrideTarget@Redfish.AllowableValues"`
	}
	Actions struct {
		Reset struct {
			Target     string
			Allowed    []redfish.ResetType `json:"ResetType@Redfish.AllowableValues"`
			ActionInfo string              `json:"@Redfish.ActionInfo"`
		} `json:"#ComputerSystem.Reset"`
	}
	Settings   struct{ SettingsObject link } `json:"@Redfish.Settings"`
	Links      struct{ Chassis, ManagedBy []link }
	Members    []link
	Parameters []struct {
		Name            string
		AllowableValues []redfish.ResetType
	}

	DateTime        string
	NetworkProtocol link
	IPMI            struct{ Port uint16 }
}

func (r *resource) identity() Identity {
	return Identity{cleanText(r.UUID), cleanText(r.SerialNumber)}
}

// matches reports whether the system r is the expected machine. Dell puts the SMBIOS serial
// number in SKU.
func (r *resource) matches(expected Identity) bool { return r.identity().matches(expected, r.SKU) }

type redfishDriver struct {
	endpoint   Endpoint
	ipmi       driver // for the console
	transport  *pinnedTransport
	client     *gofish.APIClient
	hasSession bool
	expected   Identity
	found      *resource // the system as Connect read it
}

func connectRedfish(ctx context.Context, e Endpoint, expected Identity) (driver, error) {
	transport, err := newPinnedTransport(e)
	if err != nil {
		return nil, err
	}
	d := &redfishDriver{endpoint: e, transport: transport, expected: expected}
	// Basic authentication leaves no session behind, even if musterd is killed. A second
	// attempt with a wrong password would count towards a lockout, so only a BMC that does
	// not offer Basic gets one.
	err = d.logIn(ctx, e, true)
	if status := (*statusError)(nil); errors.As(err, &status) && status.code == http.StatusUnauthorized && !status.offersBasic {
		err = d.logIn(ctx, e, false)
	}
	if err != nil {
		logOut(d)
		return nil, err
	}
	return d, nil
}

func (d *redfishDriver) logIn(ctx context.Context, e Endpoint, basic bool) error {
	d.transport.ctx = ctx
	base := url.URL{Scheme: "https", Host: net.JoinHostPort(d.transport.host, d.transport.port)}
	client, err := gofish.Connect(gofish.ClientConfig{
		Endpoint: strings.TrimSuffix(base.String(), ":443"), Username: e.Username, Password: e.Password,
		BasicAuth: basic, HTTPClient: &http.Client{Transport: d.transport},
	})
	if err != nil {
		return requestError(err)
	}
	d.client, d.hasSession = client, !basic
	return d.findSystem(ctx)
}

// requestError removes the URL from an error of net/http, because the BMC chose it.
func requestError(err error) error {
	if u := (*url.Error)(nil); errors.As(err, &u) && u.Op != "parse" {
		return u.Err
	}
	if err != nil {
		return errNotRedfish
	}
	return nil
}

var errNotRedfish = errors.New("the response is not valid Redfish; check the address and the protocol")

func (d *redfishDriver) get(ctx context.Context, path string) (*resource, error) {
	d.transport.ctx = ctx
	resp, err := d.client.Get(path)
	if err != nil {
		return nil, requestError(err)
	}
	defer resp.Body.Close()
	r := &resource{path: path}
	// A property of the wrong type stays empty, and the others are still decoded.
	var wrongType *json.UnmarshalTypeError
	if err := json.NewDecoder(resp.Body).Decode(r); err != nil && !errors.As(err, &wrongType) {
		return nil, errNotRedfish
	}
	r.ETag = cmp.Or(resp.Header.Get("ETag"), r.ETag)
	return r, nil
}

// findSystem selects the machine among the BMC's systems. A GPU baseboard is a system too,
// and may come first.
func (d *redfishDriver) findSystem(ctx context.Context) error {
	systems, err := d.get(ctx, systemsPath)
	if err != nil {
		return err
	}
	if len(systems.Members) > maxSystems {
		return fmt.Errorf("a service with more than %d systems is %w; use the machine's own BMC", maxSystems, ErrUnsupported)
	}
	var others []Identity
	var unread error
	for _, member := range systems.Members {
		system, err := d.get(ctx, member.Path)
		switch {
		case isFinal(err) || errors.Is(err, ErrUnreachable) || errors.Is(err, context.Canceled):
			return err
		case err != nil:
			unread = err // a GPU baseboard may fail while the host is off
		case !system.matches(d.expected):
			others = append(others, system.identity())
		case d.found != nil:
			return fmt.Errorf("%w, as far as muster can tell: several of its systems match %s; give each a unique UUID", ErrWrongMachine, d.expected.describe())
		default:
			d.found = system
		}
	}
	// The system that was not read may have the same serial number.
	if d.found != nil && (unread == nil || Identity{UUID: d.found.UUID}.matches(d.expected)) {
		return nil
	}
	return cmp.Or(unread, wrongMachine(d.expected, others...))
}

// system reads the system and checks that it is still the expected machine: a blade can be
// swapped behind the same path.
func (d *redfishDriver) system(ctx context.Context) (*resource, error) {
	system, err := d.get(ctx, d.found.path)
	if err == nil && !system.matches(d.expected) {
		return nil, wrongMachine(d.expected, system.identity())
	}
	return system, err
}

func (d *redfishDriver) info() Info {
	return Info{Identity: d.found.identity(), Manufacturer: cleanText(d.found.Manufacturer), Model: cleanText(d.found.Model)}
}

func (d *redfishDriver) power(ctx context.Context) (api.PowerState, error) {
	system, err := d.system(ctx)
	if err != nil {
		return api.PowerUnknown, err
	}
	switch strings.ToLower(system.PowerState) {
	case "on":
		return api.PowerOn, nil
	case "off":
		return api.PowerOff, nil
	case "poweringon", "poweringoff", "reset":
		return api.PowerTransitioning, nil
	}
	return api.PowerUnknown, fmt.Errorf("the BMC reports the power state as %q, which is neither on nor off; check the machine", cleanText(system.PowerState))
}

// redfishResets lacks PushPowerButton: it toggles, so a repeated request would undo itself.
var redfishResets = map[powerRequest][]redfish.ResetType{
	powerOn:  {redfish.OnResetType, redfish.ForceOnResetType},
	powerOff: {redfish.ForceOffResetType},
	shutDown: {redfish.GracefulShutdownResetType},
}

func (d *redfishDriver) requestPower(ctx context.Context, r powerRequest) error {
	system, err := d.system(ctx)
	if err != nil {
		return err
	}
	candidates, allowed := redfishResets[r], d.resetTypes(ctx, system)
	i := slices.IndexFunc(candidates, func(t redfish.ResetType) bool { return len(allowed) == 0 || slices.Contains(allowed, t) })
	if i < 0 || system.Actions.Reset.Target == "" {
		return fmt.Errorf("reset type %s is %w by this BMC; use IPMI", candidates[0], ErrUnsupported)
	}
	_, err = d.client.Post(system.Actions.Reset.Target, map[string]any{"ResetType": candidates[i]})
	return requestError(err)
}

// resetTypes returns the reset types that a system allows, or nil if it does not say.
// Supermicro and NVIDIA list them only in a separate ActionInfo.
func (d *redfishDriver) resetTypes(ctx context.Context, system *resource) []redfish.ResetType {
	reset := system.Actions.Reset
	if len(reset.Allowed) > 0 || reset.ActionInfo == "" {
		return reset.Allowed
	}
	if info, err := d.get(ctx, reset.ActionInfo); err == nil {
		for _, p := range info.Parameters {
			if p.Name == "ResetType" {
				return p.AllowableValues
			}
		}
	}
	return nil
}

// patch changes a resource that was just read. Some BMCs require its ETag, and some of
// those refuse the weak one that they sent themselves.
func (d *redfishDriver) patch(ctx context.Context, r *resource, change map[string]any) (err error) {
	d.transport.ctx = ctx
	for _, etag := range slices.Compact([]string{r.ETag, strings.TrimPrefix(r.ETag, "W/"), "*"}) {
		header := map[string]string{}
		if etag != "" {
			header["If-Match"] = etag
		}
		_, err = d.client.PatchWithHeaders(r.path, change, header)
		if err = requestError(err); !hasStatus(err, http.StatusPreconditionFailed, http.StatusPreconditionRequired) {
			break
		}
	}
	return err
}

// isRefusal reports whether a BMC refused a property or its value.
func isRefusal(err error) bool {
	return hasStatus(err, http.StatusBadRequest, http.StatusMethodNotAllowed, http.StatusNotImplemented)
}

var redfishBootTargets = map[api.BootDevice]redfish.BootSourceOverrideTarget{
	api.BootDeviceNetwork: redfish.PxeBootSourceOverrideTarget,
	api.BootDeviceDisk:    redfish.HddBootSourceOverrideTarget,
	api.BootDeviceSetup:   redfish.BiosSetupBootSourceOverrideTarget,
}

func (d *redfishDriver) requestNextBoot(ctx context.Context, device api.BootDevice) (readBack, error) {
	system, err := d.system(ctx)
	if err != nil {
		return nil, err
	}
	target := string(redfishBootTargets[device])
	if allowed := system.Boot.Allowed; len(allowed) > 0 && !slices.Contains(allowed, target) {
		return nil, fmt.Errorf("boot target %s is %w by this BMC; change the boot order in the firmware", target, ErrUnsupported)
	}
	// A system with pending settings takes the override either there (DGX) or directly
	// (Lenovo). The settings come first if they have the property.
	places := []*resource{system}
	if path := system.Settings.SettingsObject.Path; path != "" {
		if settings, err := d.get(ctx, path); err == nil && settings.Boot.Target != nil {
			places = []*resource{settings, system}
		} else if err == nil {
			places = append(places, settings)
		}
	}
	for _, place := range places {
		err = d.patch(ctx, place, map[string]any{"Boot": map[string]string{"BootSourceOverrideTarget": target, "BootSourceOverrideEnabled": "Once"}})
		if isRefusal(err) {
			continue
		}
		return func(ctx context.Context) error {
			r, err := d.get(ctx, place.path)
			if err == nil && (string(r.Boot.Target) != `"`+target+`"` || r.Boot.Enabled != "Once") {
				err = fmt.Errorf("the boot override is %q (%q)", cleanText(strings.Trim(string(r.Boot.Target), `"`)), cleanText(r.Boot.Enabled))
			}
			return err
		}, err
	}
	return nil, err
}

// requestIdentify uses the system's light, or else that of its chassis. IndicatorLED is the
// older property, and vendors accept only one of its two values for on.
func (d *redfishDriver) requestIdentify(ctx context.Context, on bool) (readBack, error) {
	r, err := d.system(ctx)
	if err == nil && r.LocationIndicatorActive == nil && r.IndicatorLED == "" && len(r.Links.Chassis) > 0 {
		r, err = d.get(ctx, r.Links.Chassis[0].Path)
	}
	if err != nil {
		return nil, err
	}
	var changes []map[string]any
	if r.LocationIndicatorActive != nil {
		changes = append(changes, map[string]any{"LocationIndicatorActive": on})
	}
	if r.IndicatorLED != "" && on {
		changes = append(changes, map[string]any{"IndicatorLED": "Blinking"}, map[string]any{"IndicatorLED": "Lit"})
	} else if r.IndicatorLED != "" {
		changes = append(changes, map[string]any{"IndicatorLED": "Off"})
	}
	err = fmt.Errorf("an identify light is %w by this BMC", ErrUnsupported)
	for _, change := range changes {
		if err = d.patch(ctx, r, change); isRefusal(err) {
			continue
		}
		return func(ctx context.Context) error {
			now, err := d.get(ctx, r.path)
			if err != nil {
				return err
			}
			done := now.IndicatorLED == change["IndicatorLED"]
			if !on && strings.HasPrefix(d.found.Manufacturer, "Dell") {
				done = done || now.IndicatorLED == "Lit" // a steady light is Dell's normal state
			}
			if change["LocationIndicatorActive"] != nil {
				done = now.LocationIndicatorActive != nil && *now.LocationIndicatorActive == on
			}
			if !done {
				return errLightUnchanged
			}
			return nil
		}, err
	}
	return nil, err
}

var errLightUnchanged = errors.New("the light has not changed")

// manager returns the BMC's own resource. It is empty if it cannot be read, since nothing
// depends on it.
func (d *redfishDriver) manager(ctx context.Context) *resource {
	if links := d.found.Links.ManagedBy; len(links) > 0 {
		if r, err := d.get(ctx, links[0].Path); err == nil {
			return r
		}
	}
	return &resource{}
}

func (d *redfishDriver) clock(ctx context.Context) time.Time {
	t, _ := time.Parse(time.RFC3339, d.manager(ctx).DateTime) // zero if it is malformed
	return t
}

// findIPMIPort returns the port that the BMC names for IPMI, or else the usual one.
func (d *redfishDriver) findIPMIPort(ctx context.Context) string {
	if path := d.manager(ctx).NetworkProtocol.Path; path != "" {
		if r, err := d.get(ctx, path); err == nil && r.IPMI.Port != 0 {
			return fmt.Sprint(r.IPMI.Port)
		}
	}
	return ipmiPort
}

// console uses IPMI on the same host, because Redfish carries no console. That needs no pin:
// IPMI never sends the password, and the BMC must prove that it knows it first.
func (d *redfishDriver) console(ctx context.Context) (_ io.ReadWriteCloser, err error) {
	if _, err := d.system(ctx); err != nil {
		return nil, err
	}
	if d.ipmi == nil {
		e, port := d.endpoint, d.findIPMIPort(ctx)
		e.Address = net.JoinHostPort(d.transport.host, port)
		if d.ipmi, err = connectIPMI(ctx, e, d.expected); err != nil {
			return nil, fmt.Errorf("it needs IPMI over LAN on port %s, with the same account: %w", port, err)
		}
	}
	return d.ipmi.console(ctx)
}

func (d *redfishDriver) close(ctx context.Context) error {
	defer d.transport.next.CloseIdleConnections()
	if d.ipmi != nil {
		logOut(d.ipmi)
	}
	if !d.hasSession {
		return nil
	}
	d.transport.ctx = ctx
	session, err := d.client.GetSession()
	if err == nil {
		_, err = d.client.Delete(session.ID)
	}
	return requestError(err)
}
