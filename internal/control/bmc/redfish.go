package bmc

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"path"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

const (
	rootPath    = "/redfish/v1/"
	systemsPath = "/redfish/v1/Systems"
	maxSystems  = 64
)

type link struct {
	Path string `json:"@odata.id"`
}

// A resource holds the properties that muster reads from a ComputerSystem, its pending
// settings, a Chassis, a Manager, its protocols, an ActionInfo or a collection.
type resource struct {
	path string
	ETag string `json:"@odata.etag"`

	UUID, SerialNumber, SKU, Manufacturer, Model string
	PowerState                                   string
	LocationIndicatorActive                      *bool
	IndicatorLED                                 string
	Boot                                         struct {
		Target       json.RawMessage `json:"BootSourceOverrideTarget"`
		Enabled      string          `json:"BootSourceOverrideEnabled"`
		Mode         string          `json:"BootSourceOverrideMode"`
		Allowed      []string        `json:"BootSourceOverrideTarget@Redfish.AllowableValues"`
		AllowedModes []string        `json:"BootSourceOverrideMode@Redfish.AllowableValues"`
	}
	Actions struct {
		Reset struct {
			Target     string
			Allowed    []string `json:"ResetType@Redfish.AllowableValues"`
			ActionInfo string   `json:"@Redfish.ActionInfo"`
		} `json:"#ComputerSystem.Reset"`
	}
	Settings struct{ SettingsObject link } `json:"@Redfish.Settings"`
	Links    struct {
		Chassis, ManagedBy []link
		Sessions           link
	}
	Members    []link
	Parameters []struct {
		Name            string
		AllowableValues []string
	}

	DateTime        string
	NetworkProtocol link
	IPMI            struct{ Port uint16 }
}

func (r *resource) asSystem() system {
	return system{cleanText(path.Base(r.path)), Identity{cleanText(r.UUID), cleanText(r.SerialNumber)}, r.SKU}
}

type redfishDriver struct {
	*caller
	claim     claim
	transport *pinnedTransport
	ipmi      driver    // for the console
	found     *resource // the system as Connect read it

	// Basic authentication is preferred, because it leaves no session behind if musterd is killed.
	useSessions        bool
	sessionPath, token string
}

func connectRedfish(ctx context.Context, c *caller, claim claim) (driver, error) {
	transport, err := newPinnedTransport(c)
	if err != nil {
		return nil, err
	}
	d := &redfishDriver{caller: c, claim: claim, transport: transport, useSessions: c.Sessions}
	if err := c.persist(ctx, d.findSystem); err != nil {
		logOut(d)
		return nil, err
	}
	return d, nil
}

// send makes one attempt at a request, with the password or in a session.
func (d *redfishDriver) send(ctx context.Context, r request) (resp response, err error) {
	header := http.Header{}
	maps.Copy(header, r.header)
	r.header = header
	if d.useSessions {
		return d.sendInSession(ctx, r)
	}
	header.Set("Authorization", "Basic "+base64.StdEncoding.EncodeToString([]byte(d.Username+":"+d.Password)))
	err = d.withPassword(ctx, func() (err error) {
		resp, err = d.transport.send(ctx, r)
		return err
	})
	if s := statusOf(err); errors.Is(err, ErrCredentials) && s != nil && !s.offersBasic {
		// The BMC may have only sessions. Trying one is the second attempt that the policy allows.
		d.useSessions = true
		if d.Logins == nil && !isTemporary(err) {
			header.Del("Authorization")
			return d.sendInSession(ctx, r)
		}
	}
	return resp, err
}

func (d *redfishDriver) sendInSession(ctx context.Context, r request) (response, error) {
	if d.token == "" {
		if err := d.openSession(ctx); err != nil {
			return response{}, err
		}
	}
	r.header.Set("X-Auth-Token", d.token)
	resp, err := d.transport.send(ctx, r)
	if errors.Is(err, ErrCredentials) {
		d.closeSession(ctx) // in case it still exists
		return resp, Temporary(fmt.Errorf("%w: it has ended muster's session (%s)", errBusy, statusOf(err).status()))
	}
	return resp, err
}

