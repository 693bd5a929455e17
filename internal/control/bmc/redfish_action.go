package bmc

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

func (d *redfishDriver) isDell() bool {
	return strings.HasPrefix(inventory.VendorKey(d.found.Manufacturer), "dell")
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
	return api.PowerUnknown, mismatchf(
		"the BMC reports the power state as %q, which is neither on nor off; check the machine", cleanText(system.PowerState))
}

// redfishResets lists the reset types to try for each request. PushPowerButton is left out because it
// toggles the power, so a repeated request would undo the first.
var redfishResets = map[powerRequest][]string{
	powerOn:  {"On", "ForceOn"},
	powerOff: {"ForceOff"},
	shutDown: {"GracefulShutdown"},
}

// allows reports whether value is in a Redfish list of allowable values. An empty list allows everything.
func allows(list []string, value string) bool { return len(list) == 0 || slices.Contains(list, value) }

func (d *redfishDriver) requestPower(ctx context.Context, r powerRequest) error {
	system, err := d.system(ctx)
	if err != nil {
		return err
	}
	allowed, target := d.resetTypes(ctx, system), system.Actions.Reset.Target
	kinds := redfishResets[r]
	err = fmt.Errorf("reset type %s is %w by this BMC; use IPMI", kinds[0], ErrUnsupported)
	offersNone := !slices.ContainsFunc(kinds, func(kind string) bool { return allows(allowed, kind) })
	isOff := strings.EqualFold(system.PowerState, "off")
	if r == powerOn && offersNone && isOff {
		// These types end with the power on too (DSP0268, ResetType), but would interrupt a running machine.
		kinds = []string{"ForceRestart", "PowerCycle"}
	}
	for _, kind := range kinds {
		if target == "" || !allows(allowed, kind) {
			continue
		}
		err = d.change(ctx, request{method: http.MethodPost, path: target, body: map[string]string{"ResetType": kind}})
		// Try the next reset type only if the BMC has permanently refused this one.
		if isTemporary(err) || !isRefusal(err) {
			break
		}
	}
	return err
}

// resetTypes returns the reset types that a Redfish ComputerSystem allows, or nil if the BMC does not
// say. Supermicro and NVIDIA list them only in a separate ActionInfo resource.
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

// A patch is a PATCH request for a Redfish resource. The resource must have been read just before, so
// that its ETag is current. BMCs differ in what they accept, so callers try several; see patchAny.
type patch struct {
	resource *resource
	change   map[string]any
}

// patchAny sends the patches in order until the BMC accepts one, and returns that patch. If the BMC
// refuses them all, the error is the first temporary refusal, or else the first refusal.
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

// patch sends p, trying each form of the If-Match header. Some BMCs require the ETag, some refuse the
// weak ETag that they sent themselves, and some refuse the header altogether.
func (d *redfishDriver) patch(ctx context.Context, p patch) (err error) {
	etags := []string{"", "*"}
	if etag := p.resource.ETag; etag != "" {
		etags = slices.Compact([]string{etag, strings.TrimPrefix(etag, "W/"), "*", ""})
	}
	for _, etag := range etags {
		r := request{method: http.MethodPatch, path: p.resource.Path, body: p.change}
		if etag != "" {
			r.header = http.Header{"If-Match": {etag}}
		}
		err = d.change(ctx, r)
		if s := statusOf(err); s == nil || !s.concernsETag() {
			break
		}
	}
	return err
}

var redfishBootTargets = map[api.BootDevice]string{
	api.BootDeviceNetwork: "Pxe", api.BootDeviceDisk: "Hdd", api.BootDeviceSetup: "BiosSetup",
}

// bootPlaces returns the Redfish resources on which to try setting the next boot device, in order. If
// the ComputerSystem has a separate resource for pending settings, some vendors accept the change there
// (DGX) and others on the ComputerSystem itself (Lenovo). The pending settings come first if they have
// the property BootSourceOverrideTarget.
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

// bootMode returns the value of BootSourceOverrideMode, such as UEFI, to request for the next boot. The
// argument place is the resource that will be patched, and system is the machine's ComputerSystem.
func (d *redfishDriver) bootMode(place, system *resource) string {
	want, current := "UEFI", cmp.Or(place.Boot.Mode, system.Boot.Mode)
	if d.LegacyBoot {
		want = "Legacy"
	}
	// Keep the current mode if the BMC does not allow the wanted one. Also keep it on a Dell, where
	// BootSourceOverrideMode is the BIOS setting itself, so that a change would outlast the next boot.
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
	hasOverride := first.Boot.Target != nil || first.Boot.Enabled != "" || len(allowed) > 0
	if !hasOverride || !allows(allowed, target) {
		return nil, fmt.Errorf("boot target %s is %w by this BMC; change the boot order in the firmware",
			target, ErrUnsupported)
	}

	// Some BMCs refuse a request that names the boot mode, and others require the mode. So both forms are
	// tried. If the mode has to change, only the form that names it is of use.
	plain := map[string]string{"BootSourceOverrideTarget": target, "BootSourceOverrideEnabled": "Once"}
	mode := d.bootMode(first, system)
	withMode := maps.Clone(plain)
	withMode["BootSourceOverrideMode"] = mode
	forms := []map[string]string{plain, withMode}
	current := cmp.Or(first.Boot.Mode, system.Boot.Mode)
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
		r, err := d.get(ctx, accepted.resource.Path)
		if err != nil {
			return d.temporaryIfStarting(err)
		}
		b, got := r.Boot, strings.Trim(string(r.Boot.Target), `"`)
		hasWrongMode := b.Mode != "" && b.Mode != mode
		if got != target || b.Enabled != "Once" || hasWrongMode {
			return mismatchf("the boot override is %q", cleanText(got+" "+b.Enabled+" "+b.Mode))
		}
		return nil
	}, err
}

// requestIdentify switches the identify light of the Redfish ComputerSystem or, if that has no light, of
// its chassis. It returns a function that checks whether the light has changed.
// It tries the property LocationIndicatorActive, and then the older IndicatorLED. The latter has two values
// that mean on, and a vendor may accept only one of them.
func (d *redfishDriver) requestIdentify(ctx context.Context, on bool) (readBack, error) {
	r, err := d.system(ctx)
	if err != nil {
		return nil, err
	}
	hasLight := r.LocationIndicatorActive != nil || r.IndicatorLED != ""
	if !hasLight && len(r.Links.Chassis) > 0 {
		if r, err = d.get(ctx, r.Links.Chassis[0].Path); err != nil {
			return nil, err
		}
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
		now, err := d.get(ctx, r.Path)
		if err != nil {
			return d.temporaryIfStarting(err)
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
