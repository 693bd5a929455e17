package bmc

import (
	"errors"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/sim/redfish"
)

// A replay is one system of a recording, behind a simulated BMC.
type replay struct {
	name string // of the recording, and of the system if it has several
	redfish.RecordedSystem
	server   *redfish.Server
	power    *redfish.Switch
	endpoint Endpoint
	machine  Identity
}

// replays serves the recordings in testdata, and those of real BMCs if MUSTER_HARDWARE_DATA is set.
func replays(t *testing.T) (all []*replay) {
	files, _ := filepath.Glob("testdata/*.json")
	if dir := os.Getenv("MUSTER_HARDWARE_DATA"); dir != "" {
		real, _ := filepath.Glob(filepath.Join(dir, "redfish", "*.json.gz"))
		if files = append(files, real...); len(real) == 0 {
			t.Fatalf("%s has no recordings", dir)
		}
	}
	for _, file := range files {
		recording, err := redfish.LoadRecording(file)
		check(t, err)
		systems := recording.Systems()
		if len(systems) == 0 {
			t.Fatalf("%s has no system that can be switched", file)
		}
		for _, s := range systems {
			r := &replay{RecordedSystem: s, power: &redfish.Switch{}, machine: Identity{s.UUID, s.Serial}}
			if r.name, _, _ = strings.Cut(filepath.Base(file), "."); len(systems) > 1 {
				r.name += " " + path.Base(s.Path)
			}
			if s.UUID == "" { // SMBIOS has one nonetheless
				r.machine.UUID = machine.UUID
			}
			r.server = redfish.New(redfish.Config{
				Username: "admin", Password: password, Machine: r.power, Recording: recording, System: s.Path,
			})
			r.endpoint = listen(t, r.server)
			all = append(all, r)
		}
	}
	return all
}

// confirm connects as an admin would, who accepts the system's identity if it is refused.
func (r *replay) confirm(t *testing.T) Controller {
	c, err := Connect(t.Context(), r.endpoint, r.machine)
	if err != nil {
		offered := offeredIdentities(t, err)
		i := slices.IndexFunc(offered, func(v string) bool { return strings.Split(v, "/")[0] == path.Base(r.Path) })
		if i < 0 {
			t.Fatalf("%s is not offered: %v", r.Path, err)
		}
		r.endpoint.AcceptedIdentity = offered[i]
		c, err = Connect(t.Context(), r.endpoint, r.machine)
	}
	check(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// runActions runs each power and next-boot action, and returns those that the system advertises. They
// must have their effect, and the others must be refused as unsupported.
func (r *replay) runActions(t *testing.T, c Controller) (passed []string) {
	ctx := t.Context()
	run := func(name string, advertised bool, err error, hadEffect func() bool) {
		switch {
		case advertised && err == nil && hadEffect():
			passed = append(passed, name)
		case advertised || !errors.Is(err, ErrUnsupported):
			t.Errorf("%s (advertised: %v): %v; %+v", name, advertised, err, r.server.State())
		}
	}
	resets := func(kind string) bool { return slices.Contains(r.ResetTypes, kind) }
	isOff := func() bool { return !r.power.PoweredOn() }
	run("on", resets("On") || resets("ForceOn"), c.SetPower(ctx, api.PowerOn), r.power.PoweredOn)
	run("off", resets("ForceOff"), c.SetPower(ctx, api.PowerOff), isOff)
	check(t, r.power.PowerOn(""))
	run("cycle", resets("ForceOff"), cycle(ctx, c), func() bool { return len(r.server.State().Resets) == 4 && !isOff() })
	run("shutdown", resets("GracefulShutdown"), c.Shutdown(ctx), isOff)
	for _, device := range api.BootDevices {
		target := redfishBootTargets[device]
		run(string(device), slices.Contains(r.BootTargets, target), c.SetNextBoot(ctx, device), func() bool {
			return r.server.State().NextBoot == target && r.server.State().BootMode != "Legacy"
		})
	}
	return passed
}

func TestRecordings(t *testing.T) {
	for _, r := range replays(t) {
		t.Run(r.name, func(t *testing.T) {
			passed := r.runActions(t, r.confirm(t))
			t.Log(r.endpoint.AcceptedIdentity, passed)
		})
	}
}