func (d *redfishDriver) openSession(ctx context.Context) error {
	resp, err := d.transport.send(ctx, request{method: http.MethodGet, path: rootPath})
	var root resource
	if isTemporary(err) {
		return err
	} else if err == nil && decode(resp.body, &root) == nil && root.Links.Sessions.Path == "" {
		d.useSessions = false
		return Temporary(fmt.Errorf("%w; check them, and confirm the BMC again", ErrCredentials))
	}
	login := request{
		method: http.MethodPost, path: cmp.Or(root.Links.Sessions.Path, rootPath+"SessionService/Sessions"),
		body: map[string]string{"UserName": d.Username, "Password": d.Password},
	}
	if err := d.withPassword(ctx, func() (err error) {
		resp, err = d.transport.send(ctx, login)
		return err
	}); err != nil {
		return err
	}
	if d.sessionPath, d.token = resp.header.Get("Location"), resp.header.Get("X-Auth-Token"); d.token == "" {
		return errNotRedfish
	}
	return nil
}

func (d *redfishDriver) closeSession(ctx context.Context) error {
	r := request{method: http.MethodDelete, path: d.sessionPath, header: http.Header{"X-Auth-Token": {d.token}}}
	if d.sessionPath, d.token = "", ""; r.path == "" {
		return nil
	}
	return d.read(ctx, func(ctx context.Context) error { return errorOf(d.transport.send(ctx, r)) })
}

var errNotRedfish = errors.New("the response is not valid Redfish; check the address and the protocol")

// decode leaves a property of the wrong type empty, and still decodes the others.
func decode(body []byte, into any) error {
	if err := json.Unmarshal(body, into); err != nil && !errors.As(err, new(*json.UnmarshalTypeError)) {
		return errNotRedfish
	}
	return nil
}

// fetch reads the resource at path into a struct, and returns the ETag of the response.
func (d *redfishDriver) fetch(ctx context.Context, path string, into any) (etag string, _ error) {
	var resp response
	if err := d.read(ctx, func(ctx context.Context) (err error) {
		resp, err = d.send(ctx, request{method: http.MethodGet, path: path})
		return err
	}); err != nil {
		return "", err
	}
	return resp.header.Get("ETag"), decode(resp.body, into)
}

func (d *redfishDriver) get(ctx context.Context, path string) (*resource, error) {
	r := &resource{path: path}
	etag, err := d.fetch(ctx, path, r)
	if err != nil {
		return nil, err
	}
	r.ETag = cmp.Or(etag, r.ETag)
	return r, nil
}

// change sends a request that changes something. A BMC that is in the wrong state refuses that with
// all kinds of statuses, so a refusal is final only if it names a fault of the request.
func (d *redfishDriver) change(ctx context.Context, r request) error {
	err := d.write(ctx, func(ctx context.Context) error { return errorOf(d.send(ctx, r)) })
	if s := statusOf(err); s != nil && s.mayDependOnState() {
		return Temporary(err)
	}
	return err
}

// whileStarting marks as temporary the errors of a BMC that is starting, and has not built its
// resources yet. Only one that has worked before gets that benefit of the doubt.
func (d *redfishDriver) whileStarting(err error) error {
	if (d.Logins != nil || d.found != nil) &&
		(hasStatus(err, http.StatusBadRequest, http.StatusNotFound) || errors.Is(err, errNotRedfish)) {
		return Temporary(err)
	}
	return err
}

// listSystems returns the systems that could be read, and the error of one that could not: a GPU
// baseboard may fail while the host is off.
func (d *redfishDriver) listSystems(ctx context.Context) (systems []*resource, unread, _ error) {
	list, err := d.get(ctx, systemsPath)
	switch {
	case err != nil:
		return nil, nil, d.whileStarting(err)
	case len(list.Members) == 0:
		return nil, nil, Temporary(errors.New("the BMC lists no system, as one does while it starts; try again later"))
	case slices.ContainsFunc(list.Members, func(l link) bool { return len(l.Path) > 256 || !api.Printable(l.Path) }):
		return nil, nil, errNotRedfish // the path is stored
	case len(list.Members) > maxSystems:
		return nil, nil, fmt.Errorf("a service with more than %d systems is %w; use the machine's own BMC",
			maxSystems, ErrUnsupported)
	}
	for _, member := range list.Members {
		r, err := d.get(ctx, member.Path)
		switch {
		case err == nil:
			systems = append(systems, r)
		case concernsOneResource(err):
			unread = d.whileStarting(err)
		default:
			return nil, nil, err
		}
	}
	return systems, unread, nil
}

// concernsOneResource reports whether other resources may still be readable after err.
func concernsOneResource(err error) bool {
	return statusOf(err) != nil && !errors.Is(err, ErrCredentials) ||
		errors.Is(err, errNotRedfish) || errors.Is(err, errTooLarge) || errors.Is(err, errOtherAddress)
}

// findSystem selects the machine among the BMC's systems. A GPU baseboard is a system too,
// and may come first.
func (d *redfishDriver) findSystem(ctx context.Context) error {
	if d.SystemPath != "" {
		r, err := d.get(ctx, d.SystemPath)
		if err == nil && d.claim.admits(r.asSystem()) {
			d.found = r
			return nil
		} else if err != nil && (isTemporary(err) || !concernsOneResource(err)) {
			return err
		}
	}
	systems, unread, err := d.listSystems(ctx)
	if err != nil {
		return err
	}
	matches := slices.DeleteFunc(slices.Clone(systems), func(r *resource) bool { return !d.claim.admits(r.asSystem()) })
	// The system that was not read may have the same serial number.
	if len(matches) == 1 &&
		(unread == nil || d.claim.accepted != "" || Identity{UUID: matches[0].UUID}.matches(d.claim.machine)) {
		d.found = matches[0]
		return nil
	}
	if len(matches) > 1 {
		return d.refuse(matches...)
	}
	return cmp.Or(unread, d.refuse(systems...))
}

// refuse returns ErrWrongMachine. A BMC that is starting may report its system without an identity.
func (d *redfishDriver) refuse(systems ...*resource) error {
	var reported []system
	isBlank := false
	for _, r := range systems {
		s := r.asSystem()
		reported, isBlank = append(reported, s), isBlank || r.path == d.SystemPath && s.usable() == Identity{}
	}
	if isBlank {
		return Temporary(d.claim.refuse(reported...))
	}
	return d.claim.refuse(reported...)
}

// system reads the system and checks that it is still the expected machine: a blade can be
// swapped behind the same path.
func (d *redfishDriver) system(ctx context.Context) (*resource, error) {
	r, err := d.get(ctx, d.found.path)
	if err == nil && !d.claim.admits(r.asSystem()) {
		return nil, d.refuse(r)
	}
	return r, d.whileStarting(err)
}

func (d *redfishDriver) info() Info {
	return Info{
		Identity: d.found.asSystem().Identity, Manufacturer: cleanText(d.found.Manufacturer), Model: cleanText(d.found.Model),
		Dialect: Dialect{SystemPath: d.found.path, Sessions: d.useSessions},
	}
}

func (d *redfishDriver) isDell() bool { return strings.HasPrefix(d.found.Manufacturer, "Dell") }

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
	return api.PowerUnknown, mismatchf(
		"the BMC reports the power state as %q, which is neither on nor off; check the machine", cleanText(system.PowerState))
}

// redfishResets lacks PushPowerButton: it toggles, so a repeated request would undo itself.
var redfishResets = map[powerRequest][]string{
	powerOn:  {"On", "ForceOn"},
	powerOff: {"ForceOff"},
	shutDown: {"GracefulShutdown"},
}

// allows reports whether a list of allowable values, which may be missing, has value.
func allows(list []string, value string) bool { return len(list) == 0 || slices.Contains(list, value) }

func (d *redfishDriver) requestPower(ctx context.Context, r powerRequest) error {
	system, err := d.system(ctx)
	if err != nil {
		return err
	}
	allowed, target := d.resetTypes(ctx, system), system.Actions.Reset.Target
	err = fmt.Errorf("reset type %s is %w by this BMC; use IPMI", redfishResets[r][0], ErrUnsupported)
	for _, kind := range redfishResets[r] {
		if target == "" || !allows(allowed, kind) {
			continue
		}
		err = d.change(ctx, request{method: http.MethodPost, path: target, body: map[string]string{"ResetType": kind}})
		if isTemporary(err) || !isRefusal(err) {
			break
		}
	}
	return err
}

// resetTypes returns the reset types that a system allows, or nil if it does not say.
// Supermicro and NVIDIA list them only in a separate ActionInfo.
func (d *redfishDriver) resetTypes(ctx context.Context, system *resource) []string {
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

// A patch is one way to ask for a change of a resource that was just read.
type patch struct {
	resource *resource
	change   map[string]any
}

// patchAny sends the patches until the BMC accepts one, and returns that. If it refuses all, the error
// is that of a refusal that may pass, or else of the first.
func (d *redfishDriver) patchAny(ctx context.Context, patches []patch) (_ patch, refusal error) {
	for _, p := range patches {
		err := d.patch(ctx, p)
		if !isRefusal(err) {
			return p, err
		}
		if refusal == nil || isTemporary(err) && !isTemporary(refusal) {
			refusal = err
		}
	}
	return patch{}, refusal
}

// patch tries each form of If-Match. Some BMCs require the ETag, some refuse the weak one that they
// sent themselves, and some refuse the header.
func (d *redfishDriver) patch(ctx context.Context, p patch) (err error) {
	etags := []string{"", "*"}
	if etag := p.resource.ETag; etag != "" {
		etags = slices.Compact([]string{etag, strings.TrimPrefix(etag, "W/"), "*", ""})
	}
	for _, etag := range etags {
		r := request{method: http.MethodPatch, path: p.resource.path, body: p.change}
		if etag != "" {
			r.header = http.Header{"If-Match": {etag}}
		}
		if err = d.change(ctx, r); statusOf(err) == nil || !statusOf(err).concernsETag() {
			break
		}
	}
	return err
}

var redfishBootTargets = map[api.BootDevice]string{
	api.BootDeviceNetwork: "Pxe", api.BootDeviceDisk: "Hdd", api.BootDeviceSetup: "BiosSetup",
}

// bootPlaces returns the resources that may take a boot override. A system with pending settings
// takes it either there (DGX) or directly (Lenovo). The settings come first if they have the property.
func (d *redfishDriver) bootPlaces(ctx context.Context, system *resource) ([]*resource, error) {
	path := system.Settings.SettingsObject.Path
	if path == "" {
		return []*resource{system}, nil
	}
	switch settings, err := d.get(ctx, path); {
	case isTemporary(err):
		return nil, err
	case err != nil:
		return []*resource{system}, nil
	case settings.Boot.Target != nil:
		return []*resource{settings, system}, nil
	default:
		return []*resource{system, settings}, nil
	}
}

// bootMode returns the mode in which the override must boot.
func (d *redfishDriver) bootMode(place, system *resource) string {
	want, current := "UEFI", cmp.Or(place.Boot.Mode, system.Boot.Mode)
	if d.LegacyBoot {
		want = "Legacy"
	}
	// On a Dell the property is the BIOS setting itself, and a change would outlast the next boot.
	if current != "" && (d.isDell() || !allows(place.Boot.AllowedModes, want)) {
		return current
	}
	return want
}

func (d *redfishDriver) requestNextBoot(ctx context.Context, device api.BootDevice) (readBack, error) {
	system, err := d.system(ctx)
	if err != nil {
		return nil, err
	}
	places, err := d.bootPlaces(ctx, system)
	if err != nil {
		return nil, err
	}
	first, target := places[0], redfishBootTargets[device]
	allowed := first.Boot.Allowed
	if len(allowed) == 0 {
		allowed = system.Boot.Allowed
	}
	if first.Boot.Target == nil && first.Boot.Enabled == "" && len(allowed) == 0 || !allows(allowed, target) {
		return nil, fmt.Errorf("boot target %s is %w by this BMC; change the boot order in the firmware", target, ErrUnsupported)
	}
	// Some BMCs refuse a request that names the mode, and others one that does not.
	plain := map[string]string{"BootSourceOverrideTarget": target, "BootSourceOverrideEnabled": "Once"}
	withMode, mode := maps.Clone(plain), d.bootMode(first, system)
	withMode["BootSourceOverrideMode"] = mode
	forms, current := []map[string]string{plain, withMode}, cmp.Or(first.Boot.Mode, system.Boot.Mode)
	changesMode := current != "" && current != mode
	if changesMode {
		forms = forms[1:]
	}
	var patches []patch
	for _, place := range places {
		for _, form := range forms {
			patches = append(patches, patch{place, map[string]any{"Boot": form}})
		}
	}
	accepted, err := d.patchAny(ctx, patches)
	if changesMode && isRefusal(err) && !isTemporary(err) {
		return nil, fmt.Errorf("the BMC's boot mode is %q, and it refuses %s (%s); change the mode in the firmware",
			cleanText(current), mode, statusOf(err).status())
	}
	return func(ctx context.Context) error {
		r, err := d.get(ctx, accepted.resource.path)
		if err != nil {
			return d.whileStarting(err)
		}
		b, got := r.Boot, strings.Trim(string(r.Boot.Target), `"`)
		if got != target || b.Enabled != "Once" || b.Mode != "" && b.Mode != mode {
			return mismatchf("the boot override is %q", cleanText(got+" "+b.Enabled+" "+b.Mode))
		}
		return nil
	}, err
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
	var patches []patch
	add := func(property string, value any) { patches = append(patches, patch{r, map[string]any{property: value}}) }
	if r.LocationIndicatorActive != nil {
		add("LocationIndicatorActive", on)
	}
	if r.IndicatorLED != "" && on {
		add("IndicatorLED", "Blinking")
		add("IndicatorLED", "Lit")
	} else if r.IndicatorLED != "" {
		add("IndicatorLED", "Off")
	}
	if len(patches) == 0 {
		return nil, fmt.Errorf("an identify light is %w by this BMC", ErrUnsupported)
	}
	accepted, err := d.patchAny(ctx, patches)
	return func(ctx context.Context) error {
		now, err := d.get(ctx, r.path)
		if err != nil {
			return d.whileStarting(err)
		}
		done := now.IndicatorLED == accepted.change["IndicatorLED"]
		if !on && d.isDell() {
			done = done || now.IndicatorLED == "Lit" // a steady light is Dell's normal state
		}
		if accepted.change["LocationIndicatorActive"] != nil {
			done = now.LocationIndicatorActive != nil && *now.LocationIndicatorActive == on
		}
		if !done {
			return errLightUnchanged
		}
		return nil
	}, err
}

const errLightUnchanged = mismatch("the light has not changed")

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
	if err := d.persist(ctx, func(ctx context.Context) error { return errorOf(d.system(ctx)) }); err != nil {
		return nil, err
	}
	if d.ipmi == nil {
		// This IPMI service was never confirmed, so a refused login is not repeated. It does not count
		// towards a lockout for long, because each console begins with a login by Redfish.
		c, port := newCaller(d.Endpoint), d.findIPMIPort(ctx)
		c.Logins = nil
		if d.ipmi, err = connectIPMI(ctx, c, net.JoinHostPort(d.transport.host, port), d); err != nil {
			return nil, fmt.Errorf("it needs IPMI over LAN on port %s, with the same account: %w", port, err)
		}
	}
	return d.ipmi.console(ctx)
}

// checkIPMI decides whether the IPMI service at the BMC's address has the console of the system that
// Redfish has verified. Its GUID need not be related to the system's UUID.
func (d *redfishDriver) checkIPMI(ctx context.Context, smbios, reversed system) (system, error) {
	own, machine := d.found.asSystem(), d.claim.machine
	for _, s := range []system{smbios, reversed} {
		if uuid := (Identity{UUID: s.UUID}); uuid.matches(own.Identity) || uuid.matches(machine) {
			return s, nil
		}
	}
	systems, unread, err := d.listSystems(ctx)
	if err != nil {
		return system{}, err
	}
	// Systems that cannot be switched, such as a GPU baseboard, have no console.
	hosts := slices.DeleteFunc(systems, func(r *resource) bool { return r.Actions.Reset.Target == "" })
	serial := Identity{Serial: smbios.Serial}
	switch {
	case len(hosts) > 1:
		return system{}, fmt.Errorf("%w, as far as muster can tell: it has several systems, and IPMI reports %q, "+
			"which does not say whose console it has", ErrWrongMachine, smbios)
	case unread != nil:
		return system{}, unread
	case d.claim.accepted != "" || serial.matches(own.Identity) || serial.matches(machine):
		return smbios, nil
	}
	return system{}, fmt.Errorf("%w: IPMI reports %q; if that is the same BMC, confirm it with --accept-identity %q",
		ErrWrongMachine, smbios, own)
}

func (d *redfishDriver) close(ctx context.Context) error {
	defer d.transport.next.CloseIdleConnections()
	if d.ipmi != nil {
		logOut(d.ipmi)
	}
	return d.closeSession(ctx)
}
